//! The console's static files, which are compiled into the binary, and the headers that restrict what they may do.

use axum::Router;
use axum::http::{HeaderValue, header};
use axum::response::Response;
use axum::routing::get;

/// Permits only the files and the API of this origin. With Trusted Types and no policy, the browser also rejects every
/// assignment of a string as HTML, so a key or a name cannot become markup.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

macro_rules! assets {
    ($($media_type:literal: $($name:literal),+;)*) => {
        /// The path, the media type and the content of each file.
        const ASSETS: &[(&str, &str, &str)] = &[
            ("/", "text/html; charset=utf-8", include_str!("assets/index.html")),
            $($((concat!("/assets/", $name), $media_type, include_str!(concat!("assets/", $name))),)+)*
        ];
    };
}

assets! {
    "image/svg+xml": "icon.svg";
    "text/css; charset=utf-8": "console.css";
    "text/javascript; charset=utf-8":
        "api.js", "chart.js", "components.js", "dom.js", "format.js", "main.js", "topology.js",
        "pages/backups.js", "pages/charts.js", "pages/events.js", "pages/hot.js", "pages/jobs.js", "pages/login.js",
        "pages/overview.js", "pages/placement.js", "pages/ranges.js", "pages/settings.js", "pages/statements.js",
        "pages/tables.js", "pages/transactions.js", "pages/whatif.js";
}

pub(super) fn routes() -> Router {
    ASSETS.iter().fold(Router::new(), |routes, &(path, media_type, content)| {
        routes.route(path, get(move || async move { ([(header::CONTENT_TYPE, media_type)], content) }))
    })
}

/// Adds the headers that all pages and API responses have. Nothing may be cached: data must not outlast a logout, and
/// scripts must not outlast an upgrade.
pub(super) async fn add_security_headers(mut response: Response) -> Response {
    let headers = [
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    response.headers_mut().extend(headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
    response
}

#[cfg(test)]
mod tests {
    use url::Url;

    use super::*;

    #[test]
    fn every_imported_module_is_served() {
        let mut imports = 0;
        for (path, _, content) in ASSETS {
            let base = Url::parse(&format!("http://node{path}")).unwrap();
            for name in content.lines().filter_map(|line| line.split_once(" from \"")?.1.strip_suffix("\";")) {
                let imported = base.join(name).unwrap();
                assert!(ASSETS.iter().any(|(served, ..)| *served == imported.path()), "{path} imports {name}");
                imports += 1;
            }
        }
        assert!(imports > 0);
    }
}
