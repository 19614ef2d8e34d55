//! The examples in the help pages. `every_example_in_the_help_works` runs all of them against a cluster.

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
    r"put 'id\x00\xff' --file photo.jpg",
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

/// Each of these is shown on the page of its command, and on those of its parents below `skerry ctl`.
const EXAMPLES: &[&str] = &[
    "skerry shell",
    "skerry shell --json < script.txt",
    "skerry config default > skerry.toml",
    "skerry config explain raftstore.split-size",
    "skerry completions bash > skerry.bash",
    "skerry ctl raw put session/1 ann --ttl 10m",
    "skerry ctl raw ttl user/ann",
    "skerry ctl raw scan --limit 0 > keys.tsv",
    "skerry ctl txn put alice 70 bob 30",
    "skerry ctl txn scan --at 1s",
    "skerry ctl txn locks --prefix user/",
    "skerry ctl txn waits",
    "skerry ctl txn waits --history",
    "skerry ctl watch user/ --prefix --from snapshot --limit 1",
    "skerry ctl store list",
    "skerry ctl region list",
    "skerry ctl region key user/ann",
    "skerry ctl config set max-replicas 3",
    "skerry ctl keyspace create shop",
    "skerry ctl keyspace list",
    "skerry ctl etcd create staging --quota 2GiB",
    "skerry ctl etcd show default",
    "skerry ctl etcd kv count --tenant default",
];

/// Adds the examples to the subcommands of `command`, whose full name is `path`.
pub(crate) fn with_examples(command: Command, path: &str) -> Command {
    let key_kind = KEY_KINDS.iter().find(|(name, _)| *name == path);
    command.mut_subcommands(|mut subcommand| {
        if let Some((_, unsupported)) = key_kind {
            subcommand = with_verb_examples(hide(subcommand, unsupported), &format!("{path} "));
        }

        let path = format!("{path} {}", subcommand.get_name());
        if path != "skerry ctl" {
            for example in EXAMPLES.iter().filter(|example| is_example_of(example, &path)) {
                subcommand = add_example(subcommand, example);
            }
        }
        with_examples(subcommand, &path)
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
