//! `flotilla events`: lists the event log.

use flotilla_client::{Client, json};
use flotilla_proto::v1;
use flotilla_types::milliseconds;

use super::list;
use crate::args::Events;
use crate::failure::{Failure, Outcome};
use crate::output::Output;

pub(crate) async fn run(client: &Client, args: Events, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    let request = v1::EventsRequest {
        events_max: args.limit,
        kind: args.kind,
        range_id: args.range,
        node_id: args.node,
        job_id: args.job,
        since_ms: args.since.map(milliseconds),
    };
    let events: Vec<_> = client.events(request).await?.iter().map(json::event).collect();
    let mut columns = vec!["time", "kind", "node", "range", "user", "message"];
    columns.retain(|column| *column != "user" || events.iter().any(|event| !event["user"].is_null()));
    list(output, &columns, &events)?;
    Ok(Outcome::Done)
}
