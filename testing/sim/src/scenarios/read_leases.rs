//! Short runs that aim one combination of faults at a read lease (docs/design/simulation.md, "Omitted rules").
//!
//! Six keys in two ranges are written all the time, and every holder reads them every few milliseconds. Without one of
//! the rules, the checker must report L1 or L2.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{KvError, Router, TxnConfig, TxnOptions};
use flotilla_range::liveness::LivenessConfig;
use flotilla_storage::engine::Engine;
use flotilla_types::{Admin, Key, RangeId, SafetyRule, StoreId, Wait, Write, keys};
use parking_lot::Mutex;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::{TIMEOUT, key, millis};
use crate::faults::Fault;
use crate::runtime::network::Disturbance;
use crate::setup::Setup;
use crate::world::World;
use crate::world::read_leases::READS_CHECKED;

/// The first leader of both ranges, the gateway of the writers, and the holder that the faults are aimed at.
const LEADER: StoreId = StoreId(1);
const GATEWAY: StoreId = StoreId(2);
const HOLDER: StoreId = StoreId(3);

/// The writers' keys. The left range ends at `BOUNDARY`.
const WRITERS: [(Writer, &[&str]); 5] = [
    (Writer::Put, &["a"]),
    (Writer::Put, &["x"]),
    (Writer::Transaction, &["b"]),
    (Writer::Transaction, &["y"]),
    (Writer::Transaction, &["c", "z"]),
];
const BOUNDARY: &str = "m";

/// Leases are longer than by default, which leaves more time in which a mistake shows.
const LIVENESS: LivenessConfig = LivenessConfig::with_one_pace(millis(2500), millis(500));
const ONE_WAY: Duration = millis(10);
const PROBE_INTERVAL: Duration = millis(4);

/// A combination of faults that is aimed at the holder of a read lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadLeaseScenario {
    /// Reads race with writes, without any fault.
    Writes,
    /// The holder receives grants long before the entries that they refer to.
    LateLog,
    /// Old grants arrive again.
    ReplayedGrants,
    /// Old grants arrive after the holder has restarted.
    Restart,
    /// The holder receives renewals, but no grants.
    LostGrants,
    /// The holder is cut off, and its clock is behind.
    SlowClock,
    /// The leader crashes, and the grants of its successor are lost.
    LeaderCrash,
    /// The leadership is transferred while the holder's grants are lost.
    Transfer,
    /// The range splits while the holder's log is late.
    Split,
    /// The ranges merge while the holder's grants are lost.
    Merge,
}

impl ReadLeaseScenario {
    pub(super) const ALL: [Self; 10] = [
        Self::Writes,
        Self::LateLog,
        Self::ReplayedGrants,
        Self::Restart,
        Self::LostGrants,
        Self::SlowClock,
        Self::LeaderCrash,
        Self::Transfer,
        Self::Split,
        Self::Merge,
    ];

    /// Fails with the first violation, or if the holders serve nothing or the writers make no progress, before the
    /// faults or after them.
    pub(super) fn run(self, seed: u64, omitted_rule: Option<SafetyRule>, trace: bool) -> Result<(), String> {
        let (wan, shards) = (Some(ONE_WAY), if seed.is_multiple_of(2) { 1 } else { 2 });
        let setup = Setup {
            wan,
            has_regions: true,
            shards,
            checks_holder_reads: true,
            omitted_rule,
            ..Setup::without_driver(3)
        };
        let mut world = World::new(seed, &setup);
        world.trace.verbose = trace;
        for host in world.hosts.values_mut() {
            // A store restarts only when its clock has passed its HLC upper bound. That must precede the end of a grant.
            let restarts_quickly = self == Self::Restart && host.store == HOLDER;
            host.liveness =
                if restarts_quickly { LivenessConfig::with_one_pace(millis(500), millis(100)) } else { LIVENESS };
            host.txn = Some(TxnConfig::default());
        }
        let mut run = ScenarioRun { world, commits: Arc::default() };
        run.prepare()?;
        run.await_progress("before the faults")?;
        self.strike(&mut run)?;
        run.world.heal();
        run.await_progress("after the faults")
    }

    /// Injects the faults, and runs until they have had their effect.
    fn strike(self, run: &mut ScenarioRun) -> Result<(), String> {
        let disturb = |disturbance| Fault::Disturb(HOLDER, disturbance);
        let (lose, replay) = (disturb(Disturbance::LoseGrants), disturb(Disturbance::ReplayGrants));
        let lag = |delay| disturb(Disturbance::DelayLog(millis(delay)));
        let beyond_lease = LIVENESS.support_duration + millis(1500);
        match self {
            Self::Writes => run.run_with(&[], millis(1500)),
            Self::LateLog => run.run_with(&[lag(60)], millis(1500)),
            Self::ReplayedGrants => run.run_with(&[replay], millis(1500)),
            Self::Restart => {
                run.run_with(std::slice::from_ref(&replay), millis(300))?;
                run.world.revert(&replay);
                // The holder keeps what these grants refer to, acknowledges further writes, and never applies them.
                run.run_with(&[lag(3000)], millis(300))?;
                run.world.hosts[&HOLDER].disk.engine.flush().map_err(|error| error.to_string())?;
                run.world.inject(&Fault::Crash(vec![HOLDER]), Duration::ZERO);
                run.run_with(&[lose], millis(2000))
            }
            Self::LostGrants => run.run_with(&[lose], beyond_lease),
            Self::SlowClock => run.run_with(&[Fault::Step(HOLDER, -120), Fault::Partition(vec![HOLDER])], beyond_lease),
            Self::LeaderCrash => {
                let faults = [lose, Fault::Disturb(GATEWAY, Disturbance::LoseGrants), Fault::Crash(vec![LEADER])];
                run.run_with(&faults, beyond_lease + millis(1000))
            }
            Self::Transfer => {
                run.start(|router, deadline| async move { router.transfer(&key("a"), GATEWAY, deadline).await });
                run.run_with(&[lose], beyond_lease)
            }
            Self::Split => {
                run.start(|router, deadline| async move { router.split(&key("b"), RangeId(101), deadline).await });
                run.run_with(&[lag(800)], millis(2000))
            }
            Self::Merge => {
                run.start(|router, deadline| async move { router.merge(&key(BOUNDARY), deadline).await });
                run.run_with(&[lose], beyond_lease)
            }
        }
    }
}

/// The cluster of a scenario.
struct ScenarioRun {
    world: World,
    /// The number of writes that have been acknowledged.
    commits: Arc<Mutex<u64>>,
}

impl ScenarioRun {
    /// Creates the two ranges, makes `LEADER` lead all ranges and every store a holder, and starts the writers.
    fn prepare(&mut self) -> Result<(), String> {
        self.run_quietly(Duration::from_secs(6), || false)?;
        let result = self.start(|router, deadline| async move {
            let boundary = key(BOUNDARY);
            router.split(&boundary, RangeId(100), deadline).await?;
            for start in [Key::MIN, keys::META2, keys::USER, boundary.clone()] {
                router.transfer(&start, LEADER, deadline).await?;
            }
            for start in [keys::USER, boundary] {
                let range = router.owner(&start, deadline).await?.range;
                let name_holders = Admin::SetReadLeaseHolders { stores: vec![LEADER, GATEWAY, HOLDER] };
                router.send_admin(range, &start, name_holders, deadline).await?;
            }
            Ok(())
        });
        self.run_quietly(TIMEOUT, || result.lock().is_some())?;
        let result = result.lock().take().ok_or("the ranges were not prepared in time")?;
        result.map_err(|error| format!("cannot prepare the ranges: {error}"))?;
        for (writer, names) in WRITERS {
            let (random, commits) = (ChaCha8Rng::seed_from_u64(self.world.random.random()), Arc::clone(&self.commits));
            self.start(move |router, _| writer.run(router, names, random, commits));
        }
        Ok(())
    }

    /// Starts a call on `GATEWAY`, and returns the place of its result.
    fn start<T, F>(&mut self, call: impl FnOnce(Router, Duration) -> F) -> Arc<Mutex<Option<Result<(), KvError>>>>
    where
        F: Future<Output = Result<T, KvError>> + Send + 'static,
    {
        let router = self.world.node(GATEWAY).expect("no scenario crashes the gateway").router.clone();
        let (future, slot) = (call(router, self.world.now() + TIMEOUT), Arc::new(Mutex::new(None)));
        let task_slot = Arc::clone(&slot);
        self.world.executor.spawn(GATEWAY, async move {
            let result = future.await.map(drop);
            *task_slot.lock() = Some(result);
        });
        slot
    }

    /// Runs for `time`, or until `is_done`. Returns the first violation.
    fn run_quietly(&mut self, time: Duration, is_done: impl Fn() -> bool) -> Result<(), String> {
        let limit = self.world.now() + time;
        while self.world.failures.is_empty() && !is_done() && self.world.step(limit).is_some() {}
        self.world.failures.first().cloned().map_or(Ok(()), Err)
    }

    /// Injects `faults`, and runs for `time` while every holder reads random keys.
    fn run_with(&mut self, faults: &[Fault], time: Duration) -> Result<(), String> {
        faults.iter().for_each(|fault| self.world.inject(fault, time));
        let keys: Vec<_> = WRITERS.iter().flat_map(|(_, names)| names.iter().copied().map(key)).collect();
        let end = self.world.now() + time;
        while self.world.now() < end {
            for store in self.world.up() {
                let key = &keys[self.world.random.random_range(0..keys.len())];
                self.world.probe(store, key);
            }
            self.run_quietly(PROBE_INTERVAL, || false)?;
        }
        Ok(())
    }

    /// Runs until the writers have committed ten times, and the holders have served a hundred reads.
    fn await_progress(&mut self, when: &str) -> Result<(), String> {
        let counts = |run: &Self| (*run.commits.lock(), run.world.trace.counts.get(READS_CHECKED).map_or(0, |n| *n));
        let ((commits, reads), limit) = (counts(self), self.world.now() + TIMEOUT);
        loop {
            self.run_with(&[], millis(100))?;
            let (commits, reads) = (counts(self).0 - commits, counts(self).1 - reads);
            if commits >= 10 && reads >= 100 {
                return Ok(());
            }
            if self.world.now() >= limit {
                return Err(format!("only {commits} writes and {reads} reads at holders in {TIMEOUT:?} {when}"));
            }
        }
    }
}

/// How a client writes its keys.
#[derive(Debug, Clone, Copy)]
enum Writer {
    /// Without a transaction, at the leader's clock.
    Put,
    /// In a transaction that commits long after it has begun, so that only the timestamp cache keeps its writes above
    /// the reads in between. Over two ranges, it leaves intents.
    Transaction,
}

impl Writer {
    /// Writes the keys for ever, with random pauses. Failed writes are not repeated.
    async fn run(
        self,
        router: Router,
        names: &'static [&'static str],
        mut random: ChaCha8Rng,
        commits: Arc<Mutex<u64>>,
    ) -> Result<(), KvError> {
        loop {
            router.clock().sleep(millis(random.random_range(20..400))).await;
            let value = Bytes::from(random.random::<u64>().to_string());
            let is_committed = self.write(&router, names, value).await.is_ok();
            *commits.lock() += u64::from(is_committed);
        }
    }

    async fn write(self, router: &Router, names: &[&str], value: Bytes) -> Result<(), KvError> {
        let deadline = router.clock().mono() + TIMEOUT;
        match self {
            Self::Put => {
                router.write(router.request_id()?, Write::Put { key: key(names[0]), value }, deadline).await.map(drop)
            }
            Self::Transaction => {
                let mut txn = router.begin(TxnOptions::default())?;
                for name in names {
                    txn.write(key(name), Some(value.clone()), Wait::Block, deadline).await?;
                }
                router.clock().sleep(millis(100)).await;
                txn.commit(deadline).await.map(drop)
            }
        }
    }
}
