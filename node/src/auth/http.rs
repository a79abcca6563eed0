//! Applies the [`Authenticator`] to the HTTP port.

use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use flotilla_proto::reason::Reason;

use super::authenticator::{Accepted, Authenticator};
use super::denial::Denial;

/// Middleware that passes on only the requests that their rule permits.
pub(crate) async fn check_http(State(authenticator): State<Authenticator>, request: Request, next: Next) -> Response {
    let Accepted { request, action } = match authenticator.check(request).await {
        Ok(accepted) => accepted,
        Err(denial) => return rejection(&denial),
    };
    let response = next.run(request).await;
    if let Some(action) = action {
        let status = response.status();
        action.finish(if status.is_success() { Ok(()) } else { Err(status.as_str()) });
    }
    response
}

fn rejection(denial: &Denial) -> Response {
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
