//! The static files of the web UI, compiled into the binary. The gateway serves them, so that the UI also loads from a
//! scheduler that cannot reach a leader, and can report that.

use axum::Router;
use axum::http::header;
use axum::routing::get;

/// Allows only the page's own files: no inline script or style, no markup from strings, no framing.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

/// Pairs the path of each file with its text.
macro_rules! files {
    ($($name:literal),* $(,)?) => {
        &[
            ("/", include_str!("../../../page/index.html")),
            ("/data", include_str!("../../../page/data.html")),
            $((concat!("/page/", $name), include_str!(concat!("../../../page/", $name)))),*
        ]
    };
}

const FILES: &[(&str, &str)] = files![
    "icon.svg",
    "theme.css",
    "page.css",
    "main.js",
    "dom.js",
    "format.js",
    "parts.js",
    "playground.js",
    "chart.js",
    "data/api.js",
    "data/bytes.js",
    "data/data.css",
    "data/detail.js",
    "data/editor.js",
    "data/list.js",
    "data/main.js",
    "data/values.js",
    "strip/colours.js",
    "strip/paint.js",
    "strip/regions.js",
    "strip/strip.js",
    "strip/view.js",
    "sections/activity.js",
    "sections/backups.js",
    "sections/balancers.js",
    "sections/collection.js",
    "sections/events.js",
    "sections/findings.js",
    "sections/keys.js",
    "sections/links.js",
    "sections/machines.js",
    "sections/members.js",
    "sections/operators.js",
    "sections/region.js",
    "sections/stores.js",
    "sections/quotas.js",
];

/// Returns a route for each file.
pub(crate) fn router() -> Router {
    let mut router = Router::new();
    for &(path, text) in FILES {
        let headers = [
            (header::CONTENT_TYPE, content_type(path)),
            (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            // After an upgrade, old modules must not be mixed with new ones.
            (header::CACHE_CONTROL, "no-cache"),
        ];
        router = router.route(path, get(async move || (headers, text)));
    }
    router
}

fn content_type(path: &str) -> &'static str {
    match path.rsplit('.').next() {
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/html; charset=utf-8",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_web_ui_is_small_and_loads_no_external_resource() {
        let bytes: usize = FILES.iter().map(|(_, text)| text.len()).sum();
        assert!(bytes < 200_000, "the page has {bytes} bytes");
        for (path, text) in FILES {
            let text = text.replace("http://www.w3.org/2000/svg", "");
            assert!(!text.contains("://"), "{path} has a URL");
        }
    }
}
