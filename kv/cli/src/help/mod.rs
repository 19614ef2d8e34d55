//! The examples in the help pages. `tests/tests/processes/help.rs` checks them.

use clap::Command;

/// The commands under which the verbs for keys appear, each with the verbs and flags that its kind of key lacks.
const KEY_KINDS: [(&str, &[&str]); 3] = [
    ("skerry ctl raw", &["for-update", "at", "name"]),
    ("skerry ctl txn", &["for-update", "ttl"]),
    ("skerry ctl etcd kv", &["for-update", "ttl", "name"]),
];

/// Examples that work for every kind of key, and in the shell.
const VERB_EXAMPLES: &[&str] = &[
    "get user/ann",
    "get user/ --prefix --keys-only",
    "put user/bob 'light blue'",
    r"put --escaped 'id\x00\xff' --file photo.jpg",
    "delete user/bob",
    "delete session/ --prefix",
    "scan user/ --prefix",
    "scan a n --reverse --limit 5",
    "count user/ --prefix",
    "cas user/ann green --old red",
    "watch user/ --prefix --from snapshot --limit 1",
    "load keys.tsv",
    "inspect user/ann",
];

/// Adds the examples to all subcommands of the program.
pub(crate) fn with_examples(program: Command) -> Command {
    let examples: Vec<&str> = include_str!("examples.txt").lines().collect();
    add_to_subcommands(program, "skerry", &examples)
}

/// Distributes `examples` among the subcommands of `command`, whose full name is `path`.
fn add_to_subcommands(command: Command, path: &str, examples: &[&str]) -> Command {
    let key_kind = KEY_KINDS.iter().find(|(name, _)| *name == path);
    command.mut_subcommands(|mut subcommand| {
        if let Some((_, unsupported)) = key_kind {
            subcommand = with_verb_examples(hide(subcommand, unsupported), &format!("{path} "));
        }

        let path = format!("{path} {}", subcommand.get_name());
        let examples: Vec<&str> =
            examples.iter().copied().filter(|example| is_example_of(example, &path)).collect();
        // The page of `ctl` itself would repeat the examples of all its subcommands.
        if path != "skerry ctl" {
            for example in &examples {
                subcommand = add_example(subcommand, example);
            }
        }
        add_to_subcommands(subcommand, &path, &examples)
    })
}

/// Adds the examples of a verb for keys, each after `prefix`.
pub(crate) fn with_verb_examples(mut verb: Command, prefix: &str) -> Command {
    for example in VERB_EXAMPLES {
        if is_example_of(example, verb.get_name()) {
            verb = add_example(verb, &format!("{prefix}{example}"));
        }
    }
    verb
}

fn is_example_of(example: &str, command: &str) -> bool {
    example.strip_prefix(command).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
}

fn add_example(command: Command, example: &str) -> Command {
    let section =
        command.get_after_help().map_or_else(|| "Examples:".to_string(), ToString::to_string);
    command.after_help(format!("{section}\n  {example}"))
}

/// Hides the verb or its flags if they are among `names`. They are still parsed, so that an error can explain them.
fn hide(verb: Command, names: &[&str]) -> Command {
    let is_hidden = names.contains(&verb.get_name());
    verb.hide(is_hidden).mut_args(|flag| {
        let is_hidden = flag.get_long().is_some_and(|name| names.contains(&name));
        flag.hide(is_hidden)
    })
}
