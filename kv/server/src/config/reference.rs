//! Prints the settings in three forms:
//!
//! * as markdown, for `skerry config reference` and `docs/reference/configuration.md`;
//! * as a TOML file with every key at its default, for `skerry config default`;
//! * as text for a terminal, for `skerry config explain`.

use skerry_base::config::{Section, Setting, Stability};
use skerry_net::SecurityConfig;
use skerry_scheduler::config::SchedulerConfig;
use skerry_scheduler::config::names::{self, file_name};

use super::Config;
use super::keys::suggestion;
use super::online::is_online;

/// A key that names neither a setting nor a section.
#[derive(Debug, thiserror::Error)]
#[error("unknown key {key}{suggestion}")]
pub struct UnknownKey {
    key: String,
    suggestion: String,
}

const ADVANCED_NOTE: &str = "Advanced: a minor release may change or remove";

/// Renders `docs/reference/configuration.md`.
pub fn markdown() -> String {
    let mut text = String::from(INTRODUCTION);
    text.push_str(STABLE_SECTION);
    push_tables(&mut text, Stability::Stable);
    text.push_str(ADVANCED_SECTION);
    push_tables(&mut text, Stability::Advanced);

    text.push_str(ONLINE_SECTION);
    text
}

/// Appends a markdown table for each section that has settings of this stability.
fn push_tables(text: &mut String, stability: Stability) {
    for Section { name, about, mut settings } in Config::sections() {
        settings.retain(|setting| setting.stability == stability);
        if settings.is_empty() {
            continue;
        }

        text.push_str(&format!("\n### `[{name}]`\n\n{about}\n\n"));
        text.push_str("| key | default | change | what it does |\n| --- | --- | --- | --- |\n");
        for setting in &settings {
            let change = if online_name(setting).is_some() {
                "online"
            } else if is_reloaded(setting) {
                "reload"
            } else {
                "restart"
            };
            let Setting { name, default, description, .. } = setting;
            text.push_str(&format!("| `{name}` | `{default}` | {change} | {description} |\n"));
        }
    }
}

/// Describes `keys` for a terminal, or all keys if the list is empty. Each item is a key, with or without
/// its section, or a whole section. An unknown key fails with a suggestion.
pub fn explain_keys(keys: &[String]) -> Result<String, UnknownKey> {
    let mut settings = Config::settings().to_vec();
    settings.sort_by_key(|setting| setting.stability);

    let mut text = String::new();
    if keys.is_empty() {
        for setting in &settings {
            explain_setting(&mut text, setting);
        }
    }
    for key in keys {
        let (section, name) = key.rsplit_once('.').unwrap_or(("", key));
        let name = file_name(name);
        let matches_key = |setting: &&Setting| match section {
            "" => setting.name == name || setting.section == name,
            section => setting.name == name && setting.section == section,
        };

        let length_before = text.len();
        for setting in settings.iter().filter(matches_key) {
            explain_setting(&mut text, setting);
        }
        if text.len() == length_before {
            return Err(UnknownKey { key: key.clone(), suggestion: suggestion(key) });
        }
    }
    Ok(text)
}

/// Returns the name by which `skerry ctl config set` changes a setting, if it can.
fn online_name(setting: &Setting) -> Option<String> {
    match setting.section {
        SchedulerConfig::SECTION => names::is_online(&setting.name).then(|| setting.name.clone()),
        _ => is_online(&setting.wire_key()).then(|| setting.key()),
    }
}

/// Whether a running process reads the setting from its file again.
fn is_reloaded(setting: &Setting) -> bool {
    setting.section == SecurityConfig::SECTION
        && SecurityConfig::RELOADABLE_KEYS.contains(&setting.name.as_str())
}

/// Appends a setting's default, description and stability, and how to change it.
fn explain_setting(text: &mut String, setting: &Setting) {
    let Setting { section, name, default, description, .. } = setting;
    text.push_str(&format!("{section}.{name} = {default}\n"));

    let change = match online_name(setting) {
        Some(online) => {
            format!("`skerry ctl config set {online} VALUE` changes it while the cluster runs.")
        }
        None if is_reloaded(setting) => {
            "A change of the file takes effect without a restart.".to_string()
        }
        None => "A change needs a restart.".to_string(),
    };
    let stability = match setting.stability {
        Stability::Stable => "Stable: it keeps its name and meaning across releases.".to_string(),
        Stability::Advanced => format!("{ADVANCED_NOTE} it."),
    };

    // Only the description is wrapped, because a wrapped command cannot be copied.
    for line in word_wrap(description).into_iter().chain([stability, change]) {
        text.push_str(&format!("    {line}\n"));
    }
}

/// Renders a TOML file with every key at its default, each below its description.
pub fn default_toml() -> String {
    let mut text = String::from(
        "# Every key of Skerry's configuration with its default. Stable keys come first.\n",
    );
    for section in Config::sections() {
        text.push_str(&format!("\n# {}\n[{}]\n", section.about, section.name));
        let (stable, advanced): (Vec<Setting>, Vec<Setting>) = section
            .settings
            .into_iter()
            .partition(|setting| setting.stability == Stability::Stable);

        push_defaults(&mut text, &stable);
        if !advanced.is_empty() {
            text.push_str(&format!("\n# {ADVANCED_NOTE} the remaining keys of this section.\n\n"));
            push_defaults(&mut text, &advanced);
        }
    }
    text
}

fn push_defaults(text: &mut String, settings: &[Setting]) {
    for setting in settings {
        for line in word_wrap(setting.description) {
            text.push_str(&format!("# {line}\n"));
        }
        text.push_str(&format!("{} = {}\n", setting.name, setting.default));
    }
}

/// Word-wraps a description.
fn word_wrap(sentence: &str) -> Vec<String> {
    const COLUMNS: usize = 96;
    let mut lines = vec![String::new()];
    for word in sentence.split_whitespace() {
        let line = lines.last_mut().expect("there is a first line");
        if !line.is_empty() && line.len() + 1 + word.len() > COLUMNS {
            lines.push(word.to_string());
            continue;
        }
        if !line.is_empty() {
            line.push(' ');
        }
        line.push_str(word);
    }
    lines
}

const INTRODUCTION: &str = "\
# Configuration

Every key that a configuration file may have, with its default. This page is generated by
`skerry config reference`. `skerry config default` prints the same settings as a file to start from,
`skerry config check FILE` lists all problems in a file, and `skerry config explain KEY` describes one key.

Pass a file with `--config FILE`; without one, the defaults apply. Flags override the file. Unknown keys
and values that contradict each other are rejected with an error that names them. Sizes are written with a
unit: `B`, `KiB`, `MiB`, `GiB`, `TiB`; 0 needs none. Addresses may begin with `http://`.

Durations are written with the units `ms`, `s`, `m`, `h` and `d`, such as `\"500ms\"`, `\"10s\"` or `\"1h30m\"`; 0 needs
none.

A key marked *online* can be [changed while the cluster runs](#changed-while-the-cluster-runs).
One marked *reload* takes effect when the file changes. The others need a restart.

A name begins with its subject, and its unit follows: `-ticks` or
`-bytes-per-second`; a `-size` has the unit in its value. A limit then ends in `-max` or `-min`. Settings that are taken
over from TiKV, PD or RocksDB keep their names and units, such as `memory-usage-limit` and `max-snapshot-count`.
";

const STABLE_SECTION: &str = "
## Stable settings

Most clusters need no others. They are covered by the [compatibility promise](compatibility.md#interfaces).
";

const ADVANCED_SECTION: &str = "
## Advanced settings

These tune the implementation. A minor release may change or remove them, so read the changelog before an upgrade if you
set any.
";

const ONLINE_SECTION: &str = "
## Changed while the cluster runs

`skerry ctl config set NAME VALUE` changes a key that is marked *online*. A store setting can be changed
[for all stores or for one](../operate/running.md#changing-settings-online).
**The new value overrides the file, also after a restart**, until
`skerry ctl config unset NAME` restores the value in the file. Settings that differ from the file are logged at startup,
and marked in the last column of `skerry ctl config show`. `replicas-max` is recorded when the cluster is created:
a later change in the file takes effect only after `skerry ctl config unset replicas-max`.

PD's tools know `replicas-max` as `max-replicas`. The file, `config set`, `config get` and HTTP accept both names.

A store's `/config`, events and backups show a duration as an integer, under a key that names its unit.

## Removed settings

A setting that an earlier release had is ignored with a warning. Delete it from the file. If it was changed online,
`skerry ctl config unset NAME` deletes the saved value.
";
