//! The JSON API behind the pages. It changes together with them, and is not a public interface.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::{Extensions, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Router};
use flotilla_client::json as documents;
use flotilla_proto::internal::{ListRangesRequest, ListRangesResponse};
use flotilla_proto::v1::{self, placement_server::Placement as _};
use flotilla_sql_lite::{Engine, KeyNames};
use flotilla_types::{Key, PeerStatus, StoreId, milliseconds};
use futures::future::join;
use serde_json::{Value, json};
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use super::cache::Reader;
use super::health::{Health, NodeCounts};
use super::history::wall_time;
use super::peer::not_serving;
use super::{Console, activity, ranges, tables};
use crate::auth::Principal;
use crate::rpc::{NodeView, messages};

/// Timeout of a login, a logout or a prediction.
const RPC_TIMEOUT: Duration = Duration::from_secs(8);
const CHART_SECONDS_DEFAULT: u64 = 600;

type ConsoleState = State<Arc<Console>>;

pub(super) fn routes() -> Router<Arc<Console>> {
    Router::new()
        .route("/api/cluster", get(cluster))
        .route("/api/charts", get(charts))
        .route("/api/ranges", get(list_ranges))
        .route("/api/placement", get(placement))
        .route("/api/whatif", get(what_if))
        .route("/api/transactions", get(transactions))
        .route("/api/statements", get(statements))
        .route("/api/tables", get(list_tables))
        .route("/api/jobs", get(jobs))
        .route("/api/backups", get(backups))
        .route("/api/events", get(events))
        .route("/api/settings", get(settings))
}

/// Returns what every page shows: the user, the cluster's health, and the nodes as this process sees them.
async fn cluster(State(console): ConsoleState, Extension(principal): Extension<Principal>) -> Json {
    let driver = console.sources.driver(Reader::Request).await;
    let (context, members) = (console.context.as_ref(), console.nodes.members());
    let nodes = NodeCounts { total: members.len(), live: members.iter().filter(|node| node.live).count() };
    let status = driver.current().and_then(|summary| summary.status.as_ref());
    let health = match status.and_then(|status| Some((status.ranges?, &status.nodes))) {
        Some((ranges, reports)) => Health::from_driver(nodes, ranges).with_problems(reports),
        None if members.is_empty() => Health::not_ready(not_serving(context)),
        None => {
            let local = console.sources.local_ranges().await;
            Health::without_driver(nodes, local.current().map_or(&[][..], Vec::as_slice))
        }
    };
    let peers = context.peer_statuses();
    Json(json!({
        "cluster": context.identity().map(|(cluster, _)| cluster.to_string()),
        "process": activity::process_name(context),
        "version": env!("CARGO_PKG_VERSION"),
        "user": principal.authenticated_user(),
        "has_token": principal.actor().generation.is_some(),
        "is_admin": principal.is_admin(),
        "health": health,
        "nodes": members.iter().map(|member| node(member, &peers)).collect::<Value>(),
    }))
}

fn node(member: &NodeView, peers: &[PeerStatus]) -> Value {
    let peer = peers.iter().find(|peer| peer.store == StoreId::from(member.node));
    let mut object = documents::node(&messages::node(member.clone()));
    object["region"] = member.locality.region().to_string().into();
    object["datacenter"] = member.locality.datacenter().to_string().into();
    object["unreachable_ms"] = peer.and_then(|peer| peer.unreachable_for).map(milliseconds).into();
    object
}

async fn charts(State(console): ConsoleState, uri: Uri) -> Result<Json, ApiError> {
    let seconds = Parameters::of(&uri).number("seconds")?.unwrap_or(CHART_SECONDS_DEFAULT);
    Ok(Json(console.history.chart(wall_time().as_secs(), seconds)))
}

/// Returns a page of ranges. If `error` is set, the page has only ranges with a replica on this node.
async fn list_ranges(
    State(console): ConsoleState,
    Extension(principal): Extension<Principal>,
    uri: Uri,
) -> Result<Json, ApiError> {
    let (parameters, is_admin) = (Parameters::of(&uri), principal.is_admin());
    let names = key_names(&console).await;
    let prefix = parameters.text("prefix").map(|text| ranges::parse_key(text, &names)).unwrap_or_default();
    // A series of longer prefixes would reveal a range's bounds.
    let prefix = if is_admin { prefix } else { prefix.without_row_values() };
    let request = ListRangesRequest {
        prefix: prefix.into_bytes(),
        range_id: parameters.number("range")?,
        store_id: parameters.number("node")?,
        problems_only: parameters.text("problems").is_some(),
        offset: parameters.number("offset")?.unwrap_or(0),
        summarized: Vec::new(),
    };
    let (mut page, error) = range_page(&console, request).await;
    if !is_admin {
        page.iter_mut().for_each(ranges::hide_row_values);
    }
    Ok(Json(json!({ "data": page.map(|page| ranges::to_json(&page, &names)), "error": error })))
}

/// Returns a page from the placement driver, or else one of this node's replicas and the reason.
async fn range_page(console: &Console, request: ListRangesRequest) -> (Option<ListRangesResponse>, Option<String>) {
    let query = ranges::query(&request);
    let from_driver = async {
        console.sources.check_driver()?;
        console.nodes.list_ranges(request).await
    };
    match from_driver.await {
        Ok(page) => (Some(page), None),
        Err(error) => {
            let local = console.sources.local_ranges().await;
            (local.current().map(|all| ranges::message(&query.page_of(all))), local.error.or(Some(error)))
        }
    }
}

async fn placement(State(console): ConsoleState, Extension(principal): Extension<Principal>) -> Json {
    let (driver, names) = join(console.sources.driver(Reader::Request), key_names(&console)).await;
    Json(driver.to_json(|summary| {
        let (status, key_text) = (summary.status.as_ref(), |key: &Key| names.key(key));
        let mut object = status.map_or_else(|| json!({}), |status| documents::placement_status(status, &key_text));
        let mut hot_ranges = summary.hot_ranges.clone();
        if !principal.is_admin() {
            hot_ranges.iter_mut().for_each(messages::hide_row_values);
        }
        object["hot_ranges"] = hot_ranges.iter().map(|range| documents::hot_range(range, &key_text)).collect();
        object
    }))
}

async fn what_if(State(console): ConsoleState, uri: Uri, extensions: Extensions) -> Json {
    let losses = Vec::from_iter(Parameters::of(&uri).text("lose").map(str::to_owned));
    let request = rpc_request(extensions, v1::WhatIfRequest { losses, ..Default::default() });
    let predict = async {
        console.sources.check_driver()?;
        console.services.placement.what_if(request).await.map_err(|status| status.message().to_owned())
    };
    Json(match predict.await {
        Ok(prediction) => json!({ "data": documents::prediction(prediction.get_ref()) }),
        Err(error) => json!({ "error": error }),
    })
}

async fn transactions(State(console): ConsoleState) -> Result<Json, ApiError> {
    Ok(Json(activity::transactions(&sql_engine(&console)?).await))
}

async fn statements(State(console): ConsoleState) -> Result<Json, ApiError> {
    Ok(Json(activity::statements(&sql_engine(&console)?).await))
}

fn sql_engine(console: &Console) -> Result<Engine, ApiError> {
    console.context.sql_engine().ok_or_else(|| ApiError(StatusCode::CONFLICT, not_serving(console.context.as_ref())))
}

async fn key_names(console: &Console) -> KeyNames {
    let Some(engine) = console.context.sql_engine() else { return KeyNames::default() };
    engine.key_names().await
}

/// Returns the tables and keyspaces. If `error` is set, their totals cover only ranges with a replica on this node.
async fn list_tables(State(console): ConsoleState, uri: Uri) -> Json {
    let (names, etcd) = join(key_names(&console), console.sources.etcd_keyspaces()).await;
    let etcd = etcd.last().map_or(&[][..], |(names, _)| names);
    let objects = tables::objects(&names, etcd, Parameters::of(&uri).text("name").unwrap_or_default());
    let summarized = objects.iter().map(|object| object.span.clone().into()).collect();
    let (page, error) = range_page(&console, ListRangesRequest { summarized, ..ListRangesRequest::default() }).await;
    Json(json!({ "data": page.map(|page| tables::to_json(&objects, &page.summaries)), "error": error }))
}

async fn backups(State(console): ConsoleState) -> Json {
    let (schedules, jobs) =
        join(console.sources.schedules(Reader::Request), console.sources.jobs(Reader::Request)).await;
    let (standby, schedules) = (schedules.to_json(|it| it.1.clone()), schedules.to_json(|it| it.0.clone()));
    Json(json!({ "schedules": schedules, "standby": standby, "jobs": jobs.to_json(Value::clone) }))
}

async fn jobs(State(console): ConsoleState) -> Json {
    Json(console.sources.jobs(Reader::Request).await.to_json(Value::clone))
}

async fn events(State(console): ConsoleState) -> Json {
    Json(console.sources.events(Reader::Request).await.to_json(Value::clone))
}

async fn settings(State(console): ConsoleState) -> Json {
    Json(console.sources.settings(Reader::Request).await.to_json(Value::clone))
}

/// Returns a request for a gRPC handler, with the connection and the principal in an HTTP request's `extensions`.
pub(super) fn rpc_request<M>(extensions: Extensions, message: M) -> tonic::Request<M> {
    let mut request = tonic::Request::from_parts(MetadataMap::new(), extensions, message);
    request.set_timeout(RPC_TIMEOUT);
    request
}

/// The fields of a query string or a form. An empty field counts as absent.
pub(super) struct Parameters(BTreeMap<String, String>);

impl Parameters {
    pub(super) fn parse(encoded: &[u8]) -> Self {
        Self(url::form_urlencoded::parse(encoded).into_owned().filter(|(_, value)| !value.is_empty()).collect())
    }

    fn of(uri: &Uri) -> Self {
        Self::parse(uri.query().unwrap_or_default().as_bytes())
    }

    pub(super) fn text(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>, ApiError> {
        let invalid = |_| ApiError(StatusCode::BAD_REQUEST, format!("{name} must be a non-negative integer"));
        self.text(name).map(str::parse).transpose().map_err(invalid)
    }
}

struct Json(Value);

impl IntoResponse for Json {
    fn into_response(self) -> Response {
        ([(header::CONTENT_TYPE, "application/json")], self.0.to_string()).into_response()
    }
}

/// A rejected request. The page shows the message.
pub(super) struct ApiError(StatusCode, String);

impl From<Status> for ApiError {
    fn from(status: Status) -> Self {
        let code = match status.code() {
            Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            Code::InvalidArgument | Code::FailedPrecondition => StatusCode::BAD_REQUEST,
            Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self(code, status.message().to_owned())
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        (self.0, self.1).into_response()
    }
}
