//! Prompts for confirmation before a command erases data that may have no other copy.

use std::io::{BufRead, IsTerminal, Write, stderr, stdin};

use crate::error::{Error, Result};

/// Fails unless the user confirms. Without a terminal there is no prompt, so that scripts keep working.
pub(super) fn confirm(question: &str) -> Result<()> {
    if !stdin().is_terminal() || !stderr().is_terminal() {
        return Ok(());
    }

    write!(stderr(), "{question} Only a backup can undo this. [y/N] ")?;
    read_consent(stdin().lock())
}

fn read_consent(mut input: impl BufRead) -> Result<()> {
    let mut line = String::new();
    input.read_line(&mut line)?;
    match line.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Error("nothing was deleted".to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_yes_confirms() {
        let confirmed =
            ["y\n", "Yes\n", "no\n", "\n", ""].map(|line| read_consent(line.as_bytes()).is_ok());
        assert_eq!(confirmed, [true, true, false, false, false]);
    }
}
