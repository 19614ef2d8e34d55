//! What the `skerry` program supplies to all servers in its process: a CPU profiler, and bcrypt for the etcd port.
//!
//! An embedded database has no etcd port, and few applications want its profiler. So the library installs no hooks,
//! and compiles none of their dependencies.

use std::sync::OnceLock;
use std::task::Poll;

use axum::Json;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse as _, Response};
use futures_util::future::BoxFuture;
use serde_json::json;
use skerry_etcd::{Error, Result};
use tonic::Code;

/// The path at which schedulers and status ports serve profiles. etcd and TiKV use the same one.
pub const PROFILE_PATH: &str = "/debug/pprof/profile";

const NO_PASSWORDS: Error = Error::new(
    Code::Unimplemented as i32,
    "skerry: an embedded database handles no passwords; serve its data with `skerry playground`",
);

static INSTALLED: OnceLock<Hooks> = OnceLock::new();

/// Runs the next step of comparing a password with a hash. The last step fails unless they match.
pub type PasswordCheck = Box<dyn FnMut() -> Poll<Result<()>> + Send>;

/// The functions that the program supplies.
pub struct Hooks {
    /// Handles a request for [`PROFILE_PATH`].
    pub serve_profile: fn(Uri) -> BoxFuture<'static, Response>,
    /// Returns the bcrypt hash of an etcd user's password. This blocks for tens of milliseconds.
    pub hash_password: fn(&str) -> Result<String>,
    /// Begins to compare a password with a hash. Each step blocks at most as long, whatever the cost of the hash.
    pub begin_password_check: fn(&str, &[u8]) -> Result<PasswordCheck>,
}

impl Hooks {
    /// Makes these the hooks of the process. Call it before any server starts. Only the first call has an effect.
    pub fn install(self) {
        INSTALLED.get_or_init(|| self);
    }
}

pub(crate) async fn serve_profile(uri: Uri) -> Response {
    let Some(hooks) = INSTALLED.get() else {
        let error = "an embedded database has no profiler; use perf, or call `skerry_cli::process::install_hooks`";
        return (StatusCode::NOT_IMPLEMENTED, Json(json!({ "error": error }))).into_response();
    };
    (hooks.serve_profile)(uri).await
}

pub(super) fn hash_password(password: &str) -> Result<String> {
    let hooks = INSTALLED.get().ok_or(NO_PASSWORDS)?;
    (hooks.hash_password)(password)
}

pub(super) fn begin_password_check(password: &str, hash: &[u8]) -> Result<PasswordCheck> {
    let hooks = INSTALLED.get().ok_or(NO_PASSWORDS)?;
    (hooks.begin_password_check)(password, hash)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn without_hooks_no_password_matches_and_no_profile_is_served() {
        assert_eq!(hash_password("secret"), Err(NO_PASSWORDS));
        assert_eq!(begin_password_check("secret", b"any hash").err(), Some(NO_PASSWORDS));

        let response = serve_profile(Uri::from_static(PROFILE_PATH)).await;
        assert_eq!(response.status(), StatusCode::NOT_IMPLEMENTED);
    }
}
