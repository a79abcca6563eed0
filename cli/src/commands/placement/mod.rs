//! The commands that concern placement: `flotilla placement`, `flotilla policy`, and parts of `flotilla range`.

pub(super) mod policy;
pub(super) mod ranges;
mod split_keys;
mod status;
pub(super) mod whatif;

use flotilla_client::Client;

use crate::args::PlacementCommand;
use crate::failure::{Failure, Outcome};
use crate::output::Output;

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

fn or_dash(text: &str) -> String {
    if text.is_empty() { "-" } else { text }.to_owned()
}
