//! Measures the driver with 1,000 stores and 1,000,000 ranges: the longest step, and the peak memory.
//!
//! Run it with `cargo run --release -p flotilla-placement --example scale`. The stores' reports are generated on the
//! fly, so the memory is the driver's. Commands are never answered, except that leadership transfers and successor
//! lists succeed.

#![allow(clippy::print_stdout)]

use std::time::{Duration, Instant};

use flotilla_placement::{Action, Command, CommandError, Config, Driver, Event, Member, Membership};
use flotilla_types::{
    Generation, KeySpan, PeerStatus, RangeChanges, RangeDescriptor, RangeId, RangeLoad, RangeReport, ReplicaDescriptor,
    ReplicaId, ReplicaKind, ReportCursor, SplitExpiry, StoreHealth, StoreId, StoreReport, Term, keys, stable_hash,
};

const STORES: u64 = 1000;
const RANGES_PER_STORE: u64 = 1000;
const TICK: Duration = Duration::from_millis(100);

fn datacenter(store: u64) -> u64 {
    store % 3
}

/// Returns the report of the `index`th range that `leader` leads. Its other voters are in the other two datacenters.
fn range(leader: u64, index: u64) -> RangeReport {
    let id = 10 + leader * RANGES_PER_STORE + index;
    let follower = |offset| 3 * (stable_hash(id, offset) % (STORES / 3)) + (datacenter(leader) + offset) % 3;
    let replica =
        |(store, id)| ReplicaDescriptor { replica: ReplicaId(id), store: StoreId(store), kind: ReplicaKind::Voter };
    let descriptor = RangeDescriptor {
        range: RangeId(id),
        span: KeySpan { start: keys::user(&id.to_be_bytes()), end: keys::user(&(id + 1).to_be_bytes()) },
        generation: Generation(1),
        replicas: [leader, follower(1), follower(2)].into_iter().zip(1..).map(replica).collect(),
        next_replica: ReplicaId(4),
        split_expiry: SplitExpiry::NONE,
    };
    RangeReport {
        descriptor,
        term: Term(1),
        size_bytes: Some(128 << 20),
        load: Some(RangeLoad::default()),
        gateways: Vec::new(),
        successors: Vec::new(),
        read_lease_holders: Vec::new(),
        lagging: Vec::new(),
        split: None,
        is_diverged: false,
        is_offline: false,
    }
}

struct Run {
    driver: Driver,
    now: Duration,
    inbox: Vec<Action>,
    /// Since when datacenter 0 has been down.
    outage: Option<Duration>,
}

impl Run {
    fn respond(&self, action: Action) -> Option<Event> {
        Some(match action {
            Action::ReadDescriptors => Event::Descriptors(Some(Vec::new())),
            Action::Poll { store, .. } if self.outage.is_some() && datacenter(store.0) == 0 => Event::PollFailed(store),
            Action::Poll { store, cursor } => {
                let count = if cursor.run == 0 && store.0 < STORES { RANGES_PER_STORE } else { 0 };
                let ranges = (0..count).map(|index| range(store.0, index)).collect();
                let changes =
                    RangeChanges { cursor: ReportCursor { run: 1, sequence: 0 }, ranges, ..RangeChanges::default() };
                let unreachable_for = self.outage.map(|since| self.now - since);
                let down = (0..STORES).filter(|store| unreachable_for.is_some() && datacenter(*store) == 0);
                let peers = down.map(|store| PeerStatus { store: StoreId(store), unreachable_for, round_trip: None });
                Event::Report(Box::new(StoreReport {
                    store,
                    health: StoreHealth::default(),
                    peers: peers.collect(),
                    changes,
                }))
            }
            Action::Send { operator, command: Command::TransferLeader(_) | Command::SetSuccessors(_), .. } => {
                Event::Response { operator, result: Ok(Vec::new()) }
            }
            Action::Send { operator, .. } => {
                Event::Response { operator, result: Err(CommandError::Retry(String::new())) }
            }
            Action::Record(_) => return None,
        })
    }

    /// Runs for some virtual time, and prints the longest step and the share of one core that all steps took.
    fn phase(&mut self, name: &str, config: Option<Config>, length: Duration) {
        let (end, mut longest, mut total) = (self.now + length, Duration::ZERO, Duration::ZERO);
        let mut events: Vec<_> = config.map(|config| Event::Config(Box::new(config))).into_iter().collect();
        while self.now < end {
            self.now += TICK;
            let mut pending = std::mem::take(&mut self.inbox).into_iter();
            // Responses arrive over a network, a few at a time.
            loop {
                events.extend(pending.by_ref().take(10).filter_map(|action| self.respond(action)));
                let started = Instant::now();
                self.inbox.extend(self.driver.step(std::mem::take(&mut events), self.now));
                (longest, total) = (longest.max(started.elapsed()), total + started.elapsed());
                if pending.len() == 0 {
                    break;
                }
            }
        }
        let (status, share) = (self.driver.status(self.now), 100.0 * total.as_secs_f64() / length.as_secs_f64());
        let (ranges, operators) = (status.ranges.total, status.operators.len());
        println!("{name}: longest step {longest:.0?}, {share:.0} % of a core, {ranges} ranges, {operators} operators");
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut config = Config::default();
    config.settings.dead_after = Duration::from_secs(15);
    let add_stores = |config: &mut Config, stores: std::ops::Range<u64>| {
        stores.into_iter().try_for_each(|store| {
            let locality = format!("dc={},rack={}", datacenter(store), store / 3 % 30).parse();
            let member = |locality| Member { store: StoreId(store), locality, membership: Membership::Active };
            locality.map(|locality| config.members.push(member(locality)))
        })
    };
    let mut run = Run { driver: Driver::new(1, Duration::ZERO), now: Duration::ZERO, inbox: Vec::new(), outage: None };
    add_stores(&mut config, 0..STORES)?;
    run.phase("new driver", Some(config.clone()), Duration::from_secs(10));
    run.phase("steady state", None, Duration::from_secs(30));
    add_stores(&mut config, STORES..STORES + 100)?;
    run.phase("10 % more stores", Some(config), Duration::from_secs(30));
    run.outage = Some(run.now);
    run.phase("datacenter lost", None, Duration::from_secs(30));
    let status = std::fs::read_to_string("/proc/self/status")?;
    println!(
        "peak memory: {}",
        status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap_or("unknown").trim()
    );
    Ok(())
}
