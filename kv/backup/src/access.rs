//! What a store needs to open a repository in an object store. [`crate::jobs`] sends it with every job.
//!
//! **Invariant.** It makes a store use nothing of its own: no folder, no file of credentials, and not its machine's
//! role. Otherwise a caller could send those to an endpoint of its choice. Checked by
//! `a_store_lends_neither_its_files_nor_its_role`.

use bytes::Bytes;
use object_store::aws::AmazonS3ConfigKey;
use object_store::azure::AzureConfigKey;
use object_store::gcp::GoogleConfigKey;
use serde::{Deserialize, Serialize};

use crate::encryption::EncryptionKey;
use crate::error::{Error, Result};
use crate::repository::{Repository, object_store_variables};

/// The rules for one kind of object store.
struct Scheme {
    prefix: &'static str,
    /// The variable that holds the credentials, and the others that may be sent.
    secret_variable: &'static str,
    allowed_variables: &'static [&'static str],
    /// Whether its client reads the variable of this lower-case name.
    is_known_variable: fn(&str) -> bool,
}

const SCHEMES: [Scheme; 3] = [
    Scheme {
        prefix: "s3://",
        secret_variable: "AWS_SECRET_ACCESS_KEY",
        allowed_variables: &[
            "AWS_ACCESS_KEY_ID",
            "AWS_SESSION_TOKEN",
            "AWS_REGION",
            "AWS_DEFAULT_REGION",
            "AWS_ENDPOINT",
            "AWS_ENDPOINT_URL",
            "AWS_ALLOW_HTTP",
            "AWS_VIRTUAL_HOSTED_STYLE_REQUEST",
            "AWS_SERVER_SIDE_ENCRYPTION",
            "AWS_SSE_KMS_KEY_ID",
        ],
        is_known_variable: |name| name.parse::<AmazonS3ConfigKey>().is_ok(),
    },
    Scheme {
        prefix: "gs://",
        secret_variable: "GOOGLE_SERVICE_ACCOUNT_KEY",
        allowed_variables: &[],
        is_known_variable: |name| name.parse::<GoogleConfigKey>().is_ok(),
    },
    Scheme {
        prefix: "az://",
        secret_variable: "AZURE_STORAGE_ACCOUNT_KEY",
        allowed_variables: &["AZURE_STORAGE_ACCOUNT_NAME"],
        is_known_variable: |name| name.parse::<AzureConfigKey>().is_ok(),
    },
];

/// Why stores cannot be given access to a repository.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AccessError {
    #[error("stores take only s3://, gs:// and az://")]
    UnsupportedScheme,

    #[error("stores do not take {0}")]
    ForbiddenVariable(String),

    #[error("stores need {0}")]
    MissingSecret(&'static str),
}

/// It has no `Debug`, so that it cannot be logged.
#[derive(Serialize, Deserialize)]
struct RepositoryAccess {
    location: String,
    variables: Vec<(String, String)>,
    key: Option<Vec<u8>>,
}

impl RepositoryAccess {
    /// Drops the variables that have no effect, and checks the invariant.
    fn validate(mut self) -> Result<RepositoryAccess, AccessError> {
        let scheme = SCHEMES
            .iter()
            .find(|it| self.location.starts_with(it.prefix))
            .ok_or(AccessError::UnsupportedScheme)?;
        self.variables.retain(|(name, _)| (scheme.is_known_variable)(&name.to_ascii_lowercase()));
        let mut names = self.variables.iter().map(|(name, _)| name.as_str());
        if let Some(name) = names.clone().find(|name| {
            *name != scheme.secret_variable && !scheme.allowed_variables.contains(name)
        }) {
            return Err(AccessError::ForbiddenVariable(name.to_string()));
        }
        if names.any(|name| name == scheme.secret_variable) {
            Ok(self)
        } else {
            Err(AccessError::MissingSecret(scheme.secret_variable))
        }
    }
}

/// Returns the access that this process has to `repository`, or why stores cannot have it.
pub(crate) fn encode(repository: &Repository) -> Result<Bytes, AccessError> {
    let access = RepositoryAccess {
        location: repository.location().to_string(),
        variables: object_store_variables().collect(),
        key: repository.key.as_ref().map(|key| key.identity_file.clone()),
    };
    Ok(serde_json::to_vec(&access.validate()?).expect("it has no maps").into())
}

/// Opens the repository that a job names.
pub fn open(access: &[u8]) -> Result<Repository> {
    // A parser's error may quote a secret.
    let malformed = || Error::Refused("the access to the backups is malformed".to_string());
    let access: RepositoryAccess = serde_json::from_slice(access).map_err(|_| malformed())?;
    let RepositoryAccess { location, variables, key } =
        access.validate().map_err(|error| Error::Refused(error.to_string()))?;
    let key = key.map(EncryptionKey::parse).transpose().map_err(|_| malformed())?;
    Ok(Repository::open_with(&location, variables)?.with_key(key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_lends_neither_its_files_nor_its_role() {
        let refusal = |location: &str, names: &[&str]| {
            let variables = names.iter().map(|name| (name.to_string(), "x".to_string())).collect();
            let access = RepositoryAccess { location: location.to_string(), variables, key: None };
            open(&serde_json::to_vec(&access).unwrap()).err().expect("it is refused").to_string()
        };
        let secret = "AWS_SECRET_ACCESS_KEY";
        assert!(refusal("file:///", &[secret]).contains("only s3://"));
        assert!(refusal("s3://bucket", &["AWS_REGION", "AWS_PAGER"]).contains(secret));
        assert!(
            refusal("s3://bucket", &[secret, "aws_web_identity_token_file"]).contains("token_file")
        );
    }
}
