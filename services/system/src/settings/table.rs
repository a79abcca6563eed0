//! The table of all cluster settings. To add one, add an entry here and to docs/reference/settings.md.

use std::ops::RangeInclusive;
use std::time::Duration;

use bytesize::ByteSize;
use flotilla_types::{RangeSettings, SNAPSHOTS_RECEIVED_MAX, SNAPSHOTS_SENT_MAX};

use super::value::{self, Value};
use crate::SystemError;
use crate::auth::{TOKEN_LIFETIME, TOKEN_LIFETIME_MAX};

/// The definition of one setting.
#[derive(Debug)]
pub struct Setting {
    /// The name, as `subject.property`.
    pub name: &'static str,
    /// The type: `boolean`, `integer`, `duration` or `size`.
    pub type_name: &'static str,
    doc: &'static str,
    bounds: fn() -> Option<String>,
    validate: fn(&str) -> Result<String, String>,
    get: fn(&ClusterSettings) -> String,
    set: fn(&mut ClusterSettings, &str) -> Result<(), String>,
}

/// Defines [`ClusterSettings`] and [`SETTINGS`] from entries of the form `"name" => field: Type = default, bounds;`.
/// The doc comment of an entry is the description that users see.
macro_rules! settings {
    ($($(#[doc = $doc:literal])+ $name:literal => $field:ident: $type:ty = $default:expr, $bounds:expr;)+) => {
        /// The values of all cluster settings.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub struct ClusterSettings {
            $($(#[doc = $doc])+ pub $field: $type,)+
        }

        impl Default for ClusterSettings {
            fn default() -> Self {
                Self { $($field: $default,)+ }
            }
        }

        /// All settings that this version knows, sorted by name.
        pub const SETTINGS: &[Setting] = &[$(Setting {
            name: $name,
            type_name: <$type>::TYPE,
            doc: concat!($($doc),+),
            bounds: || $bounds.as_ref().map(value::format_bounds::<$type>),
            validate: |text| value::validate::<$type>(text, $bounds),
            get: |settings| settings.$field.format(),
            set: |settings, text| value::parse(text).map(|value| settings.$field = value),
        },)+];
    };
}

const fn minutes(count: u64) -> Duration {
    Duration::from_secs(count * 60)
}

const fn days(count: u64) -> Duration {
    minutes(count * 24 * 60)
}

/// The bounds of the rates of a store's background work. Snapshot transfers would time out at a lower one.
const STORE_RATES: RangeInclusive<ByteSize> = ByteSize::mib(1)..=ByteSize::gib(16);

settings! {
    /// The number of ranges that each node reads for a backup, or writes for a restore, at a time. A change applies to
    /// new jobs.
    "backup.concurrency" => backup_concurrency: u32 = 4, Some(1..=32);
    /// The percentage of its time that a backup spends reading each of those ranges. It pauses for the rest, so it
    /// slows down when the cluster is busy.
    "backup.duty_cycle" => backup_duty_cycle: u32 = 20, Some(1..=100);
    /// The amount of data per second, before compression, that each node reads for backups and writes for restores at
    /// most.
    "backup.max_rate" => backup_max_rate: ByteSize = ByteSize::mib(128), Some(ByteSize::kib(16)..=ByteSize::gib(16));
    /// How often a continuous backup writes the changes to its storage. An unplanned promotion loses about 5 s more.
    "backup.segment_interval" => backup_segment_interval: Duration = Duration::from_secs(5),
        Some(Duration::from_secs(1)..=minutes(1));
    /// How often the replicas of each range are compared by checksum. 0s disables the checks.
    "consistency_check.interval" => consistency_check_interval: Duration = days(1), Some(Duration::ZERO..=days(365));

    /// The amount of data per second that each node reads at most for consistency checks. A busy node reads less.
    "consistency_check.max_rate" => consistency_check_max_rate: ByteSize = ByteSize::mib(32), Some(STORE_RATES);

    /// How long the token of a login on an etcd port is valid. A change applies to new tokens.
    "etcd.token_lifetime" => etcd_token_lifetime: Duration = TOKEN_LIFETIME,
        Some(Duration::from_secs(1)..=TOKEN_LIFETIME_MAX);

    /// The number of events above which the oldest ones of the most frequent kinds are deleted from the event log.
    "events.max_count" => events_max_count: u32 = 20_000, Some(100..=100_000);

    /// How long an event stays in the event log.
    "events.retention" => events_retention: Duration = days(30), Some(Duration::from_secs(1)..=days(3650));

    /// The amount of data per second that each node scans, and compacts, at most to remove old versions. A busy node
    /// does less.
    "gc.max_rate" => gc_max_rate: ByteSize = ByteSize::mib(128), Some(STORE_RATES);

    /// How long a version stays readable after it is overwritten or deleted. Transactions may stay open for at most
    /// half of this time.
    "gc.ttl" => gc_ttl: Duration = minutes(4 * 60), Some(flotilla_types::GcTtl::MIN..=flotilla_types::GcTtl::MAX);

    /// How long the record of a finished job is kept.
    "jobs.retention" => jobs_retention: Duration = days(14), Some(Duration::from_secs(1)..=days(3650));

    /// The duration from which a SQL statement, a key-value request or a step of a transaction is logged as slow.
    /// 0s disables this log.
    "log.slow_request_threshold" => slow_request_threshold: Duration = Duration::from_secs(1),
        Some(Duration::ZERO..=minutes(60));

    /// Whether leaders are moved to even out datacenters and nodes. Leaders leave slow, draining and disallowed nodes
    /// in any case.
    "placement.balance_leaders" => balance_leaders: bool = true, None;

    /// Whether replicas are moved to even out the nodes. Repairs and policies do not depend on it.
    "placement.balance_replicas" => balance_replicas: bool = true, None;

    /// How long a node may be unreachable before its replicas are re-created on other nodes.
    "placement.dead_after" => dead_after: Duration = minutes(5), Some(Duration::from_secs(5)..=days(30));

    /// The amount of data per second that the link from one datacenter to another can carry. An alert fires if
    /// replication needs more, or would after the loss of a datacenter. 0B means unknown.
    "placement.link_capacity" => link_capacity: ByteSize = ByteSize(0), None;

    /// How long a range whose replica was moved for balance is exempt from further such moves.
    "placement.move_cooldown" => move_cooldown: Duration = minutes(10), Some(Duration::ZERO..=days(1));

    /// The maximum number of splits, merges, replica changes and leader transfers that are started per second.
    "placement.operators_per_second" => operators_per_second: u32 = 100, Some(1..=10_000);

    /// Whether one replica satisfies the default policy until a second node joins the cluster. It has no effect after
    /// that. `flotilla start-single-node` sets it in a new cluster.
    "placement.single_node" => single_node: bool = false, None;

    /// The maximum number of snapshots in flight from one datacenter to another.
    "placement.snapshots_per_link_max" => snapshots_per_link_max: u32 = 16, Some(1..=1024);

    /// The maximum number of snapshots that one node receives at a time.
    "placement.snapshots_received_max" => snapshots_received_max: u32 = 2, Some(1..=SNAPSHOTS_RECEIVED_MAX);

    /// The maximum number of snapshots that one node sends at a time.
    "placement.snapshots_sent_max" => snapshots_sent_max: u32 = 4, Some(1..=SNAPSHOTS_SENT_MAX);

    /// How long the parts of a range that was split by load stay apart, even if the load ends.
    "range.load_split_expiry" => load_split_expiry: Duration = minutes(60), Some(Duration::ZERO..=days(365));

    /// The number of requests per second above which a range is split to spread its load. 0 disables these splits.
    "range.load_split_threshold" => load_split_threshold: u32 = 2500, Some(0..=10_000_000);

    /// The size above which a range is split.
    "range.max_size" => range_max_size: ByteSize = ByteSize::mib(256), Some(ByteSize::kib(4)..=ByteSize::gib(8));

    /// How long a range must have been neither split nor busy before it is merged.
    "range.merge_delay" => merge_delay: Duration = minutes(5), Some(Duration::ZERO..=days(365));

    /// Whether cold neighbouring ranges are merged if together they are smaller than a quarter of `range.max_size`.
    "range.merge_enabled" => merge_enabled: bool = true, None;

    /// Maximum number of replication slots. A PostgreSQL subscriber needs one, and two more while it copies tables.
    "slots.max_count" => slots_max_count: u32 = 16, Some(0..=256);

    /// How far a continuous backup or a replication slot may lag before it is lost, and no longer holds back garbage
    /// collection.
    "slots.max_lag" => slots_max_lag: Duration = days(1), Some(Duration::from_secs(30)..=days(30));

    /// The amount of snapshot data per second that each node sends, and receives, at most to move and repair replicas.
    /// A busy node transfers less.
    "snapshot.max_rate" => snapshot_max_rate: ByteSize = ByteSize::mib(128), Some(STORE_RATES);

    /// Whether SQL tables are analyzed in the background after loads, schema changes and large changes.
    "sql.auto_analyze" => auto_analyze: bool = true, None;

    /// How long a node that is cut off from the SQL catalog keeps serving SQL, on the data that it can reach. Schema
    /// changes wait for this long before they commit.
    "sql.cut_off_period" => cut_off_period: Duration = Duration::ZERO, Some(Duration::ZERO..=minutes(30));
}

impl ClusterSettings {
    /// Returns the settings that concern the placement driver.
    #[must_use]
    pub const fn placement(&self) -> flotilla_placement::Settings {
        flotilla_placement::Settings {
            dead_after: self.dead_after,
            balance_replicas: self.balance_replicas,
            balance_leaders: self.balance_leaders,
            snapshots_sent_max: self.snapshots_sent_max,
            snapshots_received_max: self.snapshots_received_max,
            snapshots_per_link_max: self.snapshots_per_link_max,
            operators_per_second: self.operators_per_second,
            move_cooldown: self.move_cooldown,
            merge_ranges: self.merge_enabled,
            merge_delay: self.merge_delay,
            load_split_expiry: self.load_split_expiry,
            range_max_bytes: self.range_max_size.0,
            load_split_requests: self.load_split_threshold,
        }
    }

    /// Returns the settings that concern every store.
    #[must_use]
    pub const fn range(&self) -> RangeSettings {
        RangeSettings {
            range_max_bytes: self.range_max_size.0,
            load_split_requests: self.load_split_threshold,
            gc_ttl: self.gc_ttl,
            gc_bytes_per_second: self.gc_max_rate.0,
            snapshot_bytes_per_second: self.snapshot_max_rate.0,
            check_bytes_per_second: self.consistency_check_max_rate.0,
        }
    }
}

impl Setting {
    /// Looks up a setting by name.
    ///
    /// # Errors
    /// Returns `Invalid`, with the most similar name if there is one, if the setting does not exist.
    pub fn named(name: &str) -> Result<&'static Self, SystemError> {
        SETTINGS.iter().find(|setting| setting.name == name).ok_or_else(|| {
            let advice = match most_similar(name) {
                Some(similar) => format!("did you mean '{similar}'?"),
                None => "`flotilla settings ls` lists all settings".to_owned(),
            };
            SystemError::Invalid(format!("unknown setting '{name}': {advice}"))
        })
    }

    /// Returns what the setting means.
    #[must_use]
    pub fn description(&self) -> &'static str {
        self.doc.trim_start()
    }

    /// Returns the allowed values as `MIN to MAX`, or `None` if every value of the type is allowed.
    #[must_use]
    pub fn bounds(&self) -> Option<String> {
        (self.bounds)()
    }

    /// Returns the default value as text.
    #[must_use]
    pub fn default_value(&self) -> String {
        (self.get)(&ClusterSettings::default())
    }

    /// Checks the type and the bounds of `text`, and returns it in canonical form.
    pub(super) fn validate(&self, text: &str) -> Result<String, SystemError> {
        (self.validate)(text)
            .map_err(|reason| SystemError::Invalid(format!("invalid value '{text}' for {}: {reason}", self.name)))
    }

    /// Sets this setting in `settings`. The bounds are not checked, because a newer version may have widened them.
    pub(super) fn apply(&self, settings: &mut ClusterSettings, text: &str) -> Result<(), String> {
        (self.set)(settings, text).map_err(|reason| format!("{} is '{text}': {reason}", self.name))
    }
}

/// Returns the name of the setting that is most similar to `name`, by the Sørensen–Dice coefficient of their bigrams.
/// Unlike an edit distance, it also finds a name whose prefix was left out or whose words were swapped.
fn most_similar(name: &str) -> Option<&'static str> {
    let name = name.to_lowercase();
    let scored = SETTINGS.iter().map(|setting| (strsim::sorensen_dice(&name, setting.name), setting.name));
    scored.filter(|(score, _)| *score >= 0.4).max_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, name)| name)
}
