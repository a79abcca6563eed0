//! The arguments of `flotilla placement` and `flotilla policy`.

use std::path::PathBuf;

use bytesize::ByteSize;
use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use flotilla_proto::v1::ReplicaMinimum;
use flotilla_types::GcTtl;

use super::{Common, Encoding, SpanArgs};

/// The arguments of `flotilla placement`.
#[derive(Debug, Clone, Args)]
pub struct Placement {
    #[command(flatten)]
    pub common: Common,
    #[command(subcommand)]
    pub command: PlacementCommand,
}

/// The subcommands of `flotilla placement`.
#[derive(Debug, Clone, Subcommand)]
pub enum PlacementCommand {
    /// Show leaders, replicas and load per datacenter and node, the running operators, and what is blocked.
    Status {
        /// First wait until the placement driver has nothing more to do. Exits with status 1 if --timeout passes first.
        #[arg(long)]
        wait: bool,
    },
    /// Predict how a failure would affect quorums, leaders, traffic and latency. Changes nothing.
    ///
    /// Without --lose, describes the present state.
    Whatif {
        #[command(flatten)]
        losses: Losses,
        /// Capacity of each link between two datacenters, in bytes per second and direction (for example 100MiB).
        /// With two datacenters or regions in front, of the link between them (region=us/region=eu:25MiB). May be
        /// repeated. The command warns if failover or repair would exceed a capacity.
        #[arg(long, value_name = "[A/B:]SIZE", value_parser = link_capacity)]
        link_capacity: Vec<LinkCapacity>,
    },
    /// Compare layouts of a cluster that does not exist yet. Needs no running node.
    ///
    /// Without --lose, predicts the normal state and the loss of each datacenter and region.
    Plan {
        /// A TOML file with the sites, round trips, workload and layouts, like deploy/topologies/five-replicas.toml.
        /// `-` reads standard input.
        topology: PathBuf,
        #[command(flatten)]
        losses: Losses,
        /// Also predict the commit latency of hierarchical quorums, Fast Paxos, Mencius and EPaxos on the same voters.
        /// Flotilla does not implement these protocols.
        #[arg(long)]
        compare: bool,
    },
}

/// A value of `--link-capacity`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkCapacity {
    /// The localities at the two ends, or `None` for each link between two datacenters.
    pub between: Option<(String, String)>,
    /// The bytes per second in each direction.
    pub size: ByteSize,
}

fn link_capacity(text: &str) -> Result<LinkCapacity, String> {
    let Some((ends, size)) = text.rsplit_once(':') else {
        return Ok(LinkCapacity { between: None, size: text.parse()? });
    };
    let (first, second) = ends.split_once('/').ok_or("expected two localities and a size, as in dc=a/dc=b:25MiB")?;
    Ok(LinkCapacity { between: Some((first.to_owned(), second.to_owned())), size: size.parse()? })
}

/// The option that selects the failures of a prediction.
#[derive(Debug, Clone, Args)]
pub struct Losses {
    /// What fails: a node (node=3), a locality (dc=east, region=eu, dc=east,rack=r1) or a link (link:dc=east/dc=west).
    /// Repeat the option for failures that happen together.
    #[arg(long, value_name = "LOSS")]
    pub lose: Vec<String>,
}

/// The arguments of `flotilla policy`.
#[derive(Debug, Clone, Args)]
pub struct Policy {
    #[command(flatten)]
    pub common: Common,
    #[command(flatten)]
    pub encoding: Encoding,
    #[command(subcommand)]
    pub command: PolicyCommand,
}

/// The subcommands of `flotilla policy`.
#[derive(Debug, Clone, Subcommand)]
pub enum PolicyCommand {
    /// List the policies, and show which of them the cluster cannot satisfy.
    Ls,
    /// Show the policy that applies to a key.
    Get {
        /// The key.
        #[arg(required_unless_present = "etcd")]
        key: Option<String>,
        /// Show the policy that applies to this etcd keyspace instead.
        #[arg(long, value_name = "KEYSPACE", conflicts_with = "key")]
        etcd: Option<String>,
    },
    /// Create or change the policy of a span, or change the default policy.
    ///
    /// Options that are omitted keep the values that apply to the span now. A repeatable option replaces the whole
    /// list. A locality such as dc=east selects every node that has this tier. A policy that the cluster cannot
    /// satisfy is rejected.
    #[command(group = ArgGroup::new("target").args(["default", "etcd", "from", "to", "prefix"]).required(true)
        .multiple(true))]
    Set {
        /// Change the default policy, which applies to all keys that no other policy covers.
        #[arg(long, conflicts_with_all = ["from", "to", "prefix"])]
        default: bool,
        #[command(flatten)]
        span: SpanArgs,
        /// Select this etcd keyspace, which need not exist yet.
        #[arg(long, value_name = "KEYSPACE", conflicts_with_all = ["default", "from", "to", "prefix"])]
        etcd: Option<String>,
        #[command(flatten)]
        options: Box<PolicyOptions>,
    },
    /// Remove the policy of a span, whose keys then follow the enclosing policy. Exits with status 1 if there is none.
    Rm {
        #[command(flatten)]
        span: SpanArgs,
        /// Select this etcd keyspace.
        #[arg(long, value_name = "KEYSPACE", conflicts_with_all = ["from", "to", "prefix"])]
        etcd: Option<String>,
    },
}

/// The options that describe a policy.
#[derive(Debug, Clone, Args)]
pub struct PolicyOptions {
    /// Number of voting replicas. Choose an odd number.
    #[arg(long, value_name = "N")]
    pub replicas: Option<u8>,
    /// Number of additional non-voting replicas, which serve follower reads.
    #[arg(long, value_name = "N")]
    pub non_voters: Option<u8>,
    /// Place replicas only in this locality. Repeatable.
    #[arg(long, value_name = "LOCALITY")]
    pub allow: Vec<String>,
    /// Place no replica in this locality. Repeatable.
    #[arg(long, value_name = "LOCALITY")]
    pub deny: Vec<String>,
    /// Place at least N voters in this locality, for example region=us:2. Repeatable.
    #[arg(long, value_name = "LOCALITY:N", value_parser = minimum)]
    pub voters_in: Vec<ReplicaMinimum>,
    /// Place at least N non-voting replicas in this locality. Repeatable.
    #[arg(long, value_name = "LOCALITY:N", value_parser = minimum)]
    pub non_voters_in: Vec<ReplicaMinimum>,
    /// Keep a replica in this locality, adding a non-voting one if it has no voter. Repeatable.
    #[arg(long, value_name = "LOCALITY")]
    pub replicas_in: Vec<String>,
    /// Serve consistent reads from a replica in this locality. Every write then waits for that replica. Repeatable.
    #[arg(long, value_name = "LOCALITY")]
    pub read_leases: Vec<String>,
    /// Require that a quorum survives the loss of any one failure domain of this kind.
    #[arg(long, value_name = "DOMAIN")]
    pub survive: Option<Survive>,
    /// How to place leaders that are not pinned.
    #[arg(long, value_name = "MODE", conflicts_with = "pin_leaders")]
    pub leaders: Option<Leaders>,
    /// Keep the leaders in this locality. Repeat to name fallbacks, best first.
    #[arg(long, value_name = "LOCALITY")]
    pub pin_leaders: Vec<String>,
    /// Keep overwritten and deleted versions for this long, for example 10m. Default: the cluster setting gc.ttl.
    #[arg(long, value_name = "DURATION", value_parser = gc_ttl)]
    pub gc_ttl: Option<GcTtl>,
    /// Comma-separated options to clear. Clearing `leaders` spreads them again.
    #[arg(long, value_name = "OPTIONS", value_delimiter = ',')]
    pub clear: Vec<PolicyField>,
}

/// The values of `--survive`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Survive {
    Node,
    Rack,
    Datacenter,
    Region,
}

/// The values of `--leaders`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Leaders {
    /// Evenly over datacenters and nodes.
    Spread,
    /// Close to the nodes that receive most of a range's requests.
    FollowLoad,
}

/// The values of `--clear`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum PolicyField {
    NonVoters,
    Allow,
    Deny,
    VotersIn,
    NonVotersIn,
    ReplicasIn,
    ReadLeases,
    Survive,
    Leaders,
    GcTtl,
}

/// The characters of which keys consist after their common prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Alphabet {
    /// Any bytes, as in binary hashes.
    Bytes,
    /// 0-9 and a-f, as in UUIDs.
    Hex,
    /// 0-9.
    Decimal,
    /// a-z.
    Lowercase,
}

fn gc_ttl(text: &str) -> Result<GcTtl, String> {
    GcTtl::new(humantime::parse_duration(text).map_err(|_| "expected a duration such as 10m or 4h")?)
}

fn minimum(text: &str) -> Result<ReplicaMinimum, &'static str> {
    let parsed = text.rsplit_once(':').and_then(|(locality, count)| Some((locality.to_owned(), count.parse().ok()?)));
    let (locality, count) = parsed.ok_or("expected a locality, a colon and a count, such as dc=east:2")?;
    Ok(ReplicaMinimum { locality, count })
}
