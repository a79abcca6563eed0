//! The simulated administrator, who acts through the production functions of `flotilla_system`, one request at a time.
//!
//! In every run the administrator replaces a fenced machine and decommissions its store, and gives each region read
//! leases if there are regions. In some runs the administrator also changes policies and settings, scatters ranges, and
//! adds, drains and decommissions nodes. A request may fail, be refused, or be lost in a crash.

use std::collections::BTreeSet;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use flotilla_placement::{FailureDomain, LeaderPolicy, Membership, Minimum, Policy};
use flotilla_system::nodes::Check;
use flotilla_system::policies;
use flotilla_system::settings::{self, Assignment};
use flotilla_types::{KeySpan, Locality, StoreId, keys};
use futures::channel::oneshot;
use rand::RngExt;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;

use crate::services::Services;
use crate::setup::{Sites, draw_setting};
use crate::world::World;

/// No node is added to a cluster of this size, except as a replacement.
const STORES_MAX: usize = 6;
const TIMEOUT: Duration = Duration::from_secs(10);
/// The prefixes that get policies: the key-value workload, all transactions, and the lists among them.
const PREFIXES: [&[u8]; 3] = [b"k", b"t", b"tl"];

/// A request of the administrator.
#[derive(Debug)]
enum Request {
    /// Sets the policy of a span, or the default policy.
    SetPolicy(Option<KeySpan>, Policy),
    RemovePolicy(KeySpan),
    Set(Assignment),
    Scatter(KeySpan),
    /// Drains the given start of a store.
    Drain(StoreId, u32),
    Decommission(StoreId),
    Recommission(StoreId),
    /// Decommissions those of the `fenced` stores that are still members, by force. Optionally also recommissions the
    /// draining stores, which would otherwise accept no replicas.
    CleanUp {
        fenced: BTreeSet<StoreId>,
        end_drains: bool,
    },
}

impl Request {
    /// Returns the names under which successful and failed requests of this kind are counted.
    const fn counters(&self) -> [&'static str; 2] {
        match self {
            Self::SetPolicy(..) | Self::RemovePolicy(_) => ["policy changes", "policy changes failed"],
            Self::Set(_) => ["setting changes", "setting changes failed"],
            Self::Scatter(_) => ["scatters", "scatters failed"],
            Self::Drain(..) => ["drains requested", "drains refused or failed"],
            Self::Decommission(_) => ["decommissions requested", "decommissions refused or failed"],
            Self::Recommission(_) => ["recommissions", "recommissions failed"],
            Self::CleanUp { .. } => ["membership clean-ups", "membership clean-ups failed"],
        }
    }
}

/// The state of the administrator of one run.
pub(crate) struct Administrator {
    /// The probability of a random request in each second.
    activity: f64,
    sites: Option<Sites>,
    /// The default policy that is set before anything else.
    first_policy: Option<Policy>,
    /// Whether a healthy store may be decommissioned.
    may_decommission: bool,
    /// Whether that store is replaced first. SQL rejects new tables in a home region that has only one node left.
    needs_replacement: bool,
    /// The only healthy store that is ever decommissioned, once one has been chosen.
    pub(crate) leaving: Option<StoreId>,
    /// Fenced stores that have already been replaced.
    replaced: BTreeSet<StoreId>,
    /// Closed when the request in flight has ended, or its node has crashed.
    in_flight: Option<oneshot::Receiver<()>>,
}

impl Administrator {
    /// `has_damage` says whether a store will lose data in this run. No second store is then taken away.
    pub(crate) fn new(random: &mut ChaCha8Rng, sites: Option<Sites>, has_damage: bool, has_sql: bool) -> Self {
        let activity = [0.0, 0.1, 0.4][random.random_range(0..3)];
        let global =
            |regions: Sites| Policy { read_leases: (0..3).map(|n| regions.get(n)).collect(), ..Policy::default() };
        Self {
            activity,
            sites,
            first_policy: sites.filter(|sites| *sites == Sites::Regions).map(global),
            may_decommission: !has_damage,
            needs_replacement: has_sql && sites == Some(Sites::Regions),
            leaving: None,
            replaced: BTreeSet::new(),
            in_flight: None,
        }
    }

    /// Possibly starts a request. Called once a second. While the run is `ending`, it only cleans up.
    pub(crate) fn act(&mut self, world: &mut World, ending: bool) {
        self.replace_machines(world);
        if self.in_flight.as_mut().is_some_and(|request| request.try_recv().is_ok()) {
            return;
        }
        // The delay leaves the driver time to find out by itself that the fenced store is dead.
        let request = if ending || (!self.replaced.is_empty() && world.random.random_bool(0.05)) {
            Some(Request::CleanUp { fenced: self.replaced.clone(), end_drains: ending })
        } else if let Some(policy) = self.first_policy.take_if(|_| world.driver().is_some()) {
            Some(Request::SetPolicy(None, policy))
        } else if world.random.random_bool(self.activity) {
            self.draw(world)
        } else {
            None
        };
        // The node forwards most of these requests to the driver's node.
        let (Some(request), Some(gateway)) = (request, world.driver()) else { return };
        let Some(services) = world.services(gateway).cloned() else { return };
        let (running, in_flight) = oneshot::channel::<()>();
        self.in_flight = Some(in_flight);
        let changes = Arc::clone(&world.changes);
        world.executor.spawn(gateway, async move {
            let result = perform(&services, &request).await.map_err(|error| error.to_string());
            // Most clean-ups have nothing to do, and would push everything else out of the trace's tail.
            if result.is_err() || !matches!(request, Request::CleanUp { .. }) {
                changes.lock().push((request.counters(), describe(&request), result));
            }
            drop(running);
        });
    }

    /// Adds an empty store in the place of each fenced store. A store is fenced when it has lost synced data, and must
    /// not rejoin under its old id.
    fn replace_machines(&mut self, world: &mut World) {
        let fenced = world.hosts.values().filter(|host| host.fenced.is_some());
        for (store, locality) in fenced.map(|host| (host.store, host.locality.clone())).collect::<Vec<_>>() {
            if self.replaced.insert(store) {
                add_store(world, locality);
            }
        }
    }

    /// Chooses a random request, or adds a node, which needs none.
    fn draw(&mut self, world: &mut World) -> Option<Request> {
        let hosts: Vec<_> = world.hosts.values().collect();
        let random = &mut world.random;
        let host = *hosts.choose(random)?;
        let prefix = keys::user(PREFIXES.choose(random)?);
        let span = KeySpan { end: prefix.prefix_end(), start: prefix };
        Some(match random.random_range(0..100) {
            0..35 => Request::SetPolicy(random.random_bool(0.6).then_some(span), draw_policy(random, self.sites)),
            35..40 => Request::RemovePolicy(span),
            40..50 => Request::Set(draw_setting(random)),
            50..62 => Request::Scatter(span),
            62..72 => Request::Drain(host.store, host.disk.boot),
            72..85 if self.may_decommission => {
                let (leaving, locality) = (*self.leaving.get_or_insert(host.store), host.locality.clone());
                if std::mem::take(&mut self.needs_replacement) {
                    add_store(world, locality);
                }
                Request::Decommission(leaving)
            }
            85..92 if hosts.len() < STORES_MAX => {
                let locality = host.locality.clone();
                add_store(world, locality);
                return None;
            }
            _ if host.fenced.is_none() => Request::Recommission(host.store),
            _ => return None,
        })
    }
}

fn add_store(world: &mut World, locality: Locality) {
    let store = world.hosts.keys().next_back().map_or(StoreId(1), |last| StoreId(last.0 + 1));
    world.trace.count("stores added");
    world.note(&format!("added {store} in '{locality}'"));
    world.add_store(store, locality, None);
}

/// Chooses a policy with at least three voters, so that no data is lost with one store. It may be impossible.
fn draw_policy(random: &mut ChaCha8Rng, sites: Option<Sites>) -> Policy {
    let (policy, first) = (Policy::default(), random.random_range(0..3));
    let site = |n| sites.map_or_else(Locality::default, |sites| sites.get(n));
    let policy = match random.random_range(0..if sites.is_some() { 12 } else { 6 }) {
        0 => policy,
        1 => Policy { replicas: 4, ..policy },
        2 | 3 => Policy { replicas: 5, ..policy },
        4 | 5 => Policy { non_voters: random.random_range(1..=2), ..policy },
        6 => Policy { leaders: LeaderPolicy::Pinned(vec![site(first)]), ..policy },
        7 => Policy { leaders: LeaderPolicy::Pinned(vec![site(first), site(first + 1)]), ..policy },
        8 => Policy { leaders: LeaderPolicy::FollowLoad, ..policy },
        9 => Policy { deny: vec![site(first)], ..policy },
        10 => Policy { voters_in: vec![Minimum { locality: site(first), count: 2 }], ..policy },
        _ => Policy { survive: Some(FailureDomain::Datacenter), ..policy },
    };
    // The probability of a read lease in each site.
    let share = sites.map_or(0.0, |sites| if sites == Sites::Regions { 0.75 } else { 0.2 });
    let read_leases =
        (0..3).map(site).filter(|site| random.random_bool(share) && !policy.deny.contains(site)).collect();
    Policy { read_leases, ..policy }
}

fn describe(request: &Request) -> String {
    match request {
        // The debug format of a setting contains addresses, which differ between runs.
        Request::Set(assignment) => format!("Set({})", assignment.setting().name),
        _ => format!("{request:?}"),
    }
}

async fn perform(services: &Services, request: &Request) -> Result<(), Box<dyn Error + Send + Sync>> {
    let Services { router, events, nodes, placement, .. } = services;
    let deadline = router.clock().mono() + TIMEOUT;
    let config = placement.config(deadline).await?;
    let members = &config.members;
    match request {
        Request::SetPolicy(span, new) => {
            policies::set(router, events, members, span.as_ref(), |policy| *policy = new.clone(), deadline).await?;
        }
        Request::RemovePolicy(span) => _ = policies::remove(router, events, span, deadline).await?,
        Request::Set(assignment) => {
            settings::set(router, events, std::slice::from_ref(assignment), deadline).await?;
        }
        Request::Scatter(span) => _ = placement.scatter(span.clone(), deadline).await?,
        Request::Drain(store, boot) => {
            let snapshot = placement.snapshot(deadline).await?;
            nodes.drain(members, *store, *boot, Check::Against(&snapshot), deadline).await?;
        }
        Request::Decommission(store) => {
            let snapshot = placement.snapshot(deadline).await?;
            nodes.decommission(&config, &[*store].into(), Check::Against(&snapshot), deadline).await?;
        }
        Request::Recommission(store) => _ = nodes.recommission(members, &[*store].into(), deadline).await?,
        Request::CleanUp { fenced, end_drains } => {
            for member in members.iter().filter(|member| member.membership.stays()) {
                let stores = [member.store].into();
                if fenced.contains(&member.store) {
                    nodes.decommission(&config, &stores, Check::Forced, deadline).await?;
                } else if *end_drains && member.membership == Membership::Draining {
                    nodes.recommission(members, &stores, deadline).await?;
                }
            }
        }
    }
    Ok(())
}
