//! `flotilla demo --regions`: runs three regions of three datacenters each, with the delays of a wide-area network
//! between them, until the user stops it. Commands on standard input fail and restore whole regions.
//!
//! Only the connections between nodes are delayed or cut. A client of a node's SQL address therefore behaves like an
//! application in that node's region.

use std::io::Write;
use std::path::Path;
use std::time::Duration;

use flotilla_proxy::Mesh;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::sync::mpsc;
use tokio_postgres::NoTls;

use super::children::Children;
use super::distribution::Distribution;
use super::{DemoError, STEP_TIMEOUT, Signals, count, data_dir, init_cluster, print};

const REGIONS: [&str; 3] = ["us", "eu", "asia"];
/// Each datacenter has one node. Three are enough to survive a datacenter within a region.
const DATACENTERS_PER_REGION: usize = 3;
const NODES: usize = REGIONS.len() * DATACENTERS_PER_REGION;
/// The round trips in milliseconds, indexed by two regions, as in deploy/topologies/three-regions.toml.
const ROUND_TRIPS: [[u64; 3]; 3] = [[1, 70, 120], [70, 1, 180], [120, 180, 1]];
const DATABASE: &str = "shop";
const SCHEMA: &str = include_str!("shop.sql");
const PROMPT: &str = "demo> ";
const HELP: &str = "\
Commands, where REGION is us, eu or asia:
  stop REGION      kill the region's nodes
  cut REGION       cut the region off from the others
  restore REGION   undo both
  quit             stop the cluster (also Ctrl-D or Ctrl-C)";

#[derive(Debug, PartialEq, Eq)]
enum Command {
    /// Like the next two, holds a position in [`REGIONS`].
    Stop(usize),
    Cut(usize),
    Restore(usize),
    Quit,
}

impl Command {
    fn parse(line: &str) -> Option<Self> {
        let region = |name: &str| REGIONS.iter().position(|region| region.eq_ignore_ascii_case(name));
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["stop", name] => region(name).map(Self::Stop),
            ["cut", name] => region(name).map(Self::Cut),
            ["restore", name] => region(name).map(Self::Restore),
            ["quit" | "exit"] => Some(Self::Quit),
            _ => None,
        }
    }
}

const fn region_of(node: usize) -> usize {
    node / DATACENTERS_PER_REGION
}

fn tier(region: usize) -> String {
    format!("region={}", REGIONS[region])
}

pub(super) async fn run(store: Option<&Path>) -> Result<(), DemoError> {
    // The proxy has two sockets for each connection between nodes. If the limit stays too low, the nodes log it.
    let limit = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
    let mut signals = Signals::install()?;
    let (dir, _temporary) = data_dir(store)?;
    print(format!("Starting {NODES} nodes in {} regions; data and logs are in {}", REGIONS.len(), dir.display())).await;
    let mesh = Mesh::new(NODES, |a, b| Duration::from_millis(ROUND_TRIPS[region_of(a)][region_of(b)]));
    let locality =
        |n| format!("{},dc={}-{}", tier(region_of(n)), REGIONS[region_of(n)], n % DATACENTERS_PER_REGION + 1);
    let mut nodes = Children::start(&dir, (0..NODES).map(locality).collect(), Some(&mesh)).await?;
    let mut outcome = signals.interrupt(set_up(&mut nodes)).await.and_then(|outcome| outcome);
    if outcome.is_ok() {
        // A signal is a normal way to end this step.
        outcome = signals.interrupt(serve(&mut nodes, &mesh)).await.unwrap_or(Ok(()));
    }
    // A graceful stop of all nodes would wait for transfers of leadership that cannot succeed.
    for region in 0..REGIONS.len() {
        nodes.kill(&tier(region)).await?;
    }
    outcome
}

async fn set_up(nodes: &mut Children) -> Result<(), DemoError> {
    let client = init_cluster(nodes, &[]).await?;
    Distribution::when_settled(&client, nodes).await?;
    print(format!("Creating the database {DATABASE}, with all its data in {}", REGIONS[0])).await;
    let address = nodes.sql_addresses()[0].to_owned();
    execute(&address, "flotilla", &format!("CREATE DATABASE {DATABASE} WITH regions = '{}'", REGIONS[0])).await?;
    execute(&address, DATABASE, SCHEMA).await?;
    Distribution::when_settled(&client, nodes).await?;
    print(instructions(nodes)).await;
    Ok(())
}

/// Runs each statement of `script` in a transaction of its own. No statement may contain a semicolon.
async fn execute(address: &str, database: &str, script: &str) -> Result<(), DemoError> {
    let run = async {
        let (client, connection) =
            tokio_postgres::connect(&format!("postgresql://root@{address}/{database}"), NoTls).await?;
        let statements = async move {
            for statement in script.split(';').filter(|statement| !statement.trim().is_empty()) {
                client.batch_execute(statement).await?;
            }
            Ok(())
        };
        // The connection ends when the client is dropped.
        tokio::try_join!(statements, connection).map(drop)
    };
    let done =
        tokio::time::timeout(STEP_TIMEOUT, run).await.map_err(|_| DemoError::Timeout("SQL statements".to_owned()))?;
    done.map_err(|error: tokio_postgres::Error| {
        DemoError::Sql(error.as_db_error().map_or_else(|| error.to_string(), ToString::to_string))
    })
}

fn instructions(nodes: &Children) -> String {
    let (sql, http) = (nodes.sql_addresses(), nodes.http_addresses());
    let mut text = format!("\n  region   to us    to eu    to asia  {:<15}  web console\n", "SQL address");
    let (mut hosts, mut variables) = (Vec::new(), Vec::new());
    for (region, name) in REGIONS.iter().enumerate() {
        let node = region * DATACENTERS_PER_REGION;
        let distances = ROUND_TRIPS[region].map(|round_trip| format!("{round_trip:>3} ms")).join("   ");
        text += &format!("  {name:<8} {distances}   {:<15}  http://{}/\n", sql[node], http[node]);
        hosts.push(nodes.client_addresses()[node].as_str());
        variables.push(format!("{}={}", name.to_uppercase(), sql[node]));
    }
    format!(
        "{text}\nIn another terminal, follow docs/guides/multi-region-tutorial.md, or start with:\n  \
         export FLOTILLA_INSECURE=true FLOTILLA_DATABASE={DATABASE}\n  export FLOTILLA_HOST={}\n  export {}\n  \
         flotilla sql --host $EU --timing\n\n{HELP}",
        hosts.join(","),
        variables.join(" ")
    )
}

/// Executes the user's commands until there are no more.
async fn serve(nodes: &mut Children, mesh: &Mesh) -> Result<(), DemoError> {
    let (mut lines, mut is_cut) = (read_lines(), [false; REGIONS.len()]);
    loop {
        let _ =
            tokio::task::spawn_blocking(|| write!(std::io::stdout(), "{PROMPT}").and(std::io::stdout().flush())).await;
        let Some(line) = lines.recv().await else { return Ok(()) };
        nodes.check_all()?;
        let response = match Command::parse(&line) {
            Some(Command::Stop(region)) => {
                let killed = nodes.kill(&tier(region)).await?;
                format!("Killed {} in {} with SIGKILL.", count(killed, "node"), REGIONS[region])
            }
            Some(Command::Cut(region)) => {
                is_cut[region] = true;
                partition(mesh, is_cut);
                format!("Cut {} off from the other regions. Its nodes keep running.", REGIONS[region])
            }
            Some(Command::Restore(region)) => {
                is_cut[region] = false;
                partition(mesh, is_cut);
                nodes.restart(&tier(region)).await?;
                format!("Restored {}. Its nodes catch up in the background.", REGIONS[region])
            }
            Some(Command::Quit) => return Ok(()),
            None if line.trim().is_empty() => continue,
            None => HELP.to_owned(),
        };
        print(response).await;
    }
}

/// Cuts the links that leave a region which is cut off, and heals all others.
fn partition(mesh: &Mesh, is_cut: [bool; REGIONS.len()]) {
    for (a, b) in (0..NODES).flat_map(|a| (0..a).map(move |b| (a, b))) {
        let (from, to) = (region_of(a), region_of(b));
        mesh.cut_between(a, b, from != to && (is_cut[from] || is_cut[to]));
    }
}

/// Returns the lines of standard input. A read cannot be cancelled, so it gets a thread that ends with the process.
fn read_lines() -> mpsc::Receiver<String> {
    let (sender, lines) = mpsc::channel(1);
    std::thread::spawn(move || {
        let _ = std::io::stdin().lines().map_while(Result::ok).try_for_each(|line| sender.blocking_send(line));
    });
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_name_a_known_region() {
        assert_eq!(Command::parse(" stop  EU "), Some(Command::Stop(1)));
        assert_eq!(Command::parse("restore asia"), Some(Command::Restore(2)));
        for invalid in ["cut", "cut mars", "cut us eu", "us"] {
            assert_eq!(Command::parse(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn example_topology_has_the_same_round_trips() {
        let topology = include_str!("../../../deploy/topologies/three-regions.toml");
        for (a, b) in (0..REGIONS.len()).flat_map(|b| (0..=b).map(move |a| (a, b))) {
            let link = format!(r#"["{}", "{}"], round_trip_ms = {}"#, REGIONS[a], REGIONS[b], ROUND_TRIPS[b][a]);
            assert!(topology.contains(&link) && ROUND_TRIPS[a][b] == ROUND_TRIPS[b][a], "{link}");
        }
    }
}
