//! Fault injection. The seed determines the kind, target and duration of each fault, and every fault is temporary.

use std::time::Duration;

use flotilla_range::event::Event;
use flotilla_storage::keys::{self, PhysicalSpan};
use flotilla_types::{KeySpan, Locality, RangeId, StoreId};
use rand::RngExt;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;

use crate::runtime::disk::Hang;
use crate::runtime::network::Disturbance;
use crate::setup::Sites;
use crate::world::World;
use crate::world::crash_trigger::{CrashTrigger, Step};

/// How long after its end a fault may still cause errors: leaders are elected, clocks agree again, and locks expire.
pub(crate) const RECOVERY_TIME: Duration = Duration::from_secs(10);

/// A fault that the simulator can inject.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Fault {
    /// The machines crash, lose their unsynced data, and restart when the fault ends.
    Crash(Vec<StoreId>),
    /// All machines of a datacenter or region crash, and restart when the fault ends.
    DatacenterCrash(Locality),
    /// These stores are partitioned from all others in both directions.
    Partition(Vec<StoreId>),
    /// Like `Partition`, but the given store stays connected to both sides.
    PartialPartition(Vec<StoreId>, StoreId),
    /// Messages from the first store to the second are dropped.
    OneWay(StoreId, StoreId),
    /// The process is paused, as by SIGSTOP.
    Pause(StoreId),
    /// No fsync of the Raft log completes.
    Stall(StoreId),
    /// File operations other than those of the Raft log do not complete.
    Hang(StoreId, Hang),
    /// The process runs only for the first time in each period of the second.
    Starve(StoreId, Duration, Duration),
    /// Fsyncs are slow, and so are the reads of the engine, half of which miss the cache.
    SlowDisk(StoreId),
    /// The wall clock steps by this many milliseconds.
    Step(StoreId, i64),
    /// The wall clock runs at this rate relative to true time.
    Drift(StoreId, f64),
    /// Messages are randomly dropped, duplicated and delayed.
    BadNetwork,
    /// Disk usage is above the watermark.
    FullDisk(StoreId),
    /// The Raft log is too large, so all ranges must truncate their logs. Lagging followers then need snapshots.
    PinnedLog(StoreId),
    /// When the fault ends, the store crashes and loses everything that its log synced during the fault.
    LostTail(StoreId),
    /// The store crashes and one entry of its Raft log is corrupted.
    DamagedEntry(StoreId),
    /// Some adjacent keys of the store's engine become unreadable, as in a damaged block.
    DamagedBlock(StoreId),
    /// A node crashes at a specific step of a transaction.
    CrashTrigger(CrashTrigger),
    /// One kind of message to the store is lost, repeated or late.
    Disturb(StoreId, Disturbance),
}

/// The fault settings of one seed.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Profile {
    /// Whether clock skew may exceed the configured maximum offset.
    pub(crate) excessive_skew: bool,
    /// `None` if the stores have no localities.
    pub(crate) sites: Option<Sites>,
    /// Whether one store loses synced data during the run.
    pub(crate) damage: bool,
    /// Base probability that a transactional request is duplicated or delayed.
    pub(crate) duplicate_rate: f64,
    /// Typical interval between the starts of two faults.
    pub(crate) interval: Duration,
}

impl Profile {
    pub(crate) fn draw(random: &mut ChaCha8Rng, sites: Option<Sites>) -> Self {
        let interval = Duration::from_millis(random.random_range(700..5000));
        let duplicate_rate = [0.0, 0.02, 0.1, 0.3][random.random_range(0..4)];
        let (excessive_skew, damage) = (random.random_bool(0.25), random.random_bool(0.3));
        Self { excessive_skew, sites, damage, duplicate_rate, interval }
    }
}

fn random_store(random: &mut ChaCha8Rng, stores: &[StoreId]) -> StoreId {
    stores[random.random_range(0..stores.len())]
}

fn draw_hang(random: &mut ChaCha8Rng, target: StoreId) -> Fault {
    Fault::Hang(target, [Hang::Syncs, Hang::Reads, Hang::WriteStall][random.random_range(0..3)])
}

fn draw_starvation(random: &mut ChaCha8Rng, target: StoreId) -> Fault {
    let period = Duration::from_millis(random.random_range(100..700));
    Fault::Starve(target, period / random.random_range(4..20), period)
}

/// Chooses a random fault and its duration.
pub(crate) fn draw(random: &mut ChaCha8Rng, profile: Profile, stores: &[StoreId]) -> (Fault, Duration) {
    let duration = Duration::from_millis(random.random_range(100..7000));
    let target = random_store(random, stores);
    let fault = match random.random_range(0..100) {
        roll @ 0..10 => match profile.sites.filter(|_| roll < 4) {
            Some(sites) => Fault::DatacenterCrash(sites.get(random.random_range(0..3))),
            None => Fault::Crash(vec![target]),
        },
        10..22 => {
            let step = [Step::Written, Step::Staged, Step::Ended][random.random_range(0..3)];
            Fault::CrashTrigger(CrashTrigger { step, kills_gateway: random.random_bool(0.5) })
        }
        22..25 => Fault::Crash(stores.to_vec()),
        roll @ 25..46 => {
            let side = random.random_range(1..stores.len());
            let mut left = stores.to_vec();
            while left.len() > side {
                left.remove(random.random_range(0..left.len()));
            }
            if roll < 37 { Fault::Partition(left) } else { Fault::PartialPartition(left, target) }
        }
        46..55 => Fault::OneWay(target, random_store(random, stores)),
        55..60 => Fault::Pause(target),
        60..62 => draw_starvation(random, target),
        62..68 => Fault::Stall(target),
        68..71 => draw_hang(random, target),
        71..76 => Fault::SlowDisk(target),
        76..79 => Fault::FullDisk(target),
        79..85 => {
            let max_step_ms = if profile.excessive_skew { 3000 } else { 100 };
            Fault::Step(target, random.random_range(-max_step_ms..max_step_ms))
        }
        85..91 => {
            // A drift of 1 % for the maximum of 7 s accumulates 70 ms, which is within the maximum offset.
            let rate =
                if profile.excessive_skew { random.random_range(0.0..2.0) } else { random.random_range(0.99..1.01) };
            Fault::Drift(target, if profile.excessive_skew && random.random_bool(0.3) { 0.0 } else { rate })
        }
        91..94 => Fault::PinnedLog(target),
        _ => Fault::BadNetwork,
    };
    // Some faults last long enough for the placement driver to declare a store dead or slow.
    let may_last = match &fault {
        Fault::Crash(stores) => stores.len() == 1,
        Fault::DatacenterCrash(_) | Fault::SlowDisk(_) | Fault::FullDisk(_) => true,
        // Most of these last until the store has gone out of service.
        Fault::Hang(..) | Fault::Starve(..) => return (fault, duration * 3),
        _ => false,
    };
    (fault, if may_last && random.random_bool(0.3) { duration * 4 } else { duration })
}

/// Chooses faults that strike together at the `leader` of a range and the `holder` of one of its read leases, and their
/// duration. It may be shorter or longer than a lease.
pub(crate) fn draw_for_read_lease(random: &mut ChaCha8Rng, leader: StoreId, holder: StoreId) -> (Vec<Fault>, Duration) {
    let lose = Fault::Disturb(holder, Disturbance::LoseGrants);
    let replay = Fault::Disturb(holder, Disturbance::ReplayGrants);
    let lag = Fault::Disturb(holder, Disturbance::DelayLog(Duration::from_millis(random.random_range(10..600))));
    let faults = match random.random_range(0..10) {
        0 | 1 => vec![lose],
        2 => vec![lag],
        3 => vec![replay, lag],
        4 => vec![replay, Fault::Crash(vec![holder])],
        5 => vec![Fault::Pause(holder)],
        // The holder's clock reaches the end of its lease later than the leader's.
        6 => vec![Fault::Step(holder, -random.random_range(1..100)), Fault::Partition(vec![holder])],
        7 => vec![Fault::OneWay(holder, leader)],
        8 => vec![lose, Fault::Crash(vec![leader])],
        _ => vec![Fault::Partition(vec![leader, holder])],
    };
    (faults, Duration::from_millis(random.random_range(100..3500)))
}

/// Chooses a fault that destroys synced data, and its duration. A run injects at most one, because two damaged stores
/// could hold the only copies of a committed entry.
pub(crate) fn draw_damage(random: &mut ChaCha8Rng, stores: &[StoreId]) -> (Fault, Duration) {
    let target = random_store(random, stores);
    let fault = match random.random::<f64>() {
        roll if roll < 0.3 => Fault::LostTail(target),
        roll if roll < 0.6 => Fault::DamagedEntry(target),
        _ => Fault::DamagedBlock(target),
    };
    (fault, Duration::from_millis(random.random_range(500..4000)))
}

/// A fault that stays until liveness has been checked.
pub(crate) struct LastingFault {
    pub(crate) faults: Vec<Fault>,
    /// The running stores that count towards no majority, and whose clients need not be served.
    pub(crate) unhealthy: Vec<StoreId>,
}

/// Chooses a lasting fault that strikes `target`, and that separates it from `other` if it is a partition.
pub(crate) fn draw_lasting(world: &mut World, [target, other]: [StoreId; 2]) -> LastingFault {
    let site = world.hosts[&target].locality.tiers.first();
    let in_site = |store: &StoreId| *store == target || site.is_some() && !world.crosses_wan(target, *store);
    let (up, site): (_, Vec<_>) = (world.up(), world.up().into_iter().filter(in_site).collect());
    let random = &mut world.random;
    let rest: Vec<_> = up.iter().copied().filter(|store| ![target, other].contains(store)).collect();
    let mut side: Vec<_> = rest.iter().copied().filter(|_| random.random_bool(0.3)).collect();
    side.push(target);
    let bridge = rest.choose(random).copied().unwrap_or(other);
    let (hang, starvation) = (draw_hang(random, target), draw_starvation(random, target));
    let cut = |a, b| [Fault::OneWay(a, b), Fault::OneWay(b, a)];
    let pairs = up.iter().flat_map(|a| up.iter().filter(move |b| a < *b).map(move |b| (*a, *b)));
    let some_links = pairs.filter(|_| random.random_bool(0.25)).flat_map(|(a, b)| cut(a, b)).chain(cut(target, other));
    // Each line has a weight, the faults, and the stores that they make unhealthy.
    let choices = [
        (2, vec![Fault::Crash(vec![target])], vec![target]),
        (1, site.iter().map(|store| Fault::Crash(vec![*store])).collect(), site.clone()),
        (2, vec![Fault::Pause(target)], vec![target]),
        (1, site.iter().map(|store| Fault::Pause(*store)).collect(), site.clone()),
        (2, vec![Fault::Stall(target)], vec![target]),
        (3, vec![hang], vec![target]),
        (2, vec![starvation], vec![target]),
        (2, vec![Fault::Partition(side.clone())], vec![]),
        (4, vec![Fault::PartialPartition(side, bridge)], vec![]),
        (4, cut(target, other).into(), vec![]),
        (2, some_links.collect(), vec![]),
        (2, vec![Fault::OneWay(target, other)], vec![]),
        (1, up.iter().map(|store| Fault::OneWay(*store, target)).collect(), vec![]),
        (1, up.iter().map(|store| Fault::OneWay(target, *store)).collect(), vec![]),
    ];
    let (_, faults, unhealthy) = choices.choose_weighted(random, |choice| choice.0).expect("valid weights").clone();
    LastingFault { faults, unhealthy }
}

impl World {
    /// Records that a fault lasts from now on for `duration`.
    pub(crate) fn record_fault(&mut self, duration: Duration) {
        self.faults_end = self.faults_end.max(self.now() + duration);
    }

    /// Returns whether a fault can have affected work that has run from the time `began` until now.
    pub(crate) fn is_near_fault(&self, began: Duration) -> bool {
        began < self.faults_end + RECOVERY_TIME
    }

    /// Starts a fault that will last for `duration`.
    pub(crate) fn inject(&mut self, fault: &Fault, duration: Duration) {
        let now = self.now();
        self.note(&format!("{fault:?} for {:.3} s", duration.as_secs_f64()));
        self.record_fault(duration);
        let all: Vec<_> = self.hosts.keys().copied().collect();
        match fault {
            Fault::Crash(stores) => {
                let crashes_all = stores.len() > 1;
                self.trace.count(if crashes_all { "crashes of all stores" } else { "crashes" });
                for store in stores {
                    self.crash(*store);
                    self.restart(*store, duration);
                }
            }
            Fault::DatacenterCrash(locality) => {
                self.trace.count("crashes of a datacenter");
                for store in all {
                    if self.hosts[&store].locality.matches(locality) {
                        self.crash(store);
                        self.restart(store, duration);
                    }
                }
            }
            Fault::Partition(left) => {
                self.trace.count("partitions");
                for store in &all {
                    for other in all.iter().filter(|other| left.contains(store) != left.contains(other)) {
                        self.network.cut_off(*store, *other);
                    }
                }
            }
            Fault::PartialPartition(left, bridge) => {
                self.trace.count("partial partitions");
                let outer = || all.iter().filter(|store| *store != bridge);
                for store in outer() {
                    for other in outer().filter(|other| left.contains(store) != left.contains(other)) {
                        self.network.cut_off(*store, *other);
                    }
                }
            }
            Fault::OneWay(from, to) if from != to => {
                self.trace.count("one-way partitions");
                self.network.cut_off(*from, *to);
            }
            Fault::OneWay(..) => {}
            Fault::Pause(store) => {
                self.trace.count("pauses");
                self.pause(*store, duration);
            }
            Fault::Stall(store) => {
                self.trace.count("stalled disks");
                self.update_host(*store, |host| host.disk.stalled_until = now + duration);
            }
            Fault::Hang(store, hang) => {
                self.trace.count("hung file operations");
                self.set_hang(*store, Some(*hang));
            }
            Fault::Starve(store, runs, period) => {
                self.trace.count("starved processes");
                self.set_starvation(*store, Some((*runs, *period)));
            }
            Fault::SlowDisk(store) => {
                self.trace.count("slow disks");
                self.update_host(*store, |host| host.disk.set_slow(true));
            }
            Fault::Step(store, by_ms) => {
                self.trace.count(if by_ms.abs() > 125 { "clock steps over 125 ms" } else { "clock steps" });
                self.update_host(*store, |host| host.wall.lock().step(now, *by_ms));
            }
            Fault::Drift(store, rate) => {
                self.trace.count(if *rate == 0.0 { "frozen clocks" } else { "drifting clocks" });
                self.update_host(*store, |host| host.wall.lock().set_rate(now, *rate));
            }
            Fault::FullDisk(store) => {
                self.trace.count("full disks");
                self.set_disk_headroom(*store, Some(1 << 30));
            }
            Fault::PinnedLog(store) => {
                self.trace.count("pinned logs");
                self.update_host(*store, |host| host.is_pinned = true);
            }
            Fault::LostTail(store) => self.update_host(*store, |host| host.disk.save()),
            Fault::CrashTrigger(crash_trigger) => self.crash_trigger = Some(*crash_trigger),
            Fault::Disturb(store, disturbance) => {
                self.trace.count(match disturbance {
                    Disturbance::LoseGrants => "holders that lost their grants",
                    Disturbance::ReplayGrants => "holders with replayed grants",
                    Disturbance::DelayLog(_) => "holders with a late log",
                });
                self.network.disturbances.push((*store, *disturbance));
            }
            Fault::DamagedEntry(store) => {
                self.crash(*store);
                let hit = self.hosts.get(store).and_then(|host| host.disk.corrupt_entry(None));
                if let Some(range) = hit {
                    self.trace.count("corrupted log entries");
                    self.note(&format!("corrupted a log entry of {range} on {store}"));
                    self.damaged.insert(*store);
                }
                self.restart(*store, duration);
            }
            Fault::DamagedBlock(store) => {
                // Versions are hit most often. A store cannot start without the records of its ranges.
                let [_, records, locks, versions] = keys::spans(RangeId(0), &KeySpan::ALL);
                let span = [&versions, &versions, &locks, &records][self.random.random_range(0..4)];
                let (skip, count) = (self.random.random_range(0..1 << 20), self.random.random_range(1..50));
                self.damage_block(*store, span, skip, count);
            }
            Fault::BadNetwork => {
                self.trace.count("unreliable networks");
                self.network.loss = self.random.random_range(0.0..0.2);
                self.network.duplication = self.random.random_range(0.0..0.2);
                self.network.lateness = self.random.random_range(0.0..0.1);
                self.network.delay_max = Duration::from_millis(self.random.random_range(2..80));
            }
        }
    }

    /// Ends a fault. Crashes and stalls need no action because `inject` scheduled their end. Ending one network fault
    /// also ends any other network fault that overlaps with it.
    pub(crate) fn revert(&mut self, fault: &Fault) {
        let now = self.now();
        match fault {
            Fault::Partition(_) | Fault::PartialPartition(..) | Fault::OneWay(..) | Fault::BadNetwork => {
                self.network.heal()
            }
            Fault::Hang(store, _) => self.set_hang(*store, None),
            Fault::Starve(store, ..) => self.set_starvation(*store, None),
            Fault::SlowDisk(store) => self.update_host(*store, |host| host.disk.set_slow(false)),
            Fault::Step(store, _) | Fault::Drift(store, _) => {
                self.update_host(*store, |host| host.wall.lock().reset(now))
            }
            Fault::FullDisk(store) => self.set_disk_headroom(*store, None),
            Fault::PinnedLog(store) => self.update_host(*store, |host| host.is_pinned = false),
            Fault::LostTail(store) => {
                self.trace.count("lost log tails");
                self.crash(*store);
                self.update_host(*store, |host| host.disk.lose_tail());
                self.restart(*store, Duration::from_millis(500));
            }
            Fault::CrashTrigger(_) => self.crash_trigger = None,
            Fault::Disturb(store, disturbance) => self.network.disturbances.retain(|it| *it != (*store, *disturbance)),
            Fault::Pause(store) => self.resume(*store),
            Fault::Crash(_)
            | Fault::DatacenterCrash(_)
            | Fault::Stall(_)
            | Fault::DamagedEntry(_)
            | Fault::DamagedBlock(_) => {}
        }
    }

    /// Makes keys of a store unreadable (see `MemoryEngine::damage`), and returns their number.
    pub(crate) fn damage_block(&mut self, store: StoreId, span: &PhysicalSpan, skip: usize, count: usize) -> usize {
        let damaged = self.hosts.get(&store).map_or(0, |host| host.disk.engine.damage(span, skip, count));
        if damaged > 0 {
            self.trace.count("damaged blocks");
            self.unreadable.insert(store);
            self.with(store, |host, env| host.schedule_scrub(env));
        }
        damaged
    }

    /// Records a damaged replica. The run fails unless the store's data was made unreadable on purpose.
    pub(crate) fn replica_damaged(&mut self, store: StoreId, range: RangeId, message: &str) {
        self.trace.count("reports of damaged replicas");
        self.note(&format!("{range} is damaged on {store}: {message}"));
        if !self.unreadable.contains(&store) {
            self.fail(format!("{range} is damaged on {store} without an injected corruption: {message}"));
        }
    }

    /// Sets the headroom of a store's disk in bytes, or `None` if it is not nearly full.
    pub(crate) fn set_disk_headroom(&mut self, store: StoreId, headroom: Option<u64>) {
        self.update_host(store, |host| host.disk_headroom = headroom);
        self.send_event(store, Event::DiskHeadroom(headroom));
    }

    fn update_host(&mut self, store: StoreId, change: impl FnOnce(&mut crate::node::Host)) {
        if let Some(host) = self.hosts.get_mut(&store) {
            change(host);
        }
    }

    /// Freezes the process of `store` for `time`, with all its tasks.
    pub(crate) fn pause(&mut self, store: StoreId, time: Duration) {
        let until = self.now() + time;
        if let Some(host) = self.hosts.get_mut(&store) {
            host.paused_until = until;
            self.executor.suspend(store);
        }
    }

    /// Ends all faults and restarts the stores that are down.
    pub(crate) fn heal(&mut self) {
        let now = self.now();
        self.note("healed all faults");
        self.faults_end = self.faults_end.min(now);
        self.network.heal();
        (self.duplicate_rate, self.crash_trigger) = (0.0, None);
        for host in self.hosts.values_mut() {
            host.paused_until = Duration::ZERO;
            host.is_pinned = false;
            host.disk.stalled_until = Duration::ZERO;
            host.disk.set_slow(false);
            host.wall.lock().reset(now);
        }
        for store in self.hosts.keys().copied().collect::<Vec<_>>() {
            self.set_disk_headroom(store, None);
            self.set_hang(store, None);
            self.set_starvation(store, None);
            self.end_sync(store);
        }
        let down: Vec<_> = self.hosts.iter().filter(|(_, host)| host.node.is_none()).map(|(store, _)| *store).collect();
        for store in down {
            self.restart(store, Duration::ZERO);
        }
    }
}
