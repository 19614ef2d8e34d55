//! Decides when a certificate must be renewed. The scheduler's health check and `skerry ctl health` share this rule.
//!
//! Automatic issuers usually renew after half or two thirds of a lifetime that may be only an hour. So the limits are
//! shares of the lifetime, capped for certificates that last for years.

pub const DAY_S: u64 = 24 * HOUR_S;
const HOUR_S: u64 = 60 * 60;

/// The period in which a certificate is valid.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Validity {
    /// The end, in seconds since 1970.
    pub expiry_s: u64,
    /// The length of the whole period.
    pub lifetime_s: u64,
}

/// How urgently a certificate must be renewed. The most urgent sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RenewalStatus {
    /// The certificate has expired, or is about to.
    Critical,
    Overdue,
    NotDue,
}

/// The validity of the chain that a process presents to its peers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChainValidity {
    /// The validity of the process's own certificate.
    pub own: Validity,
    /// The validity of the authority in the chain that most urgently needs renewal, or the default if none is known.
    pub authority: Validity,
}

impl Validity {
    pub fn seconds_left(self, now_s: u64) -> u64 {
        self.expiry_s.saturating_sub(now_s)
    }

    /// Returns how urgent a renewal is at `now_s`: overdue in the last 30 days, and critical on the last day. A
    /// short-lived certificate is overdue only in the last fifth of its lifetime, and critical in the last twentieth.
    pub fn renewal(self, now_s: u64) -> RenewalStatus {
        let critical_s = (self.lifetime_s / 20).min(DAY_S);
        let overdue_s = (self.lifetime_s / 5).min(30 * DAY_S);

        let remaining_s = self.seconds_left(now_s);
        if remaining_s <= critical_s {
            RenewalStatus::Critical
        } else if remaining_s < overdue_s {
            RenewalStatus::Overdue
        } else {
            RenewalStatus::NotDue
        }
    }

    /// Returns a sort key that puts the most urgent certificate first: its status, and then its expiry.
    pub fn urgency(self, now_s: u64) -> (RenewalStatus, u64) {
        (self.renewal(now_s), self.expiry_s)
    }
}

/// Returns text such as "5 hours left", or "expired".
pub fn describe_time_left(seconds: u64) -> String {
    if seconds == 0 {
        return "expired".to_string();
    }
    for (unit_s, unit) in [(DAY_S, "days"), (HOUR_S, "hours"), (60, "minutes")] {
        if seconds >= 2 * unit_s {
            return format!("{} {unit} left", seconds / unit_s);
        }
    }
    "less than 2 minutes left".to_string()
}
