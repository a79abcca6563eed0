//! The commands that concern placement: `flotilla placement`, `flotilla policy`, and parts of `flotilla range`.

pub(super) mod policy;
pub(super) mod ranges;
mod split_keys;
pub(super) mod status;
pub(super) mod whatif;

use flotilla_proto::v1;
use flotilla_types::{Key, KeySpan};

use super::args::PlacementCommand;
use super::failure::{Failure, Outcome};
use super::output::Output;
use crate::Client;

pub(crate) async fn run(
    client: &Client,
    command: PlacementCommand,
    output: &mut Output<'_>,
) -> Result<Outcome, Failure> {
    match command {
        PlacementCommand::Status { wait } => status::run(client, wait, output).await,
        PlacementCommand::Whatif { losses, link_capacity } => {
            whatif::run(client, losses.lose, link_capacity, output).await
        }
        PlacementCommand::Plan { .. } => Err(Failure::Usage("only the flotilla binary can run the planner".to_owned())),
    }
}

pub(super) fn key_span(span: &v1::KeySpan) -> KeySpan {
    KeySpan { start: Key::new(span.start.clone()), end: span.end.clone().map_or(Key::MAX, Key::new) }
}

/// Formats the span of a policy. The default policy has none.
fn policy_span(span: Option<&v1::KeySpan>) -> String {
    span.map_or_else(|| "default".to_owned(), |span| key_span(span).to_string())
}

/// Rounds a rate for output.
fn whole(rate: f64) -> u64 {
    rate.round() as u64
}

fn or_dash(text: &str) -> String {
    if text.is_empty() { "-" } else { text }.to_owned()
}
