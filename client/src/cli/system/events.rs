//! `flotilla events`: lists the event log.

use flotilla_proto::v1;
use flotilla_types::milliseconds;
use serde_json::{Value, json};

use super::{list, time};
use crate::Client;
use crate::cli::args::Events;
use crate::cli::failure::{Failure, Outcome};
use crate::cli::output::Output;

pub(crate) async fn run(client: &Client, args: Events, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    let request = v1::EventsRequest {
        events_max: args.limit,
        kind: args.kind,
        range_id: args.range,
        node_id: args.node,
        job_id: args.job,
        since_ms: args.since.map(milliseconds),
    };
    let events: Vec<_> = client.events(request).await?.iter().map(event_object).collect();
    let mut columns = vec!["time", "kind", "node", "range", "user", "message"];
    columns.retain(|column| *column != "user" || events.iter().any(|event| !event["user"].is_null()));
    list(output, &columns, &events)?;
    Ok(Outcome::Done)
}

/// Converts an event to JSON.
pub fn event_object(event: &v1::Event) -> Value {
    json!({
        "time": time(event.time),
        "kind": event.kind,
        "node": event.node_id,
        "range": event.range_id,
        "store": event.store_id,
        "job": event.job_id,
        "user": event.user,
        "message": event.message,
    })
}
