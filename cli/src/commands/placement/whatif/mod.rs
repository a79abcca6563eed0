//! `flotilla placement whatif` and `flotilla placement plan`. Both print the same kind of prediction.

mod text;

use std::path::Path;

use flotilla_client::{Client, PlannedLayout, json};
use flotilla_proto::v1;

use crate::args::LinkCapacity;
use crate::failure::{Failure, Outcome};
use crate::output::Output;

/// Plans a cluster from the text of a topology file, `--lose` and `--compare`, or returns a message for the user.
///
/// The binary supplies this function, because it shares its code with the server.
pub type Planner = fn(topology: &str, losses: &[String], compare: bool) -> Result<Vec<PlannedLayout>, String>;

pub(super) async fn run(
    client: &Client,
    losses: Vec<String>,
    capacities: Vec<LinkCapacity>,
    output: &mut Output<'_>,
) -> Result<Outcome, Failure> {
    let mut request = v1::WhatIfRequest { losses, ..Default::default() };
    for LinkCapacity { between, size } in capacities {
        let bytes_per_second = size.as_u64() as f64;
        match between {
            Some((first, second)) => request.link_capacities.push(v1::LinkCapacity { first, second, bytes_per_second }),
            None => request.link_capacity_bytes_per_second = Some(bytes_per_second),
        }
    }
    let prediction = client.what_if(request).await?;
    output.result(&json::prediction(&prediction), || text::prediction(&prediction))?;
    Ok(Outcome::Done)
}

pub(crate) fn plan(
    planner: Planner,
    file: &Path,
    losses: &[String],
    compare: bool,
    output: &mut Output<'_>,
) -> Result<Outcome, Failure> {
    let read =
        if file == Path::new("-") { std::io::read_to_string(std::io::stdin()) } else { std::fs::read_to_string(file) };
    let topology = read.map_err(Failure::file(format!("read {}", file.display())))?;
    let layouts = planner(&topology, losses, compare);
    let layouts = layouts.map_err(|reason| Failure::Usage(format!("cannot plan {}: {reason}", file.display())))?;
    for (position, layout) in layouts.iter().enumerate() {
        let separator = if position == 0 { "" } else { "\n\n" };
        output.result(&json::layout(layout), || format!("{separator}{}", text::layout(layout)))?;
    }
    Ok(Outcome::Done)
}
