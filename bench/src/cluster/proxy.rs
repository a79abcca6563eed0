//! `flotilla-bench proxy`: delays and cuts the links between nodes that another program runs, such as a test script.

use std::io::Write;
use std::time::Duration;

use flotilla_proxy::{Mesh, Proxies};

use crate::args::Proxy as Args;
use crate::error::BenchError;
use crate::output;

/// Prints the address of each node's proxy, and executes the commands on standard input until it ends.
pub(crate) async fn run(args: &Args) -> Result<(), BenchError> {
    let nodes = args.node.len();
    let round_trips: Result<Vec<_>, _> = args.round_trip.iter().map(|text| parse_round_trip(text, nodes)).collect();
    let round_trips = round_trips.map_err(BenchError::Usage)?;
    let mesh = Mesh::new(nodes, |a, b| {
        let stated = round_trips.iter().rfind(|(pairs, _)| pairs.contains(&(a, b)) || pairs.contains(&(b, a)));
        stated.map_or(Duration::ZERO, |(_, round_trip)| *round_trip)
    });
    let mut proxies = Proxies::default();
    let advertised = proxies.start_mesh(&mesh, &args.node).await?;
    let serve = move || -> Result<(), BenchError> {
        let reply = |text: &str| {
            let mut out = output::tables(None);
            writeln!(out, "{text}").and_then(|()| out.flush())
        };
        reply(&advertised.join(" "))?;
        for line in std::io::stdin().lines() {
            let (pairs, cut) = parse_command(&line?, nodes).map_err(BenchError::Usage)?;
            for (a, b) in pairs {
                mesh.cut_between(a, b, cut);
            }
            reply("ok")?;
        }
        Ok(())
    };
    tokio::task::spawn_blocking(serve).await.map_err(|error| BenchError::Task(error.to_string()))?
}

/// Pairs of nodes, which are numbered from 0.
type Pairs = Vec<(usize, usize)>;

/// Parses `1,2/3`, which stands for the links from nodes 1 and 2 to node 3.
fn parse_links(text: &str, nodes: usize) -> Result<Pairs, String> {
    let node = |number: &str| number.parse::<usize>().ok()?.checked_sub(1).filter(|node| *node < nodes);
    let side = |list: &str| list.split(',').map(node).collect::<Option<Vec<_>>>();
    let sides = text.split_once('/').and_then(|(a, b)| side(a).zip(side(b)));
    let invalid = || format!("'{text}' is not a set of links: expected node numbers from 1 to {nodes}, as in 1,2/3");
    let (from, to) = sides.ok_or_else(invalid)?;
    Ok(from.iter().flat_map(|&a| to.iter().map(move |&b| (a, b))).collect())
}

fn parse_round_trip(text: &str, nodes: usize) -> Result<(Pairs, Duration), String> {
    let parts = text.split_once('=').and_then(|(links, time)| Some((links, humantime::parse_duration(time).ok()?)));
    let (links, time) =
        parts.ok_or_else(|| format!("'{text}' is not a round trip: expected, for example, 1/2=70ms"))?;
    Ok((parse_links(links, nodes)?, time))
}

/// Returns the links that a command names, and whether it cuts them.
fn parse_command(line: &str, nodes: usize) -> Result<(Pairs, bool), String> {
    match line.split_once(' ') {
        Some((verb @ ("cut" | "heal"), links)) => Ok((parse_links(links, nodes)?, verb == "cut")),
        _ => Err(format!("'{line}' is not a command: expected `cut LINKS` or `heal LINKS`")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_join_each_node_of_one_side_to_each_of_the_other() {
        assert_eq!(parse_command("cut 1,2/3", 3), Ok((vec![(0, 2), (1, 2)], true)));
        assert_eq!(parse_command("heal 3/1", 3), Ok((vec![(2, 0)], false)));
        assert_eq!(parse_round_trip("1/2=500us", 2), Ok((vec![(0, 1)], Duration::from_micros(500))));
        for invalid in ["cut 1", "cut 0/1", "cut 1/4", "cut 1/", "drop 1/2"] {
            assert!(parse_command(invalid, 3).is_err(), "{invalid}");
        }
    }
}
