//! Keeps the web pages of other sites from using an operator's browser to reach the HTTP port.
//!
//! | attack | defence |
//! |---|---|
//! | DNS rebinding: the page's own name resolves to this node | TLS; without it, [`AllowedHosts`] |
//! | a forged request to the console's API | a header that only scripts of the same origin can send |
//! | a forged request that starts a profile | browsers must state that their user asked for it |
//!
//! The other paths change nothing, and browsers let no other origin read their responses. The other ports speak
//! protocols that a browser cannot.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{HeaderMap, header};
use axum::middleware::Next;
use axum::response::Response;

use super::audit;
use super::denial::{CrossSite, Denial};
use super::http::rejection;
use crate::listener::ConnectionInfo;

/// The header that requests to the console's API must have. A page of another origin cannot send it without a CORS
/// preflight, which this port never grants. That prevents cross-site request forgery, also with client certificates.
const SAME_ORIGIN_HEADER: &str = "x-flotilla-console";
/// Load balancers send any `Host` header to these paths, whose responses contain no data.
const PROBES: [&str; 2] = ["/healthz", "/readyz"];
/// Takes the place of the path in the audit log, because the path has not been validated.
const AUDIT_PATH: &str = "http";

/// The names under which the HTTP port responds with `--insecure`. Cloning is cheap.
#[derive(Debug, Clone)]
pub struct AllowedHosts(Arc<[String]>);

impl AllowedHosts {
    /// Allows IP addresses, `localhost`, the machine's host name, and `names`. Each of those is a name, `*.DOMAIN` or
    /// `*`, and may be followed by a port, which is ignored.
    #[must_use]
    pub fn new<'a>(names: impl IntoIterator<Item = &'a String>) -> Self {
        let mut hosts: Vec<_> = names.into_iter().map(|name| host_of(name)).collect();
        let machine = host_of(&rustix::system::uname().nodename().to_string_lossy());
        hosts.extend([machine, "localhost".to_owned(), "*.localhost".to_owned()]);
        Self(hosts.into())
    }

    fn contains(&self, host: &str) -> bool {
        let matches = |allowed: &String| match allowed.strip_prefix('*') {
            Some(suffix) => (suffix.is_empty() || suffix.starts_with('.')) && host.ends_with(suffix),
            None => allowed == host,
        };
        // No DNS lookup is involved in reaching an address, so the page came from this node.
        host.parse::<IpAddr>().is_ok() || self.0.iter().any(matches)
    }

    fn check(&self, secure: bool, path: &str, headers: &HeaderMap) -> Result<(), CrossSite> {
        // Browsers always send the header. With TLS, they have compared the name with the node's certificate.
        for value in headers.get_all(header::HOST).iter().filter(|_| !secure && !PROBES.contains(&path)) {
            let host = host_of(&String::from_utf8_lossy(value.as_bytes()));
            if !self.contains(&host) {
                return Err(CrossSite::Host(host));
            }
        }
        if path.starts_with("/api/") && !headers.contains_key(SAME_ORIGIN_HEADER) {
            return Err(CrossSite::MissingHeader(SAME_ORIGIN_HEADER));
        }
        if path.starts_with("/debug/") && may_be_from_a_page(headers) {
            return Err(CrossSite::Debug);
        }
        Ok(())
    }
}

/// Returns the host of `host[:port]` in lower case, without the brackets of an IPv6 address or the final dot of a name.
fn host_of(authority: &str) -> String {
    let host = match authority.strip_prefix('[') {
        Some(rest) => rest.split_once(']').map_or(authority, |(address, _port)| address),
        None => authority.split_once(':').map_or(authority, |(host, _port)| host),
    };
    host.trim_end_matches('.').to_ascii_lowercase()
}

/// Returns whether a browser sent the request, other than for an address that its user entered. `go tool pprof` cannot
/// send a custom header, so this relies on those that a page of another origin cannot change.
fn may_be_from_a_page(headers: &HeaderMap) -> bool {
    match headers.get("sec-fetch-site") {
        Some(site) => site.as_bytes() != b"none",
        // Without TLS, browsers send that header only to loopback addresses.
        None => headers.get(header::USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"Mozilla/")),
    }
}

/// Middleware that rejects and audits the requests that another site may have caused.
pub(crate) async fn check_site(State(hosts): State<AllowedHosts>, request: Request, next: Next) -> Response {
    let Some(connection) = request.extensions().get::<Arc<ConnectionInfo>>().cloned() else {
        return rejection(&Denial::NoCredentials);
    };
    if let Err(cause) = hosts.check(connection.secure, request.uri().path(), request.headers()) {
        let denial = Denial::from(cause);
        audit::denial(&denial, connection.remote, AUDIT_PATH);
        return rejection(&denial);
    }
    next.run(request).await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_accepted(secure: bool, path: &str, headers: &[(&'static str, &str)]) -> bool {
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.append(*name, value.parse().unwrap());
        }
        let names = ["N1.example:26257".to_owned(), "*.db.example".to_owned(), "[::]:1".to_owned()];
        AllowedHosts::new(&names).check(secure, path, &map).is_ok()
    }

    #[test]
    fn insecure_port_accepts_only_addresses_and_known_names() {
        let allowed = "localhost LOCALHOST.:80 a.localhost 10.0.0.7:26280 [::1]:26280 n1.example a.b.db.example:1";
        for host in allowed.split(' ') {
            assert!(is_accepted(false, "/metrics", &[("host", host)]), "{host}");
        }
        let foreign = "evil.example:26280 localhost.evil.example 127.0.0.1.evil.example evildb.example xn1.example [";
        for host in foreign.split(' ') {
            for path in ["/", "/metrics", "/api/cluster", "/debug/pprof/profile"] {
                let headers = [("host", host), (SAME_ORIGIN_HEADER, "1")];
                assert!(!is_accepted(false, path, &headers) && is_accepted(true, path, &headers), "{host}{path}");
            }
            assert!(PROBES.iter().all(|path| is_accepted(false, path, &[("host", host)])), "{host}");
        }
        assert!(AllowedHosts::new(&["*".to_owned()]).contains("evil.example"));
    }

    #[test]
    fn web_pages_cannot_start_a_profile() {
        let browser = ("user-agent", "Mozilla/5.0");
        for secure in [false, true] {
            let accepts = |headers: &[(&'static str, &str)]| is_accepted(secure, "/debug/pprof/profile", headers);
            assert!(accepts(&[("user-agent", "Go-http-client/1.1")]));
            assert!(accepts(&[browser, ("sec-fetch-site", "none")]));
            assert!(!accepts(&[browser]));
            assert!(!accepts(&[browser, ("sec-fetch-site", "cross-site")]));
            assert!(!accepts(&[browser, ("sec-fetch-site", "same-site")]));
        }
    }
}
