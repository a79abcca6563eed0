//! The initial shape of a simulated cluster: its stores, their localities, and its cluster settings.

use std::time::Duration;

use flotilla_kv::WatchConfig;
use flotilla_system::settings::Assignment;
use flotilla_types::{Locality, SafetyRule, StoreId, Tier};
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

/// The names of the datacenters of a cluster that has any. Stores are assigned to them in turn.
const DATACENTERS: [&str; 3] = ["east", "central", "west"];
/// The names of the regions of a cluster that has any. Stores are assigned to them in turn.
pub const REGIONS: [&str; 3] = ["us", "eu", "asia"];

/// The settings that a seed varies, each with equally likely values. They are chosen so that stores die, and ranges
/// split, merge and move, within a minute.
const SETTINGS: [(&str, &[&str]); 11] = [
    ("placement.balance_leaders", &["true", "true", "true", "true", "false"]),
    ("placement.balance_replicas", &["true", "true", "true", "true", "false"]),
    ("placement.dead_after", &["5s", "5s", "10s"]),
    ("placement.move_cooldown", &["0s", "10s"]),
    ("placement.snapshots_received_max", &["1", "2"]),
    ("placement.snapshots_sent_max", &["1", "4"]),
    ("range.load_split_expiry", &["0s", "10s", "1h"]),
    ("range.load_split_threshold", &["0", "4", "4", "10"]),
    ("range.max_size", &["4KiB", "8KiB", "16KiB", "16MiB"]),
    ("range.merge_delay", &["0s", "5s", "15s"]),
    ("range.merge_enabled", &["true", "true", "true", "false"]),
];

/// What a cluster starts with. The initial ranges are always on the first three stores.
#[derive(Debug, Clone)]
pub(crate) struct Setup {
    pub(crate) stores: u64,
    /// If set, the stores are in three datacenters, and a message between two of them takes this much longer.
    pub(crate) wan: Option<Duration>,
    /// Whether the stores are in [`REGIONS`] instead, each in a datacenter of its own. `wan` then applies only between
    /// regions.
    pub(crate) has_regions: bool,
    /// The initial cluster settings. If `None`, the nodes run no placement driver and no other system service.
    pub(crate) settings: Option<Vec<Assignment>>,
    /// Whether the SQL workload runs.
    pub(crate) has_sql: bool,
    /// The limits on the watches of each node.
    pub(crate) watch: WatchConfig,
    /// Whether splits and transfers keep the unreplicated locks. If not, they lose them as a crash does.
    pub(crate) hands_over_locks: bool,
    /// Whether transactions condense their locks after the first two, as large ones do after many thousands.
    pub(crate) condenses_locks: bool,
    /// The number of raftstore threads of each store. With several, replicas also move between them at random.
    pub(crate) shards: u8,
    /// Whether the stores count as CPU-bound, so that they hold writes for shared rounds.
    pub(crate) is_busy: bool,
    /// Whether the reads of holders and followers are compared with the true history of all keys.
    pub(crate) checks_holder_reads: bool,
    /// A safety rule that no node follows.
    pub(crate) omitted_rule: Option<SafetyRule>,
}

/// The three localities between which messages take longer, and which faults and policies name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sites {
    Datacenters,
    Regions,
}

impl Sites {
    /// Returns the `n`th site, wrapping around after the last.
    pub(crate) fn get(self, n: u64) -> Locality {
        match self {
            Self::Datacenters => datacenter(n),
            Self::Regions => region(n),
        }
    }
}

impl Setup {
    /// Returns a cluster without localities, whose ranges change only on request.
    pub(crate) fn without_driver(stores: u64) -> Self {
        let watch = WatchConfig::default();
        Self {
            stores,
            wan: None,
            has_regions: false,
            settings: None,
            has_sql: false,
            watch,
            hands_over_locks: true,
            condenses_locks: false,
            shards: 1,
            is_busy: false,
            checks_holder_reads: false,
            omitted_rule: None,
        }
    }

    /// Returns the cluster of a seed: three to five stores without localities, or three to six in datacenters or
    /// regions.
    pub(crate) fn draw(seed: u64, has_sql: bool) -> Self {
        // The complement keeps these choices independent of the world's first ones.
        let random = &mut ChaCha8Rng::seed_from_u64(!seed);
        let sites = [None, Some(Sites::Datacenters), Some(Sites::Regions)][random.random_range(0..3)];
        let (wan, has_regions) =
            (sites.map(|_| Duration::from_millis(random.random_range(0..8))), sites == Some(Sites::Regions));
        let stores = match sites.filter(|_| random.random_bool(0.5)) {
            None => 3 + seed % 3,
            Some(Sites::Datacenters) => 4 + seed % 3,
            // A database can survive the loss of a region only with two stores in each.
            Some(Sites::Regions) => 6,
        };
        let settings = SETTINGS.map(|setting| draw_value(random, setting));
        let (watch, hands_over_locks) = (draw_watch_config(random), random.random_bool(0.5));
        let condenses_locks = random.random_bool(0.4);
        let shards = random.random_range(1..=4);
        Self {
            stores,
            wan,
            has_regions,
            settings: Some(settings.into()),
            has_sql,
            watch,
            hands_over_locks,
            condenses_locks,
            shards,
            is_busy: random.random_bool(0.3),
            checks_holder_reads: true,
            omitted_rule: None,
        }
    }

    pub(crate) fn sites(&self) -> Option<Sites> {
        self.wan.map(|_| if self.has_regions { Sites::Regions } else { Sites::Datacenters })
    }

    pub(crate) fn locality(&self, store: StoreId) -> Locality {
        if self.has_regions {
            let (mut locality, n) = (region(store.0 - 1), store.0 - 1);
            let value = format!("{}-{}", locality.tiers[0].value, n / REGIONS.len() as u64 + 1);
            locality.tiers.push(Tier { name: "dc".to_owned(), value });
            return locality;
        }
        self.wan.map_or_else(Locality::default, |_| datacenter(store.0 - 1))
    }
}

/// Returns the locality of the `n`th region, wrapping around after the last.
pub(crate) fn region(n: u64) -> Locality {
    let name = REGIONS[n as usize % REGIONS.len()];
    Locality { tiers: vec![Tier { name: "region".to_owned(), value: name.to_owned() }] }
}

/// Returns the locality of the `n`th datacenter, wrapping around after the last.
pub(crate) fn datacenter(n: u64) -> Locality {
    let name = DATACENTERS[n as usize % DATACENTERS.len()];
    Locality { tiers: vec![Tier { name: "dc".to_owned(), value: name.to_owned() }] }
}

/// Chooses the limits on watches. In half of the seeds, a buffer holds 3 to 30 changes, and a batch 1 to 15.
fn draw_watch_config(random: &mut ChaCha8Rng) -> WatchConfig {
    if random.random_bool(0.5) {
        return WatchConfig::default();
    }
    let (memory_max, batch_bytes) = (1 << random.random_range(13..=16), 1 << random.random_range(8..=12));
    WatchConfig { memory_max, batch_bytes, ..WatchConfig::default() }
}

/// Chooses a new value for a random setting.
pub(crate) fn draw_setting(random: &mut ChaCha8Rng) -> Assignment {
    let setting = SETTINGS[random.random_range(0..SETTINGS.len())];
    draw_value(random, setting)
}

fn draw_value(random: &mut ChaCha8Rng, (name, values): (&str, &[&str])) -> Assignment {
    let value = values.choose(random).expect("every setting has a value");
    Assignment::set(name, value).expect("the simulator's settings are valid")
}
