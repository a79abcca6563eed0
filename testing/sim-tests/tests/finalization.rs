//! Suspends the finalization of an upgrade at each point at which it waits, injects a fault, and checks the guarantees
//! of docs/design/versions.md.
//!
//! The registry is in the simulated system range. The members' binaries, their `FORMAT` files and the calls between
//! them are modelled by [`Machines`]. Stopping a member there does not affect its replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use flotilla_kv::Router;
use flotilla_sim::Cluster;
use flotilla_system::SystemError;
use flotilla_system::events::{self, EventFilter, EventLog, EventWriter};
use flotilla_system::registry::{Registry, VersionState};
use flotilla_system::versions::{VersionHost, VersionReport, Versions};
use flotilla_types::{ClusterVersion, Contact, Locality, Member, StoreId, StoreUuid, VersionRange};
use futures::FutureExt;
use futures::future::{BoxFuture, Shared, join};
use parking_lot::Mutex;

const CURRENT: ClusterVersion = VersionRange::BINARY.max;
/// A version that exists only in tests.
const NEXT: ClusterVersion = ClusterVersion(CURRENT.0 + 1);
const OLD_BINARY: VersionRange = VersionRange::BINARY;
const NEW_BINARY: VersionRange = VersionRange { min: CURRENT, max: NEXT };
/// The last of the initial members. It runs the finalization that is suspended.
const COORDINATOR: u64 = 4;
/// The store that runs the test's own requests. It is a member only if it joins.
const OBSERVER: u64 = 5;
const TIMEOUT: Duration = Duration::from_secs(30);

type Finalization = Shared<BoxFuture<'static, Result<(ClusterVersion, bool), SystemError>>>;

#[derive(Clone)]
struct Machine {
    binary: VersionRange,
    /// The minimum version on disk.
    saved: ClusterVersion,
    /// `None` while the member is stopped.
    process: Option<Arc<Versions>>,
    /// The number of stops so far, which identifies the running process.
    stops: u32,
}

/// The machines of all members, by store.
#[derive(Clone, Default)]
struct Machines(Arc<Mutex<BTreeMap<u64, Machine>>>);

impl Machines {
    fn with<T>(&self, action: impl FnOnce(&mut BTreeMap<u64, Machine>) -> T) -> T {
        action(&mut self.0.lock())
    }

    fn get(&self, store: u64) -> Machine {
        self.with(|all| all[&store].clone())
    }

    fn update(&self, store: u64, change: impl FnOnce(&mut Machine)) {
        self.with(|all| change(all.get_mut(&store).unwrap()));
    }

    fn stop(&self, store: u64) {
        self.update(store, |machine| (machine.process, machine.stops) = (None, machine.stops + 1));
    }
}

/// One process on a machine.
struct Host {
    store: u64,
    binary: VersionRange,
    stops: u32,
    router: Router,
    machines: Machines,
}

impl VersionHost for Host {
    fn store(&self) -> Option<StoreId> {
        Some(StoreId(self.store))
    }

    fn supported(&self) -> VersionRange {
        self.binary
    }

    fn minimum(&self) -> ClusterVersion {
        self.machines.get(self.store).saved
    }

    fn raise_minimum(&self, minimum: ClusterVersion) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            // The disks differ in speed, so that the finalization can be suspended between any two of them.
            self.router.clock().sleep(Duration::from_millis(50 * self.store)).await;
            if self.machines.get(self.store).stops != self.stops {
                return Err("the process has stopped".to_owned());
            }
            self.machines.update(self.store, |machine| machine.saved = minimum);
            Ok(())
        })
    }

    fn is_removed(&self, _: StoreId) -> bool {
        false
    }

    fn learn(&self, members: Vec<Member>) -> Vec<Member> {
        members
    }

    fn request_report(&self, store: StoreId) -> BoxFuture<'_, Result<VersionReport, String>> {
        Box::pin(async move {
            let process = self.machines.get(store.0).process.ok_or("not connected")?;
            process.report().await.map_err(|error| error.to_string())
        })
    }
}

struct Upgrade {
    cluster: Cluster,
    machines: Machines,
    /// The registry's versions at the latest check.
    state: VersionState,
    /// The event log of each finalization. Its events stay queued until `count_events` runs the writer.
    event_logs: Mutex<Vec<(EventLog, EventWriter)>>,
}

impl Upgrade {
    /// Starts a cluster at the current version, in which all members run the new binary.
    fn new() -> Self {
        let (cluster, state) = (Cluster::new(1, OBSERVER), VersionState::at(CURRENT));
        let mut upgrade = Self { cluster, machines: Machines::default(), state, event_logs: Mutex::default() };
        (1..=COORDINATOR).for_each(|store| upgrade.join(store, NEW_BINARY).unwrap());
        upgrade
    }

    fn run<T: Send + 'static>(&mut self, future: impl Future<Output = T> + Send + 'static) -> T {
        self.cluster.call(OBSERVER, TIMEOUT, |_, _| future.map(Ok)).unwrap().result.unwrap()
    }

    fn join(&mut self, store: u64, binary: VersionRange) -> Result<(), String> {
        let contact = Contact {
            peer_address: format!("node{store}:1"),
            client_address: format!("node{store}:2"),
            http_address: format!("node{store}:3"),
            locality: Locality::default(),
            version: String::new(),
            versions: binary,
        };
        let register = move |registry: &mut Registry| {
            if registry.members.is_empty() {
                registry.versions = VersionState::at(CURRENT);
            }
            registry.join(StoreUuid([store as u8; 16]), &contact)
        };
        let (router, deadline) = (self.cluster.router(OBSERVER).unwrap(), self.cluster.now() + TIMEOUT);
        let (registry, joined) = self.run(async move { Registry::update(&router, deadline, register).await }).unwrap();
        assert_eq!(joined?, StoreId(store));
        let machine = Machine { binary, saved: registry.versions.minimum, process: None, stops: 0 };
        self.machines.with(|all| all.insert(store, machine));
        assert!(self.restart(store, binary));
        Ok(())
    }

    /// Restarts a member with `binary`. Returns `false`, and leaves it stopped, if its store rejects that binary.
    fn restart(&self, store: u64, binary: VersionRange) -> bool {
        self.machines.stop(store);
        let Machine { saved, stops, .. } = self.machines.get(store);
        if !binary.contains(saved) {
            return false;
        }
        let router = self.cluster.router(store).unwrap();
        let host = Host { store, binary, stops, router: router.clone(), machines: self.machines.clone() };
        let process = Arc::new(Versions::new(router, Arc::new(host)));
        self.machines.update(store, |machine| (machine.binary, machine.process) = (binary, Some(process)));
        true
    }

    fn finalization(&self, store: u64) -> Finalization {
        let (versions, deadline) = (self.machines.get(store).process.unwrap(), self.cluster.now() + TIMEOUT);
        let (log, writer) = EventLog::new(self.cluster.router(store).unwrap(), StoreId(store).into());
        self.event_logs.lock().push((log.clone(), writer));
        async move { versions.finalize(&log, deadline).await }.boxed().shared()
    }

    /// Writes the events that the finalizations have recorded, and returns the number of `version.finalized` events.
    fn count_events(&mut self) -> usize {
        let event_logs = std::mem::take(self.event_logs.get_mut());
        for (log, writer) in event_logs {
            log.close();
            self.run(writer.run());
        }
        let (router, deadline) = (self.cluster.router(OBSERVER).unwrap(), self.cluster.now() + TIMEOUT);
        let filter = EventFilter { kind: Some("version.finalized".to_owned()), ..EventFilter::default() };
        self.run(async move { events::list(&router, &filter, usize::MAX, deadline).await }).unwrap().len()
    }

    /// Runs a finalization until it has been polled `polls` times, or has ended.
    fn suspend_after(&mut self, mut polls: u32) -> Finalization {
        let finalization = self.finalization(COORDINATOR);
        let mut running = finalization.clone();
        self.run(poll_fn(move |context| {
            polls -= 1;
            if running.poll_unpin(context).is_ready() || polls == 0 { Poll::Ready(()) } else { Poll::Pending }
        }));
        finalization
    }

    /// Runs a finalization to its end, and returns whether it has succeeded.
    fn resume(&mut self, finalization: Finalization) -> bool {
        let result = self.run(finalization);
        self.check();
        assert!(matches!(result, Ok((NEXT, _)) | Err(SystemError::Rejected(_))), "{result:?}");
        assert_eq!(self.state.active == NEXT, result.is_ok(), "{result:?}");
        result.is_ok()
    }

    /// Checks the invariants, and returns the number of members that have saved the next version.
    fn check(&mut self) -> usize {
        let (router, deadline) = (self.cluster.router(OBSERVER).unwrap(), self.cluster.now() + TIMEOUT);
        let state = self.run(async move { Registry::read(&router, deadline).await }).unwrap().versions;
        let before = std::mem::replace(&mut self.state, state);
        assert!(before.active <= state.active && before.minimum <= state.minimum, "{before:?} became {state:?}");
        let machines = self.machines.with(|all| all.clone());
        for (store, Machine { binary, saved, .. }) in &machines {
            assert!((state.active..=state.minimum).contains(saved), "node {store} has saved {saved} at {state:?}");
            assert!(binary.contains(state.active), "node {store} supports {binary} at {state:?}");
            let used = self.cluster.router(*store).unwrap().cluster_version();
            assert!(used <= state.active, "node {store} uses version {used} at {state:?}");
        }
        machines.values().filter(|machine| machine.saved == NEXT).count()
    }

    /// Checks that another node completes the upgrade once all members run the new binary.
    fn complete(mut self) {
        let members: Vec<_> = self.machines.with(|all| all.keys().copied().collect());
        assert!(members.iter().all(|store| self.restart(*store, NEW_BINARY)));
        assert!(self.resume(self.finalization(1)));
        assert!(members.iter().all(|store| self.cluster.router(*store).unwrap().cluster_version() == NEXT));
        assert_eq!(self.run(self.finalization(2)), Ok((NEXT, false)));
        assert!(members.iter().all(|store| !self.restart(*store, OLD_BINARY)));
        assert!(self.cluster.failures().is_empty(), "{:#?}", self.cluster.failures());
    }
}

/// Calls `fault` on a new cluster for each point at which a finalization waits. Returns its distinct results.
fn at_each_step<T: Ord>(fault: impl Fn(&mut Upgrade, Finalization) -> T) -> Vec<T> {
    let mut results = BTreeSet::new();
    for polls in 1..500 {
        let mut upgrade = Upgrade::new();
        let finalization = upgrade.suspend_after(polls);
        if let Some(result) = finalization.peek() {
            assert_eq!(*result, Ok((NEXT, true)));
            return results.into_iter().collect();
        }
        results.insert(fault(&mut upgrade, finalization));
        upgrade.complete();
    }
    panic!("the finalization does not end");
}

#[test]
fn another_node_completes_the_finalization_of_a_crashed_one() {
    let states = at_each_step(|upgrade, finalization| {
        drop(finalization);
        upgrade.cluster.crash(COORDINATOR, Duration::from_secs(1));
        upgrade.cluster.run_for(Duration::from_secs(5));
        let saved = upgrade.check();
        (upgrade.state.minimum, saved, upgrade.state.active)
    });
    let mut expected = vec![(CURRENT, 0, CURRENT)];
    expected.extend((0..=4).map(|saved| (NEXT, saved, CURRENT)));
    expected.push((NEXT, 4, NEXT));
    assert_eq!(states, expected);
}

#[test]
fn stopped_member_blocks_the_activation_unless_it_has_saved_the_version() {
    let outcomes = at_each_step(|upgrade, finalization| {
        upgrade.machines.stop(2);
        (upgrade.machines.get(2).saved, upgrade.resume(finalization))
    });
    assert_eq!(outcomes, [(CURRENT, false), (NEXT, true)]);
}

#[test]
fn either_a_rollback_or_the_finalization_succeeds() {
    let outcomes = at_each_step(|upgrade, finalization| (upgrade.restart(2, OLD_BINARY), upgrade.resume(finalization)));
    assert_eq!(outcomes, [(false, true), (true, false)]);
}

#[test]
fn either_the_join_of_an_old_binary_or_the_finalization_succeeds() {
    let outcomes = at_each_step(|upgrade, finalization| {
        (upgrade.join(OBSERVER, OLD_BINARY).is_ok(), upgrade.resume(finalization), upgrade.state.minimum)
    });
    assert_eq!(outcomes, [(false, true, NEXT), (true, false, CURRENT)]);
}

#[test]
fn concurrent_finalizations_both_succeed_and_only_one_records_the_event() {
    let outcomes = at_each_step(|upgrade, finalization| {
        let (first, second) = upgrade.run(join(finalization, upgrade.finalization(1)));
        let ((first, first_changed), (second, second_changed)) = (first.unwrap(), second.unwrap());
        assert_eq!(upgrade.count_events(), 1);
        assert_ne!(first_changed, second_changed, "exactly one call must report that it activated the version");
        (first, second, upgrade.check())
    });
    assert_eq!(outcomes, [(NEXT, NEXT, 4)]);
}

#[test]
fn node_does_not_adopt_a_version_that_is_too_new_for_its_binary() {
    let mut upgrade = Upgrade::new();
    assert!(upgrade.restart(2, OLD_BINARY));
    for state in [VersionState { active: CURRENT, minimum: NEXT }, VersionState::at(NEXT)] {
        let versions = upgrade.machines.get(2).process.unwrap();
        let result = upgrade.run(async move { versions.adopt(state).await });
        let is_rejected = matches!(&result, Err(SystemError::Rejected(reason)) if reason.contains("install a newer"));
        assert!(is_rejected, "{state:?}: {result:?}");
        // Saving the version would keep this binary from opening its own store again.
        assert_eq!(upgrade.machines.get(2).saved, CURRENT);
        assert_eq!(upgrade.cluster.router(2).unwrap().cluster_version(), CURRENT);
    }
}

#[test]
fn simulated_nodes_keep_an_older_version_until_they_hear_of_its_finalization() {
    let versions = |cluster: &Cluster| [1, 2, 3].map(|store| cluster.router(store).unwrap().cluster_version());
    let (cluster, old) = (Cluster::new(1, 3), ClusterVersion::INITIAL);
    assert_eq!(versions(&cluster), [CURRENT; 3]);
    let mut cluster = cluster.at_version(old);
    assert_eq!(versions(&cluster), [old; 3]);

    cluster.finalize([1, 2]);
    cluster.crash(2, Duration::ZERO);
    // The store starts once its clock has passed its HLC upper bound.
    cluster.run_for(TIMEOUT);
    assert_eq!(versions(&cluster), [CURRENT, CURRENT, old]);
}
