//! The commands of the scripts in `scripts/`.

#[derive(goldenscript::Command)]
pub(super) enum Command {
    Prewrite {
        start: String,
        #[arg(pos, many)]
        mutations: Vec<String>,
        #[arg(key)]
        primary: Option<String>,
        #[arg(key)]
        ttl: Option<u64>,
        #[arg(key, optional)]
        update: String,
        #[arg(key, optional)]
        min: String,
        #[arg(key, optional)]
        max: String,
        /// For async commit: the other keys.
        #[arg(key)]
        secondaries: Option<String>,
        #[arg(key, optional)]
        one_phase: bool,
        /// Makes it a flush of this generation.
        #[arg(key, optional)]
        flush: u64,
        /// `lock`: the pessimistic lock must be there; `constraint`: as if optimistic.
        #[arg(key, optional)]
        check: String,
        #[arg(key, optional)]
        expected: String,
        #[arg(key, optional)]
        strict: bool,
        /// The write stays in flight until `land` or `lose`.
        #[arg(key, optional)]
        slow: bool,
    },
    /// Completes the write in flight.
    Land,
    /// Discards the write in flight.
    Lose,
    Commit {
        start: String,
        commit: String,
        #[arg(pos, many)]
        keys: Vec<String>,
    },
    Rollback {
        start: String,
        #[arg(pos, many)]
        keys: Vec<String>,
    },
    Cleanup {
        start: String,
        key: String,
        #[arg(key, optional)]
        now: String,
    },
    Status {
        start: String,
        key: String,
        #[arg(key, optional)]
        caller: String,
        #[arg(key, optional)]
        now: String,
        #[arg(key, optional)]
        roll_back: bool,
        #[arg(key, optional)]
        force: bool,
        #[arg(key, optional)]
        pessimistic: bool,
        #[arg(key, optional)]
        verify: bool,
        #[arg(key, optional)]
        optimistic: bool,
    },
    Secondaries {
        start: String,
        #[arg(pos, many)]
        keys: Vec<String>,
    },
    /// In the whole region. `commit` left out: rolls back.
    ResolveAll {
        start: String,
        #[arg(key, optional)]
        commit: String,
    },
    /// At keys.
    Resolve {
        start: String,
        #[arg(pos, many)]
        keys: Vec<String>,
        #[arg(key, optional)]
        commit: String,
    },
    HeartBeat {
        start: String,
        key: String,
        ttl: u64,
        #[arg(key, optional)]
        min: String,
    },
    Lock {
        start: String,
        update: String,
        #[arg(pos, many)]
        keys: Vec<String>,
        #[arg(key)]
        primary: Option<String>,
        #[arg(key)]
        ttl: Option<u64>,
        #[arg(key, optional)]
        values: bool,
        #[arg(key, optional)]
        existence: bool,
        #[arg(key, optional)]
        if_exists: bool,
        #[arg(key, optional)]
        absent: bool,
        #[arg(key, optional)]
        shared: bool,
        #[arg(key, optional)]
        force: bool,
    },
    /// In the whole region.
    UnlockAll {
        start: String,
        update: String,
    },
    /// At keys.
    Unlock {
        start: String,
        update: String,
        #[arg(pos, many)]
        keys: Vec<String>,
    },
    Get {
        #[arg(pos, many)]
        keys: Vec<String>,
        #[arg(key)]
        at: Option<String>,
        #[arg(key, optional)]
        committed_only: bool,
    },
    /// Reads a pipelined transaction's flushed changes.
    Flushed {
        start: String,
        #[arg(pos, many)]
        keys: Vec<String>,
    },
    Scan {
        range: String,
        #[arg(key)]
        at: Option<String>,
        #[arg(key)]
        limit: Option<usize>,
        #[arg(key, optional)]
        reverse: bool,
        #[arg(key, optional)]
        sample: usize,
    },
    ScanLock {
        range: String,
        max: String,
        #[arg(key, optional)]
        limit: usize,
    },
    Gc(String),
    DeleteRange(String),
    History(String),
    HistoryOf(String),
    /// Prints the highest timestamp read.
    MaxTs,
    Draw,
}
