//! What was observed in each row, and the table that shows it.

use std::fmt::Write as _;
use std::time::Duration;

use super::clients::ClientKind;

/// The work of the two healthy nodes together, while no client sends a request.
#[derive(Clone, Copy, Default)]
pub(super) struct IdleWork {
    pub(super) cores: f64,
    pub(super) messages_per_second: f64,
}

#[derive(Default)]
pub(super) struct Outcome {
    pub(super) name: &'static str,
    /// When the last failed or slow request of each of [`ClientKind::ALL`] has ended.
    pub(super) served_after: [Duration; ClientKind::ALL.len()],
    /// The requests that began after the limit, and failed or were slow.
    pub(super) late_failures: usize,
    /// Since when `health` has said unhealthy without interruption.
    pub(super) unhealthy_since: Option<Duration>,
    /// The first line of `health` at the end of the fault.
    pub(super) health: String,
    pub(super) idle_work: IdleWork,
    /// The time from lifting the fault until `health` said healthy.
    pub(super) healthy_after: Option<Duration>,
    /// Observations that break no promise.
    pub(super) notes: Vec<String>,
    pub(super) violations: Vec<String>,
}

/// Returns one line for each row, and then the notes and violations of all.
pub(super) fn table(outcomes: &[Outcome], limit: Duration) -> String {
    let mut text = format!(
        "Rust to Etcd: seconds until this client's last failed or slow request. late: such requests after {limit:?}.\n\
         cores, msgs/s: CPU time and raft messages of the idle healthy nodes. alarm: seconds until `health` said\n\
         unhealthy. repair: seconds from the end of the fault until it said healthy.\n\n{:20}",
        "fault"
    );
    let clients = ClientKind::ALL.map(|kind| format!("{kind:?}"));
    let others = ["late", "cores", "msgs/s", "alarm", "repair", "result"].map(String::from);
    push_cells(&mut text, clients.into_iter().chain(others), "health");

    let seconds = |time: Option<Duration>| {
        time.map_or("-".to_string(), |time| format!("{:.1}", time.as_secs_f64()))
    };
    for outcome in outcomes {
        let _ = write!(text, "{:20}", outcome.name);
        let clients = outcome.served_after.map(|time| seconds(Some(time)));
        let others = [
            outcome.late_failures.to_string(),
            format!("{:.2}", outcome.idle_work.cores),
            format!("{:.0}", outcome.idle_work.messages_per_second),
            seconds(outcome.unhealthy_since),
            seconds(outcome.healthy_after),
            if outcome.violations.is_empty() { "ok" } else { "FAILED" }.to_string(),
        ];
        push_cells(&mut text, clients.into_iter().chain(others), &outcome.health);
    }

    text.push('\n');
    for outcome in outcomes {
        for note in &outcome.notes {
            let _ = writeln!(text, "{}: {note}", outcome.name);
        }
        for violation in &outcome.violations {
            let _ = writeln!(text, "{}: FAILED: {violation}", outcome.name);
        }
    }
    text
}

fn push_cells(text: &mut String, cells: impl Iterator<Item = String>, last: &str) {
    for cell in cells {
        let _ = write!(text, "{cell:>8}");
    }
    let _ = writeln!(text, "  {last}");
}
