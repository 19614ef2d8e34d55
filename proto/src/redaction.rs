//! Redacts user keys and values in logs, errors and status pages. Every crate prints them only through [`Redacted`].
//!
//! The setting is process-wide, because a text is often formatted long before it is logged. A process that logs sets it
//! first (`kv/server/src/logging.rs`). Other processes, such as applications that use the library, redact nothing.

use std::fmt;
use std::sync::atomic::{AtomicU8, Ordering};

static CURRENT: AtomicU8 = AtomicU8::new(Redaction::Shown as u8);

/// How [`Redacted`] displays its bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Redaction {
    /// As ASCII with escapes, so that nothing in a key can move the cursor or break a line.
    Shown,
    /// As escaped ASCII between `‹` and `›`. These cannot occur inside, so a tool can remove the bytes later.
    Marked,
    /// As a question mark.
    Hidden,
}

impl Redaction {
    /// Makes this the setting of the process.
    pub fn apply(self) {
        CURRENT.store(self as u8, Ordering::SeqCst);
    }

    /// Returns the setting of the process.
    pub fn current() -> Redaction {
        let all = [Redaction::Shown, Redaction::Marked, Redaction::Hidden];
        all[usize::from(CURRENT.load(Ordering::Relaxed))]
    }

    fn write(self, bytes: &[u8], output: &mut impl fmt::Write) -> fmt::Result {
        match self {
            Redaction::Shown => write!(output, "{}", bytes.escape_ascii()),
            Redaction::Marked => write!(output, "‹{}›", bytes.escape_ascii()),
            Redaction::Hidden => output.write_str("?"),
        }
    }
}

/// Displays a user's key or value according to [`Redaction::current`].
pub struct Redacted<'a>(pub &'a [u8]);

impl fmt::Display for Redacted<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        Redaction::current().write(self.0, formatter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_cannot_break_a_line_or_end_its_marker() {
        let texts = [Redaction::Shown, Redaction::Marked, Redaction::Hidden].map(|redaction| {
            let mut text = String::new();
            redaction.write("a›\n".as_bytes(), &mut text).unwrap();
            text
        });
        assert_eq!(texts, [r"a\xe2\x80\xba\n", r"‹a\xe2\x80\xba\n›", "?"]);
    }
}
