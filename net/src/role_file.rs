//! Reads the roles from the configuration file of a running process, for `credentials`.

use std::path::PathBuf;

use crate::config::SecurityConfig;
use crate::{Error, Result, RoleFileError};

/// Takes the name and the text of a configuration file. Returns its section `[security]`, or the file's problems.
pub type ParseSection =
    fn(&str, &str) -> Result<SecurityConfig, Box<dyn std::error::Error + Send + Sync>>;

/// A configuration file that is polled for changed roles.
pub(crate) struct RoleFile {
    path: PathBuf,
    parse: ParseSection,
    /// The text at the previous poll.
    text: Option<String>,
    /// The result of parsing `text`, once two polls have seen it.
    parsed: Option<Result<SecurityConfig, RoleFileError>>,
}

impl RoleFile {
    pub(crate) fn new(path: PathBuf, parse: ParseSection) -> RoleFile {
        RoleFile { path, parse, text: None, parsed: None }
    }

    /// Returns `current` with the roles of the file. A new text counts only when the next poll sees it too, because a
    /// half-written file can be valid, and would then grant the default roles.
    pub(crate) fn poll(&mut self, current: &SecurityConfig) -> Result<SecurityConfig> {
        let name = self.path.display().to_string();
        let text = std::fs::read_to_string(&self.path)
            .map_err(|source| Error::Read { path: self.path.clone(), source })?;
        if self.text.as_ref() != Some(&text) {
            self.text = Some(text);
            self.parsed = None;
            return Ok(current.clone());
        }

        let parsed = self.parsed.get_or_insert_with(|| {
            let section =
                (self.parse)(&name, &text).map_err(|error| RoleFileError::Parse(error.into()))?;
            let config = current.with_roles_from(section);
            // A failed write, as on a full disk, leaves an empty file.
            if text.trim().is_empty() && config != *current {
                return Err(RoleFileError::Empty { path: self.path.clone() });
            }

            let problems = config.problems();
            if problems.is_empty() {
                Ok(config)
            } else {
                Err(RoleFileError::Invalid { path: self.path.clone(), problems })
            }
        });
        // The ids of keyspaces may have changed since the text was parsed.
        parsed.clone().map(|config| current.with_roles_from(config)).map_err(Error::RoleFile)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_emptied_file_does_not_grant_the_default_roles() {
        let empty = tempfile::NamedTempFile::new().unwrap();
        let mut file = RoleFile::new(empty.path().into(), |_, _| Ok(SecurityConfig::default()));
        let current =
            SecurityConfig { admin_names: vec!["alice".into()], ..SecurityConfig::default() };

        assert_eq!(file.poll(&current).unwrap(), current);
        assert!(file.poll(&current).is_err());
    }
}
