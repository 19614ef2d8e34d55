//! Condenses what a node's raftstore has measured into the few numbers that the node reports for each link.

use std::time::Duration;

use skerry_proto::nodepb::LinkStats;
use skerry_raftstore::shared::liveness;

/// The delay of a link is the shortest of this many round trips. By default they cover three seconds.
const DELAY_SAMPLES: usize = 15;
/// A round trip is late if it exceeds the one before by this much. TCP waits about 200 ms to retransmit a lone packet.
const LATE_BY: Duration = Duration::from_millis(150);
/// Missing samples up to this number count as good, so that one late round trip does not make a new link lossy.
const LOSS_SAMPLES_MIN: usize = 50;

/// Returns what a node reports about one link.
pub fn summarise_link(measured: &liveness::LinkStats) -> LinkStats {
    let samples = &measured.recent_round_trips;
    let shortest = samples.iter().rev().take(DELAY_SAMPLES).min();
    // Comparing neighbours counts a pause of a process, or a change of route, only once.
    let late = samples.windows(2).filter(|pair| pair[1].saturating_sub(pair[0]) > LATE_BY).count();

    // Acknowledgements stop if either direction fails. Only the peer's heartbeats show which one has.
    let silence = if measured.is_unreachable {
        measured.silence.min(measured.since_heartbeat.unwrap_or(Duration::MAX))
    } else {
        Duration::ZERO
    };

    let saturate = |number: u128| u32::try_from(number).unwrap_or(u32::MAX);
    LinkStats {
        peer: measured.store_id.get(),
        round_trip_us: shortest.map(|time| saturate(time.as_micros())),
        late_percent: (100 * late / samples.len().max(LOSS_SAMPLES_MIN)) as u32,
        silent_ms: saturate(silence.as_millis()),
        check_state: measured.check_state.into(),
        check_failure: measured.check_failure.clone(),
    }
}

#[cfg(test)]
mod tests {
    use skerry_proto::raft_serverpb::CheckState;
    use skerry_proto::types::StoreId;

    use super::*;

    fn measured(milliseconds: impl Fn(u64) -> u64) -> liveness::LinkStats {
        liveness::LinkStats {
            store_id: StoreId::new(2),
            round_trip: None,
            silence: Duration::from_secs(9),
            is_unreachable: false,
            recent_round_trips: (0..100).map(milliseconds).map(Duration::from_millis).collect(),
            since_heartbeat: None,
            check_state: CheckState::Passing,
            check_failure: None,
        }
    }

    #[test]
    fn delay_and_loss_differ_from_a_busy_or_paused_process() {
        let delayed = measured(|index| if index < 80 { 1 } else { 200 });
        let lossy = measured(|index| if index % 10 == 5 { 205 } else { 1 });
        let busy = measured(|index| 1 + index % 5 * 30);
        let paused = measured(|index| if index < 90 { 1 } else { (100 - index) * 200 });

        for (link, delay_ms, late) in
            [(delayed, 200, 1), (lossy, 1, 10), (busy, 1, 0), (paused, 1, 1)]
        {
            let stats = summarise_link(&link);
            assert_eq!((stats.round_trip_us, stats.late_percent), (Some(1_000 * delay_ms), late));
        }
    }

    #[test]
    fn only_the_incoming_direction_counts_as_silence() {
        let mut link = measured(|_| 1);
        assert_eq!(summarise_link(&link).silent_ms, 0);
        link.is_unreachable = true;
        assert_eq!(summarise_link(&link).silent_ms, 9_000);
        link.since_heartbeat = Some(Duration::from_millis(100));
        assert_eq!(summarise_link(&link).silent_ms, 100);
    }
}
