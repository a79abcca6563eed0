//! Login and logout. A session is a token from `Auth.Login` in a cookie, so no node stores anything about it.

use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{Extensions, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use flotilla_proto::v1::{self, auth_server::Auth as _};

use super::Console;
use super::api::{ApiError, Parameters, rpc_request};
use crate::auth::TOKEN_COOKIE;

pub(super) fn routes() -> Router<Arc<Console>> {
    Router::new().route("/api/login", post(log_in)).route("/api/logout", post(|| async { set_cookie("", 0) }))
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
    Ok(set_cookie(&login.token, login.lifetime_ms / 1000))
}

fn set_cookie(token: &str, seconds: u64) -> Response {
    let cookie = format!("{TOKEN_COOKIE}={token}; Max-Age={seconds}; Path=/; Secure; HttpOnly; SameSite=Strict");
    (StatusCode::NO_CONTENT, [(header::SET_COOKIE, cookie)]).into_response()
}
