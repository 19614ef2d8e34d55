//! Prints every setting: as markdown (`skerry config reference`, which is `docs/reference/configuration.md`), as a TOML
//! file with every key at its default (`skerry config default`), and some of them for a terminal (`skerry config
//! explain`).

use std::fmt::Write;

use skerry_base::config::{Section, Setting};
use skerry_net::SecurityConfig;
use skerry_scheduler::config::SchedulerConfig;
use skerry_scheduler::config::names::{ALIASES, SettingAlias, to_online_name};

use super::Config;
use super::online::is_online;
use super::suggest::suggestion;

/// Renders `docs/reference/configuration.md`.
pub fn markdown() -> String {
    let mut text = String::from(INTRODUCTION);
    for section in Config::sections() {
        let Section { name, about, settings } = section;
        push(&mut text, format_args!("\n## `[{name}]`\n\n{about}\n\n"));
        push(
            &mut text,
            format_args!("| key | default | change | what it does |\n| --- | --- | --- | --- |\n"),
        );
        for setting in settings {
            let change = if online_name(&setting).is_some() {
                "online"
            } else if is_reloaded(&setting) {
                "reload"
            } else {
                "restart"
            };
            let key = setting.name;
            let default = setting.default;
            push(
                &mut text,
                format_args!("| `{key}` | `{default}` | {change} | {} |\n", setting.description),
            );
        }
    }
    text.push_str(ONLINE_SECTION);
    for SettingAlias { file, online: live, .. } in &ALIASES {
        push(&mut text, format_args!("| `{file}` | `{live}` | {} |\n", alias_example(file)));
    }
    text
}

/// Describes `keys` for a terminal, or all keys if the list is empty. Each item is a key or its alias, with or without
/// the section, or a whole section. An unknown key fails with a suggestion.
pub fn explain_keys(keys: &[String]) -> Result<String, String> {
    let sections = Config::sections();
    let settings = || sections.iter().flat_map(|section| &section.settings);
    let mut text = String::new();
    if keys.is_empty() {
        for setting in settings() {
            explain_setting(&mut text, setting);
        }
    }
    for key in keys {
        let (section, name) = key.rsplit_once('.').unwrap_or(("", key));
        let name = SettingAlias::by_online_name(name).map_or(name, |pair| pair.file);
        let is_meant = |setting: &&Setting| match section {
            "" => setting.name == name || setting.section == name,
            section => setting.name == name && setting.section == section,
        };
        let before = text.len();
        for setting in settings().filter(is_meant) {
            explain_setting(&mut text, setting);
        }
        if text.len() == before {
            return Err(format!("unknown key {key}{}", suggestion(key)));
        }
    }
    Ok(text)
}

/// Returns the name by which `skerry ctl config set` changes a setting, if it can.
fn online_name(Setting { section, name, .. }: &Setting) -> Option<String> {
    match *section {
        SchedulerConfig::SECTION => to_online_name(name).map(str::to_string),
        _ => Some(format!("{section}.{name}")).filter(|key| is_online(key)),
    }
}

/// Whether a running process reads the setting from its file again.
fn is_reloaded(setting: &Setting) -> bool {
    setting.section == SecurityConfig::SECTION
        && SecurityConfig::RELOADABLE_KEYS.contains(&setting.name.as_str())
}

fn explain_setting(text: &mut String, setting: &Setting) {
    let Setting { section, name, default, description } = setting;
    push(text, format_args!("{section}.{name} = {default}\n"));
    let in_file = if is_reloaded(setting) {
        "A change of the file takes effect without a restart."
    } else {
        "A change needs a restart."
    };
    // On its own line, because a wrapped command cannot be copied.
    let change = online_name(setting).map_or(in_file.to_string(), |live| {
        let other = if live.ends_with(name) { "" } else { " (its other name)" };
        format!("`skerry ctl config set {live} VALUE`{other} changes it while the cluster runs.")
    });
    for line in word_wrap(description).into_iter().chain([change]) {
        push(text, format_args!("    {line}\n"));
    }
}

/// The default of a key that has two names, in both forms.
fn alias_example(file: &str) -> String {
    let settings = SchedulerConfig::reference().settings;
    let pair = SettingAlias::by_file_name(file);
    let default =
        settings.iter().find(|setting| setting.name == file).map(|setting| &setting.default[..]);
    let value: serde_json::Value =
        default.and_then(|it| it.parse().ok()).expect("its default is a number");
    let live = pair.map(|pair| pair.to_online(&value)).expect("it is in the table");
    format!(
        "`{value}` is `{}`",
        live.expect("the default is allowed").to_string().trim_matches('"')
    )
}

/// A file with every key at its default, each below its description.
pub fn default_toml() -> String {
    let mut text = String::from("# Every key of Skerry's configuration with its default.\n");
    for section in Config::sections() {
        push(&mut text, format_args!("\n# {}\n[{}]\n", section.about, section.name));
        for setting in section.settings {
            for line in word_wrap(setting.description) {
                push(&mut text, format_args!("# {line}\n"));
            }
            push(&mut text, format_args!("{} = {}\n", setting.name, setting.default));
        }
    }
    text
}

fn push(text: &mut String, arguments: std::fmt::Arguments<'_>) {
    text.write_fmt(arguments).expect("writing to a string cannot fail");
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

Every key that a configuration file may have, with its default. This page is the output of
`skerry config reference`; a test keeps it so. `skerry config default` prints the same as a file to start
from, `skerry config check FILE` says everything that is wrong with one, `skerry config explain KEY` what a key means.

A file is given with `--config FILE`; without one the defaults hold. Flags win over the file. A key that
does not exist is refused by name, and so is a value that contradicts another. Sizes are written with a
unit: `B`, `KiB`, `MiB`, `GiB`, `TiB`; 0 needs none. Addresses may begin with `http://`.

A key marked *online* can be [changed while the cluster runs](#changed-while-the-cluster-runs).
One marked *reload* takes effect when the file changes. The others need a restart.

A name begins with its subject, and its unit follows: `-ms`, `-seconds`, `-ticks`, `-percent`, `-mib` or
`-bytes-per-second`; a `-size` has the unit in its value. A limit then ends in `-max` or `-min`. Settings that are taken
over from TiKV, PD or RocksDB keep their names and units, such as `memory-usage-limit` and `max-snapshot-count`.
";

const ONLINE_SECTION: &str = "
## Changed while the cluster runs

`skerry ctl config set NAME VALUE` changes a key that is marked *online*; one of stores
[for all or for one](../operate/running.md#changing-settings-online).
**What was set wins over the file, also after a restart**, until
`skerry ctl config unset NAME` takes the setting back to what the file says. At start the log names every setting for
which the file says something else, and `skerry ctl config show` does in its last column. `replicas-max` is recorded
when the cluster is founded: a later change of the file counts after `skerry ctl config unset replicas-max`.

These settings have two names, because PD's tools know them by theirs. The file, `config set`, `config get` and HTTP
take either; the value has the unit of the name:

| in the file | of PD | by default |
| --- | --- | --- |
";
