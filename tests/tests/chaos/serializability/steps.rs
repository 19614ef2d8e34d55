//! The steps of a transaction, and the generator that draws the transactions of all clients.

use std::ops::Range;

use serde_json::{Value, json};
use skerry_base::random::Rng;

/// All keys, each a letter. They are few, so that transactions often meet.
pub(super) const KEYS: Range<char> = 'a'..'m';
/// The keys at which regions are split and merged.
pub(super) const BOUNDARIES: [char; 3] = ['d', 'g', 'j'];
/// The keys between the boundaries. Each group always lies in one region.
const GROUPS: [Range<char>; 4] = ['a'..'d', 'd'..'g', 'g'..'j', 'j'..'m'];
/// Two keys on either side of a boundary. On so few keys, the commits of conflicting transactions often overlap.
const HOT_KEYS: Range<char> = 'f'..'h';
/// A limit that no scan reaches.
const NO_LIMIT: usize = 100;

/// One call within a transaction.
#[derive(Clone, Debug)]
pub(super) enum Step {
    Get(char),
    GetForUpdate(char),
    Scan { range: Range<char>, limit: usize, reverse: bool },
    Put(char, String),
    Delete(char),
}

impl Step {
    pub(super) fn scan_all() -> Step {
        Step::Scan { range: KEYS, limit: NO_LIMIT, reverse: false }
    }

    /// Returns the form that the interpreters and the checker read.
    pub(super) fn to_json(&self) -> Value {
        match self {
            Step::Get(key) => json!({ "op": "get", "key": key }),
            Step::GetForUpdate(key) => json!({ "op": "get_for_update", "key": key }),
            Step::Scan { range, limit, reverse } => json!({
                "op": "scan", "start": range.start, "end": range.end, "limit": limit, "reverse": reverse,
            }),
            Step::Put(key, value) => json!({ "op": "put", "key": key, "value": value }),
            Step::Delete(key) => json!({ "op": "delete", "key": key }),
        }
    }

    pub(super) fn written_key(&self) -> Option<char> {
        match self {
            Step::Put(key, _) | Step::Delete(key) => Some(*key),
            _ => None,
        }
    }
}

/// Returns whether a transaction writes, and also reads something that it does not write.
pub(super) fn needs_validation(steps: &[Step]) -> bool {
    let written: Vec<char> = steps.iter().filter_map(Step::written_key).collect();
    let reads_other_keys = steps.iter().any(|step| match step {
        Step::Get(key) => !written.contains(key),
        Step::Scan { .. } => true,
        _ => false,
    });
    !written.is_empty() && reads_other_keys
}

/// The transactions that a client can run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Repertoire {
    /// Those that snapshot isolation makes serializable: read-only, blind writes, and read-modify-write.
    WithoutValidation,
    /// Any mix of reads and writes.
    WithoutLocks,
    /// Also [`Step::GetForUpdate`].
    All,
}

/// Draws the transactions of one client.
pub(super) struct Generator {
    rng: Rng,
    repertoire: Repertoire,
    /// With `puts`, this makes every value unique, so that a read identifies its writer.
    client: usize,
    puts: usize,
}

impl Generator {
    pub(super) fn new(seed: u64, client: usize, repertoire: Repertoire) -> Generator {
        let rng = Rng::for_purpose(seed, &format!("client {client}"));
        Generator { rng, repertoire, client, puts: 0 }
    }

    pub(super) fn transaction(&mut self) -> Vec<Step> {
        let keys = match self.rng.below(3) {
            0 => KEYS,
            1 => HOT_KEYS,
            // Within one region, a transaction can commit in one phase.
            _ => GROUPS[self.rng.index(GROUPS.len())].clone(),
        };

        if self.repertoire != Repertoire::WithoutValidation && self.rng.percent(75) {
            return self.reads_and_writes(&keys);
        }

        let count = self.rng.between(1, 3);
        match self.rng.below(4) {
            0 => (0..count).map(|_| self.read(&keys)).collect(),
            1 => (0..count).map(|_| self.write_any(&keys)).collect(),
            _ => (0..count).flat_map(|_| self.read_modify_write(&keys)).collect(),
        }
    }

    /// Draws reads and writes of unrelated keys, in any order.
    fn reads_and_writes(&mut self, keys: &Range<char>) -> Vec<Step> {
        let mut steps = Vec::new();
        for _ in 0..self.rng.between(1, 2) {
            steps.push(self.read(keys));
        }
        for _ in 0..self.rng.between(1, 2) {
            steps.push(self.write_any(keys));
        }
        if self.repertoire == Repertoire::All && self.rng.percent(25) {
            steps.push(Step::GetForUpdate(self.key(keys)));
        }

        self.rng.shuffle(&mut steps);
        steps
    }

    fn read_modify_write(&mut self, keys: &Range<char>) -> [Step; 2] {
        let key = self.key(keys);
        [Step::Get(key), self.write(key)]
    }

    fn read(&mut self, keys: &Range<char>) -> Step {
        if self.rng.percent(60) {
            return Step::Get(self.key(keys));
        }

        let start = self.key(keys);
        let last = self.key(&(start..keys.end));
        let end = char::from(last as u8 + 1);
        let limit = [1, 2, NO_LIMIT][self.rng.index(3)];
        Step::Scan { range: start..end, limit, reverse: self.rng.percent(50) }
    }

    fn write_any(&mut self, keys: &Range<char>) -> Step {
        let key = self.key(keys);
        self.write(key)
    }

    fn write(&mut self, key: char) -> Step {
        // Deletes keep a third of the keys missing, so that there are gaps for phantoms.
        if self.rng.one_in(3) {
            return Step::Delete(key);
        }
        self.puts += 1;
        Step::Put(key, format!("{}.{}", self.client, self.puts))
    }

    fn key(&mut self, keys: &Range<char>) -> char {
        let keys: Vec<char> = keys.clone().collect();
        self.rng.choose(&keys).expect("the range is not empty")
    }
}
