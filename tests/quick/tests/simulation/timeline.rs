//! Checks that recording a run does not change it.

use skerry_sim::timeline::record;

use crate::{DISASTER, ETCD, LEASE, MEMBER, WATCH};

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn recording_does_not_change_a_run() {
        // These cover every event loop and every kind of client. Each has a text that its page must contain.
        let kinds = [
            (LEASE, "MsgRequestVote"),
            (WATCH, "sends prewrite"),
            (ETCD, " returns Ok"),
            (MEMBER, "leads in term"),
            (DISASTER, "is written by"),
        ];
        for (kind, expected) in kinds {
            let run = || skerry_sim::run((kind.settings)(1));
            let plain = run().unwrap();
            let timeline = record(None, run);
            assert_eq!(timeline.failure, None, "{}", kind.name);
            assert!(
                timeline.to_html(kind.name).contains(expected),
                "{} lacks {expected}",
                kind.name
            );

            let recorded = timeline.summary.unwrap();
            assert_eq!(recorded.trace_hash, plain.trace_hash, "{}", kind.name);
            assert_eq!(
                (recorded.steps, recorded.counts),
                (plain.steps, plain.counts),
                "{}",
                kind.name
            );
        }
    }
}
