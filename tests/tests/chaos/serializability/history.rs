//! The record of all transactions, and Porcupine's verdict on it (`tests/clients/go/checker/main.go`).

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use parking_lot::Mutex;
use serde_json::{Value, json};
use skerry_tests::process::target_directory;
use skerry_tests::wait::Stopwatch;

use super::steps::Step;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    StrictlySerializable,
    Illegal,
}

/// The transactions of all clients, timed by the test's own clock.
pub(super) struct History {
    clock: Stopwatch,
    transactions: Mutex<Vec<Value>>,
}

impl History {
    pub(super) fn new() -> History {
        History { clock: Stopwatch::start(), transactions: Mutex::default() }
    }

    /// Times and records a transaction. `run` returns the [response](super::clients) of a client, and so does this.
    pub(super) fn record(
        &self,
        client: &str,
        steps: &[Step],
        run: impl FnOnce() -> Value,
    ) -> Value {
        let began = self.clock.elapsed();
        let response = run();
        let ended = self.clock.elapsed();

        match response["outcome"].as_str() {
            Some("committed" | "unknown") => {
                let results = response["results"].as_array().map(Vec::len);
                assert_eq!(results, Some(steps.len()), "{client} ran {steps:?}: {response}");
            }
            outcome => assert_eq!(outcome, Some("failed"), "{client}: {response}"),
        }

        let mut transaction = response.clone();
        transaction["client"] = json!(client);
        transaction["began"] = json!(began.as_nanos() as u64);
        transaction["ended"] = json!(ended.as_nanos() as u64);
        transaction["steps"] = steps.iter().map(Step::to_json).collect();
        self.transactions.lock().push(transaction);
        response
    }

    /// Returns the number of transactions with each outcome.
    pub(super) fn outcomes(&self) -> BTreeMap<String, usize> {
        let mut counts = BTreeMap::new();
        for transaction in self.transactions.lock().iter() {
            let outcome = transaction["outcome"].as_str().expect("`record` has checked it");
            *counts.entry(outcome.to_string()).or_default() += 1;
        }
        counts
    }

    /// Saves the history under `name` in the target directory, and runs the checker. Panics if its search times out.
    pub(super) fn check(&self, checker: &Path, name: &str) -> Verdict {
        let lines: String =
            self.transactions.lock().iter().map(|transaction| format!("{transaction}\n")).collect();
        let file = target_directory().join(format!("history-{name}.jsonl"));
        std::fs::write(&file, lines).expect("the target directory is writable");

        let output = Command::new(checker).arg(&file).output().expect("the checker runs");
        let stdout = String::from_utf8_lossy(&output.stdout);
        println!("{}: {:?}: {}", file.display(), self.outcomes(), stdout.trim());
        match stdout.lines().next() {
            Some("Ok") => Verdict::StrictlySerializable,
            Some("Illegal") => Verdict::Illegal,
            _ => panic!("Porcupine has reached no verdict: {output:?}"),
        }
    }
}

mod tests {
    use super::super::build_go_program;
    use super::*;
    use Step::{Delete, Get};
    use Verdict::{Illegal, StrictlySerializable};

    /// A step, and the keys that it has found. Each key is only ever given the value `new`.
    type Call = (Step, &'static str);

    fn put(key: char) -> Call {
        (Step::Put(key, "new".into()), "")
    }

    fn scan(limit: usize, reverse: bool, found: &'static str) -> Call {
        (Step::Scan { range: 'a'..'c', limit, reverse }, found)
    }

    /// Records a transaction, and runs `meanwhile` between its start and its end.
    fn around(history: &History, outcome: &str, calls: &[Call], meanwhile: impl FnOnce()) {
        let steps: Vec<Step> = calls.iter().map(|(step, _)| step.clone()).collect();
        let pairs = |found: &str| found.chars().map(|key| json!([key, "new"])).collect::<Value>();
        let results: Value = calls.iter().map(|(_, found)| pairs(found)).collect();

        history.record("test", &steps, || {
            meanwhile();
            json!({ "outcome": outcome, "results": results })
        });
    }

    /// Two transactions that overlap in time, and both commit.
    fn concurrent(one: &[Call], other: &[Call]) -> History {
        let history = History::new();
        around(&history, "committed", one, || around(&history, "committed", other, || {}));
        history
    }

    /// A transaction with this outcome, and then one after the other that each commit a single read.
    fn followed_by_reads(outcome: &str, first: &[Call], reads: &[Call]) -> History {
        let history = History::new();
        around(&history, outcome, first, || {});
        for read in reads.chunks(1) {
            around(&history, "committed", read, || {});
        }
        history
    }

    #[test]
    fn the_checker_rejects_exactly_the_histories_without_a_serial_order() {
        let Some(checker) = build_go_program("checker") else { return };
        let found = || (Get('a'), "a");
        let missing = || (Get('a'), "");
        let both = [put('a'), put('b')];
        let after = followed_by_reads;

        let legal = [
            ("a read before a concurrent write", concurrent(&[missing(), put('b')], &[put('a')])),
            (
                "own writes",
                after("committed", &[put('a'), found(), (Delete('a'), "")], &[missing()]),
            ),
            ("limits", after("committed", &both, &[scan(1, false, "a"), scan(1, true, "b")])),
            ("an unknown commit that comes late", after("unknown", &both, &[missing(), found()])),
            (
                "an unknown one that never comes",
                after("unknown", &[found(), (Delete('b'), "")], &[]),
            ),
        ];
        for (name, history) in legal {
            assert_eq!(history.check(&checker, "example"), StrictlySerializable, "{name}");
        }

        let illegal = [
            ("write skew", concurrent(&[missing(), put('b')], &[(Get('b'), ""), put('a')])),
            (
                "a phantom",
                concurrent(&[scan(9, true, ""), put('a')], &[scan(1, false, ""), put('b')]),
            ),
            ("a stale read", after("committed", &both, &[missing()])),
            ("a read of a failed write", after("failed", &both, &[found()])),
            ("half of an unknown commit", after("unknown", &both, &[scan(9, false, "a")])),
            ("an unknown commit that is undone", after("unknown", &both, &[found(), missing()])),
            (
                "an unknown one with a wrong read",
                after("unknown", &[found(), put('a')], &[found()]),
            ),
        ];
        for (name, history) in illegal {
            assert_eq!(history.check(&checker, "example"), Illegal, "{name}");
        }
    }
}
