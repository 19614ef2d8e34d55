//! Suggests the closest known key for an unknown one.

use skerry_base::config::Setting;
use skerry_base::config::spelling::{edit_distance_max, edits};
use skerry_scheduler::config::names::{ALIASES, to_online_name};

use super::Config;

/// `; did you mean ...?` for a key that resembles an existing one, or the section it was probably meant for.
pub(super) fn suggestion(key: &str) -> String {
    let (section, name) = key.rsplit_once('.').unwrap_or(("", key));
    let mut candidates: Vec<String> = Config::settings().iter().map(Setting::key).collect();
    candidates.extend(ALIASES.iter().map(|pair| format!("scheduler.{}", pair.online)));
    let is_key = |known: &String| known.ends_with(&format!(".{name}"));
    if to_online_name(name).is_some() && !candidates.iter().any(is_key) {
        return format!("; `skerry ctl config set {name} VALUE` sets it while the cluster runs");
    }
    let mut nearest: Option<(usize, String)> = None;
    for candidate in candidates {
        let (its_section, its_name) = candidate.rsplit_once('.').unwrap_or(("", &candidate));
        // The right name in the wrong section ranks above a similar name.
        let distance = if name == its_name {
            1
        } else if section == its_section {
            edits(name, its_name)
        } else if section.is_empty() {
            // Perhaps a misspelt section.
            edits(name, its_section)
        } else {
            edits(key, &candidate)
        };
        if nearest.as_ref().is_none_or(|(best, _)| distance < *best) {
            let shown =
                if section.is_empty() && name != its_name { its_section } else { &candidate };
            nearest = Some((distance, shown.to_string()));
        }
    }
    match nearest {
        Some((distance, candidate)) if distance <= edit_distance_max(name) => {
            format!("; did you mean {candidate}?")
        }
        _ => "; `skerry config reference` lists all keys".to_string(),
    }
}
