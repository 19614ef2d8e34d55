//! Suggests the closest known key for an unknown one.

use skerry_base::config::Setting;
use skerry_base::config::spelling::{edit_distance_max, edits};
use skerry_scheduler::config::names::{ALIASES, to_online_name};

use super::Config;

/// Returns a hint to append to the error for an unknown key, such as `; did you mean server.addr?`.
pub(super) fn suggestion(key: &str) -> String {
    let (section, name) = key.rsplit_once('.').unwrap_or(("", key));
    let mut candidates: Vec<String> = Config::settings().iter().map(Setting::key).collect();
    candidates.extend(ALIASES.iter().map(|alias| format!("scheduler.{}", alias.online)));

    // Some scheduler settings exist only online, and have no key in the file.
    let has_name = |candidate: &String| candidate.ends_with(&format!(".{name}"));
    if to_online_name(name).is_some() && !candidates.iter().any(has_name) {
        return format!("; `skerry ctl config set {name} VALUE` sets it while the cluster runs");
    }

    let mut nearest: Option<(usize, String)> = None;
    for candidate in candidates {
        let (candidate_section, candidate_name) =
            candidate.rsplit_once('.').unwrap_or(("", &candidate));
        // The right name in the wrong section ranks above a similar name.
        let distance = if name == candidate_name {
            1
        } else if section == candidate_section {
            edits(name, candidate_name)
        } else if section.is_empty() {
            // Perhaps a misspelt section.
            edits(name, candidate_section)
        } else {
            edits(key, &candidate)
        };

        if nearest.as_ref().is_none_or(|(best_distance, _)| distance < *best_distance) {
            let suggested = if section.is_empty() && name != candidate_name {
                candidate_section
            } else {
                &candidate
            };
            nearest = Some((distance, suggested.to_string()));
        }
    }

    match nearest {
        Some((distance, candidate)) if distance <= edit_distance_max(name) => {
            format!("; did you mean {candidate}?")
        }
        _ => "; `skerry config reference` lists all keys".to_string(),
    }
}
