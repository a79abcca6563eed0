//! Applies the [`Authenticator`] to the HTTP port.

use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use flotilla_proto::reason::Reason;

use super::authenticator::Authenticator;
use super::denial::Denial;
use super::rules;

/// The cookie in which the console keeps a token. Because of the prefix, browsers let no other host set it.
pub(crate) const TOKEN_COOKIE: &str = "__Host-flotilla-token";

/// Middleware that passes on only the requests that their rule permits.
pub(crate) async fn check_http(
    State(authenticator): State<Authenticator>,
    mut request: Request,
    next: Next,
) -> Response {
    let path = request.uri().path();
    let rule = rules::rule(if path.starts_with("/assets/") { "/assets/*" } else { path });
    // Only these paths are protected against cross-site request forgery (browser.rs).
    if path.starts_with("/api/")
        && let Some(authorization) = take_cookie(request.headers_mut())
    {
        request.headers_mut().entry(header::AUTHORIZATION).or_insert(authorization);
    }
    let action = match authenticator.check_rule(rule, &mut request).complete(request.extensions_mut()).await {
        Ok(action) => action,
        Err(denial) => return rejection(&denial),
    };
    let response = next.run(request).await;
    if let Some(action) = action {
        let status = response.status();
        action.finish(if status.is_success() { Ok(()) } else { Err(status.as_str()) });
    }
    response
}

/// Removes the cookies, and returns the console's token as the value of an `authorization` header.
fn take_cookie(headers: &mut HeaderMap) -> Option<HeaderValue> {
    let cookies = headers.remove(header::COOKIE)?;
    // Other applications on the same host may have set cookies that are not ASCII.
    let cookies = String::from_utf8_lossy(cookies.as_bytes());
    let token = cookies.split(';').find_map(|cookie| cookie.trim().strip_prefix(TOKEN_COOKIE)?.strip_prefix('='))?;
    format!("Bearer {token}").parse().ok()
}

pub(super) fn rejection(denial: &Denial) -> Response {
    let text = format!("{denial}\n");
    match denial.reason() {
        _ if *denial == Denial::UnknownPath => (StatusCode::NOT_FOUND, text).into_response(),
        Reason::Unauthenticated => {
            (StatusCode::UNAUTHORIZED, [(header::WWW_AUTHENTICATE, "Bearer")], text).into_response()
        }
        Reason::NodeNotServing => (StatusCode::SERVICE_UNAVAILABLE, text).into_response(),
        _ => (StatusCode::FORBIDDEN, text).into_response(),
    }
}
