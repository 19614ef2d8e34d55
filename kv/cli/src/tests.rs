//! Tests of parsing the command line.

use super::*;

#[test]
fn the_command_line_is_consistent() {
    clap_command().debug_assert();
}

#[test]
fn the_tls_flags_of_ctl_go_anywhere_and_leave_those_of_a_subcommand_alone() {
    let files =
        |words: &str| match CommandLine::try_parse_from(words.split(' ')).expect(words).command {
            Command::Ctl(line) => line.files,
            other => panic!("{other:?}"),
        };

    let expected = files("skerry ctl --cacert a --cert b --key c health");
    assert!(!expected.is_empty());

    for words in [
        "skerry ctl --cacert a raw --cert b get k --key c",
        "skerry ctl --cacert a --cert b --key c operator add split-region 1 --key m",
        "skerry ctl --cacert a --cert b --key c etcd import t e:1 --cacert x --cert y --key z",
    ] {
        assert_eq!(files(words), expected, "{words}");
    }

    assert!(files("skerry ctl etcd import t e:1 --cacert x").is_empty());
}

#[test]
fn a_misplaced_put_or_get_suggests_the_right_command() {
    for words in ["skerry put a b", "skerry ctl put a b", "skerry ctl get a"] {
        let error = CommandLine::try_parse_from(words.split(' ')).expect_err("no such command");
        let message = with_suggestion(error).to_string();
        assert!(message.contains("'ctl raw "), "{message}");
    }
    let negative = ["skerry", "ctl", "raw", "put", "balance", "-5"];
    assert!(CommandLine::try_parse_from(negative).is_ok());
}
