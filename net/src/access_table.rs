//! The role that each request needs: a gRPC call by the table of [`calls`], and an HTTP path by the table here. A
//! certificate gets nothing that neither lists.
//!
//! A call is found by its path alone, whatever the request's method or content type, because routers do the same.
//! A test compares the HTTP paths with the routes of the scheduler and the status port.

use skerry_proto::method::Method;

use crate::calls::{self, Access};

use Access::{Admin, Any, Client, Metrics, Node, UnlimitedClient};

impl Access {
    /// Returns the name of the role, for error messages.
    pub(crate) fn role(self) -> &'static str {
        match self {
            Any | Client => "client",
            UnlimitedClient => "client of all keys",
            Metrics => "metrics",
            Admin => "admin",
            Node => "node",
        }
    }
}

/// HTTP paths, each with all paths below it, and the role that may read them. Only an admin may use other methods than
/// GET and HEAD.
#[rustfmt::skip]
const HTTP_PATHS: &[(&str, Access, &[&str])] = &[
    // Probes and client libraries request these.
    ("/", Any, &["health", "pd/health", "pd/ping", "pd/format", "pd/api/v2/ready"]),
    ("/pd/api/v1/", Any, &["health", "ping", "version", "status", "cluster", "members", "leader", "min-resolved-ts"]),
    // The static files of the Data view, which clients may open too. Its data comes from the HTTP API for keys.
    ("/", Any, &["data"]),
    ("/page/", Any, &["data", "dom.js", "format.js", "icon.svg", "page.css", "parts.js", "theme.css"]),
    ("/", Metrics, &[
        "", "page", "metrics", "status", "config", "autoscaling", "dashboard", "swagger", "resource-manager",
    ]),
    ("/pd/api/v1/", Metrics, &[
        "admin", "checker", "config", "debug", "gc", "hotspot", "labels", "metric", "operators", "plugin", "region",
        "regions", "replication_mode", "scheduler-config", "schedulers", "service-middleware", "stats", "store",
        "stores", "trend", "tso", "upgrade", "alarms", "verdict", "quotas", "prometheus", "events", "etcd",
    ]),
    // The progress of a restore contains user keys.
    ("/pd/api/v1/", Admin, &["backup"]),
    // Diagnostics contain the log, and profiles cost CPU time and memory.
    ("/", Admin, &["diagnostics", "debug"]),
    ("/pd/api/v2/", Any, &["keyspaces"]),
    ("/pd/api/v2/", Metrics, &["affinity-groups", "ms", "tso"]),
    // pd-ctl doubles the slash.
    ("//pd/api/v2/", Metrics, &["ms"]),
];

/// The two versions of gRPC reflection. Any role may use them, because they show only the public definitions.
pub(crate) const REFLECTION_PATHS: [&str; 2] = [
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
];

/// A query can make this page show keys of users. Any query counts, because there are many ways to spell one.
const ACTIVITY_PATH: &str = "/page/activity";

/// Returns the access that a request needs, or `None` if it is not in the table. `target` is a path with its query.
pub fn required_for_request(method: &str, target: &str) -> Option<Access> {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    if path == ACTIVITY_PATH && !query.is_empty() {
        return Some(Admin);
    }
    if is_kv_api_path(path) {
        return Some(Client);
    }
    if let Some(call) = Method::from_path(path) {
        return Some(calls::access(call));
    }
    if REFLECTION_PATHS.contains(&path) {
        return Some(Any);
    }

    let (_, read_access, _) = HTTP_PATHS.iter().find(|(base, _, names)| {
        path.strip_prefix(base).is_some_and(|rest| names.iter().any(|name| is_below(rest, name)))
    })?;
    Some(if matches!(method, "GET" | "HEAD") { *read_access } else { Admin })
}

/// Whether `path` belongs to the HTTP API for keys, which a client may use with any method.
pub(crate) fn is_kv_api_path(path: &str) -> bool {
    is_below(path, "/kv")
}

/// Whether `path` is `parent` or lies below it. An empty `parent` matches only itself.
fn is_below(path: &str, parent: &str) -> bool {
    let Some(rest) = path.strip_prefix(parent) else { return false };
    rest.is_empty() || (!parent.is_empty() && rest.starts_with('/'))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    /// Returns every string literal that begins with a slash, in the code of a file or a directory.
    fn paths_in(source: &Path) -> Vec<String> {
        if let Ok(entries) = std::fs::read_dir(source) {
            return entries.flat_map(|entry| paths_in(&entry.unwrap().path())).collect();
        }
        let text = std::fs::read_to_string(source).unwrap();
        let code = text.split("\nmod tests {").next().unwrap();
        let literals = code.split("\"/").skip(1).map(|rest| rest.split('"').next().unwrap());
        literals
            .filter(|literal| !literal.contains(' '))
            .map(|literal| format!("/{literal}"))
            .collect()
    }

    #[test]
    fn every_route_of_the_scheduler_and_of_the_status_port_has_a_role() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let sources = ["scheduler/src/api", "kv/server/src/server/status.rs"];
        let mut paths = sources.map(|source| paths_in(&root.join(source))).concat();
        assert!(paths.len() > 100, "the routes were not found: {paths:?}");
        let prefixes = ["", "/pd/api/v1", "/pd/api/v2"];
        paths.retain(|path| {
            let has_role =
                |prefix| required_for_request("GET", &format!("{prefix}{path}")).is_some();
            !prefixes.contains(&path.as_str()) && !prefixes.into_iter().any(has_role)
        });
        assert_eq!(paths, [""; 0]);
    }

    #[test]
    fn a_request_cannot_influence_which_access_rule_applies() {
        assert_eq!(required_for_request("GET", "/pdpb.PD/PutStore"), Some(Node));
        assert_eq!(required_for_request("GET", "/pd/api/v1/members"), Some(Any));
        assert_eq!(required_for_request("GET", "/pd/api/v1/stores"), Some(Metrics));
        assert_eq!(required_for_request("GET", "/pd/api/v1/backup"), Some(Admin));
        assert_eq!(required_for_request("POST", "/pd/api/v1/backup/owner"), Some(Admin));
        assert_eq!(required_for_request("GET", "/page/activity"), Some(Metrics));
        assert_eq!(required_for_request("GET", "/page/activity?k%65ys=show"), Some(Admin));
        assert_eq!(required_for_request("POST", "/pdpb.PD/PutStore?/health"), Some(Node));

        for method in ["POST", "PUT", "PATCH", "DELETE", "OPTIONS", "get"] {
            assert_eq!(required_for_request(method, "/pd/api/v1/members/id/1"), Some(Admin));
        }

        assert_eq!(required_for_request("PUT", "/kv/raw/pd/ping"), Some(Client));
        assert_eq!(required_for_request("PUT", "/kvs"), None);
        assert_eq!(required_for_request("POST", REFLECTION_PATHS[0]), Some(Any));

        let unknown =
            ["/pd/api/v1/healthy", "/pd/api/v1", "//", "/tikvpb.Tikv/RawGet/", "/tikvpb.Tikv/New"];
        assert_eq!(unknown.map(|path| required_for_request("GET", path)), [None; 5]);
    }
}
