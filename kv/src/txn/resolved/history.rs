//! The earlier read states of a leader, which map timestamps to places in its log.
//!
//! A watch that lags reads from one to the next, and delivers each step. With only the newest it would have to hold its
//! whole backlog. A watch that resumes from a recent timestamp finds its position here, and needs no scan.

use std::collections::VecDeque;

use skerry_proto::types::Ts;

/// The least time between two states, and their number. They reach as far back as a watched log.
const STEP_MS: u64 = 500;
const STATES_MAX: usize = 64;

#[derive(Default)]
pub(crate) struct History {
    states: VecDeque<State>,
    next_ms: u64,
}

pub(crate) struct State {
    pub(crate) index: u64,
    pub(crate) resolved: Ts,
    pub(crate) newest_commit: Option<u64>,
}

impl History {
    /// Notes a state that is replaced at `now`.
    pub(crate) fn add(&mut self, now: Ts, state: impl FnOnce() -> State) {
        if now.physical_ms() >= self.next_ms {
            self.next_ms = now.physical_ms() + STEP_MS;
            self.states.drain(..self.states.len().saturating_sub(STATES_MAX - 1));
            self.states.push_back(state());
        }
    }

    /// Returns the last index up to which the log has no commit above `ts`.
    pub(crate) fn index_before(&self, ts: Ts) -> Option<u64> {
        let found =
            self.states.iter().rfind(|it| it.newest_commit.is_some_and(|it| it <= ts.get()));
        found.map(|state| state.index)
    }

    /// Returns the index and the timestamp of the first state that is a step beyond `ts`.
    pub(crate) fn step_after(&self, ts: Ts) -> Option<(u64, Ts)> {
        let found = self
            .states
            .iter()
            .find(|it| it.resolved.physical_ms() >= ts.physical_ms() + STEP_MS / 2);
        found.map(|state| (state.index, state.resolved))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_has_one_state_for_each_recent_step() {
        let (mut history, at) = (History::default(), |ms| Ts::compose(ms, 0));
        for ms in (0..100_000).step_by(100) {
            history.add(at(ms), || State {
                index: ms,
                resolved: at(ms),
                newest_commit: Some(at(ms + 9).get()),
            });
        }
        let found = [68_008, 68_009, 90_400].map(|ms| history.index_before(at(ms)));
        assert_eq!(found, [None, Some(68_000), Some(90_000)]);
        assert_eq!(
            [90_000, 99_400].map(|ms| history.step_after(at(ms))),
            [Some((90_500, at(90_500))), None]
        );
    }
}
