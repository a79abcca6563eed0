//! Login and logout. A session is a token from `Auth.Login` in a cookie, so a login needs no quorum. A
//! logout is `Auth.Logout`, which does.

use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{Extensions, HeaderName, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use flotilla_proto::v1::{self, auth_server::Auth as _};

use super::Console;
use super::api::{ApiError, Parameters, rpc_request};
use crate::auth::TOKEN_COOKIE;

pub(super) fn routes() -> Router<Arc<Console>> {
    Router::new().route("/api/login", post(log_in)).route("/api/logout", post(log_out))
}

async fn log_in(
    State(console): State<Arc<Console>>,
    extensions: Extensions,
    body: Bytes,
) -> Result<Response, ApiError> {
    let form = Parameters::parse(&body);
    let [user, password] = ["user", "password"].map(|name| form.text(name).unwrap_or_default().to_owned());
    let request = rpc_request(extensions, v1::LoginRequest { user, password });
    let login = console.services.auth.login(request).await?.into_inner();
    Ok((StatusCode::NO_CONTENT, cookie(&login.token, login.lifetime_ms / 1000)).into_response())
}

/// Revokes the token. The browser forgets it even if that fails, and the page then says that a copy would still work.
async fn log_out(State(console): State<Arc<Console>>, extensions: Extensions) -> Response {
    let revoked = console.services.auth.logout(rpc_request(extensions, v1::LogoutRequest {})).await;
    (cookie("", 0), revoked.map(|_| StatusCode::NO_CONTENT).map_err(ApiError::from)).into_response()
}

fn cookie(token: &str, seconds: u64) -> [(HeaderName, String); 1] {
    let cookie = format!("{TOKEN_COOKIE}={token}; Max-Age={seconds}; Path=/; Secure; HttpOnly; SameSite=Strict");
    [(header::SET_COOKIE, cookie)]
}
