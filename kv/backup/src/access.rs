//! The location, credentials and encryption key with which a store opens a repository in an object store.
//! [`crate::jobs`] sends them with every job.
//!
//! **Invariant.** A job cannot make a store use its own directories, its credential files or its machine's cloud role.
//! Otherwise a caller could send those to an endpoint of its choice. Checked by
//! `a_backup_job_cannot_use_the_files_or_the_cloud_role_of_its_store`.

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
    /// The variable that holds the credentials. It is required, so that the client cannot fall back on the store's own.
    secret_variable: &'static str,
    /// The other variables that a job may set.
    allowed_variables: &'static [&'static str],
    /// Whether the object store's client reads the variable with this lower-case name.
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
    #[error("stores support only s3://, gs:// and az://")]
    UnsupportedScheme,

    #[error("stores do not accept the variable {0}")]
    ForbiddenVariable(String),

    #[error("stores need {0}")]
    MissingSecret(&'static str),
}

/// Everything that is needed to open a repository. It contains secrets, so it has no `Debug` and cannot be logged.
#[derive(Serialize, Deserialize)]
struct RepositoryAccess {
    location: String,
    variables: Vec<(String, String)>,
    /// The content of the key file, if the backups are encrypted.
    key: Option<Vec<u8>>,
}

impl RepositoryAccess {
    /// Drops the variables that have no effect, and rejects anything that could make a store use its own resources.
    fn validate(mut self) -> Result<RepositoryAccess, AccessError> {
        let scheme = SCHEMES
            .iter()
            .find(|scheme| self.location.starts_with(scheme.prefix))
            .ok_or(AccessError::UnsupportedScheme)?;

        self.variables.retain(|(name, _)| (scheme.is_known_variable)(&name.to_ascii_lowercase()));
        for (name, _) in &self.variables {
            if name != scheme.secret_variable && !scheme.allowed_variables.contains(&name.as_str())
            {
                return Err(AccessError::ForbiddenVariable(name.clone()));
            }
        }

        if !self.variables.iter().any(|(name, _)| name == scheme.secret_variable) {
            return Err(AccessError::MissingSecret(scheme.secret_variable));
        }
        Ok(self)
    }
}

/// Encodes this process's access to `repository` for a job. Fails if stores would reject it.
pub(crate) fn encode(repository: &Repository) -> Result<Bytes, AccessError> {
    let access = RepositoryAccess {
        location: repository.location().to_string(),
        variables: object_store_variables().collect(),
        key: repository.key.as_ref().map(|key| key.identity_file.clone()),
    };
    Ok(serde_json::to_vec(&access.validate()?).expect("strings and lists always serialize").into())
}

/// Opens a repository with the encoded access that came with a job.
pub fn open(access: &[u8]) -> Result<Repository> {
    // The parsers' errors are discarded, because they may quote a secret.
    let malformed = || Error::Refused("the job's repository credentials are malformed".to_string());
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
    fn a_backup_job_cannot_use_the_files_or_the_cloud_role_of_its_store() {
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
