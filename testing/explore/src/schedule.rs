//! The dimensions of a schedule. The first value of each is its default, and is the one least likely to abort or to
//! serialize the sessions.
//!
//! To cover a new feature, add a value or a dimension here. The compiler then shows where it needs SQL.

use clap::ValueEnum;

use crate::space::{Dimension, Point, Space};

/// Pairs of selectors. A schedule that matches the first is valid only if it matches the second.
const CONSTRAINTS: [(&str, &str); 6] = [
    ("event=none", "moment=before-finish"),
    ("event=none,pause-a,long-pause-a,pause-b,crash-a", "range=parent"),
    // This statement cannot run in a transaction block.
    ("a=index-concurrently", "a-lock=none"),
    ("a=index-concurrently", "a-savepoint=none"),
    ("b=index-concurrently", "b-lock=none"),
    ("b=index-concurrently", "b-savepoint=none"),
];

/// Groups of dimensions whose values are all combined, with the defaults of the other dimensions.
///
/// A covering array may have a combination only in a schedule in which another value masks it, such as a lock that
/// serializes two statements. These products run the closest interactions undisturbed.
pub const PRODUCTS: [&str; 8] = [
    "parent=* a=* b=*",
    "parent=* a=*-parent,*-child b=*-parent,*-child a-savepoint=retried,repeated",
    "c=none a-lock=row-* b-lock=row-* event=*",
    "c=none a-lock=table-* b-lock=table-* event=none,pause-a,pause-b",
    "c=none a-lock=advisory-* b-lock=advisory-* event=*",
    "c=none a-lock=row-* b-lock=row-update event=crash-leader moment=* work=*",
    "c=none a-lock=table-* b-lock=table-access-exclusive event=pause-a moment=* work=*",
    "c=none a-lock=advisory-* b-lock=advisory-xact event=pause-a moment=* work=*",
];

macro_rules! dimensions {
    ($($field:ident: $values:ty,)*) => {
        /// One value of each dimension. The sessions are called A, B and C, and each runs one transaction.
        #[derive(Debug, Clone, Copy)]
        pub struct Schedule {
            $(pub(crate) $field: $values,)*
        }

        impl Schedule {
            /// Returns the space of all schedules.
            #[must_use]
            pub fn space() -> Space {
                Space::new(vec![$(dimension::<$values>(stringify!($field)),)*], &CONSTRAINTS)
            }

            /// Returns the schedule at a point of [`Self::space`].
            #[must_use]
            pub fn at(point: &Point) -> Self {
                let mut values = point.iter();
                Self { $($field: <$values>::value_variants()[*values.next().expect("a value of each dimension")],)* }
            }
        }
    };
}

dimensions! {
    layout: Layout,
    parent: Locality,
    child: Locality,
    index: ChildIndex,
    foreign_key: ForeignKey,
    rows: InitialRows,
    a: Statement,
    a_lock: Lock,
    a_level: Level,
    a_savepoint: Savepoint,
    b: Statement,
    b_lock: Lock,
    b_level: Level,
    b_savepoint: Savepoint,
    c: ThirdSession,
    c_level: Level,
    work: Work,
    batches: Batches,
    gateways: Gateways,
    order: Order,
    age: Age,
    event: Event,
    range: Range,
    moment: Moment,
}

fn dimension<T: ValueEnum>(field: &str) -> Dimension {
    let values = T::value_variants().iter().filter_map(T::to_possible_value);
    Dimension { name: field.replace('_', "-"), values: values.map(|value| value.get_name().to_owned()).collect() }
}

/// How the tables are divided into ranges. The cluster always has six nodes in three regions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Layout {
    RangePerTable,
    /// The tables share a range, so transactions can commit in one phase.
    OneRange,
    /// The regions are far apart, and the placement driver has placed the ranges and their read leases.
    Wan,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Locality {
    Plain,
    Global,
    Homed,
}

/// The index on the referencing column, whose second key is an expression.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ChildIndex {
    Present,
    Absent,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ForeignKey {
    NoAction,
    Cascade,
    SetNull,
    Deferred,
    /// Refers to a secondary index of the parent.
    ToUnique,
    None,
}

/// Unless the tables are empty, parent 1 has no child, parent 2 has the children, and parent 3 does not exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum InitialRows {
    OneChild,
    TwoChildren,
    NoChildren,
    Empty,
}

/// The main statement of a session. `statements.rs` has the SQL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Statement {
    Read,
    InsertParent,
    UpsertParent,
    UpdateParent,
    RekeyParent,
    MoveParent,
    DeleteParent,
    DeleteUnusedParent,
    InsertChild,
    InsertParentAndChild,
    RepointChild,
    /// Changes both the primary key and the region.
    MoveChild,
    DeleteChild,
    Truncate,
    Load,
    TruncateAndLoad,
    Index,
    IndexConcurrently,
    AddForeignKey,
    AddCheck,
    ConstrainDomain,
    /// Gives parent 1 another key.
    RetypeParent,
    Rewrite,
    SwapNames,
    ChangeLocality,
}

/// The lock that a session takes before its statement: on a row of `parent`, on that table, or an advisory lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Lock {
    None,
    RowKeyShare,
    RowShare,
    RowNoKeyUpdate,
    RowUpdate,
    /// The `ROW EXCLUSIVE` lock that a write takes.
    TableImplicit,
    TableAccessShare,
    TableRowShare,
    TableRowExclusive,
    TableShareUpdateExclusive,
    TableShare,
    TableShareRowExclusive,
    TableExclusive,
    TableAccessExclusive,
    AdvisoryXact,
    AdvisoryXactShared,
    AdvisorySession,
    AdvisorySessionShared,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Level {
    ReadCommitted,
    RepeatableRead,
    Serializable,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Savepoint {
    None,
    /// The lock and the statement are in a savepoint that is released.
    Released,
    /// The statement is rolled back, and the lock stays.
    RolledBack,
    /// The lock and the statement are rolled back, and then run again. Nothing may be left of the first attempt.
    Retried,
    /// The lock and the statement run a second time, which is rolled back. That must not weaken the first time.
    Repeated,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ThirdSession {
    DeleteUnusedParent,
    InsertChild,
    ReadOnly,
    None,
}

/// How a session that has a lock adds to the sum in `ledger`, which it has read under the lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Work {
    /// Inserts a row of its own.
    Insert,
    /// Overwrites a common row.
    Update,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Batches {
    Normal,
    /// Statements stream their writes, spill and push scans down, as large ones do.
    Small,
}

/// The nodes to which A and B connect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Gateways {
    Separate,
    Same,
    /// A connects to the leader of the schedule's [`Range`].
    Leader,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Order {
    /// B runs after A's statement, and C before A's commit.
    Nested,
    /// B runs between A's snapshot and A's statement.
    Stale,
    Alternating,
    /// A begins first, but B's statement and commit come first.
    Overtaking,
    /// A and then B run between C's snapshot and C's statement.
    Spanned,
    Serial,
}

impl Order {
    /// Returns the order in which the sessions may run the four parts of their scripts.
    pub(crate) const fn turns(self) -> &'static [u8; 12] {
        match self {
            Self::Nested => b"CAABBBBACCCA",
            Self::Stale => b"ABBBBCAACCAC",
            Self::Alternating => b"ABCABABACBCC",
            Self::Overtaking => b"CABBACABBACC",
            Self::Spanned => b"CAAAABBBBCCC",
            Self::Serial => b"AAAABBBBCCCC",
        }
    }
}

/// How long all sessions are idle after A has begun.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Age {
    /// Not at all, so later commits are uncertain for the open snapshots, and may move them.
    Fresh,
    /// Longer than the maximum clock offset.
    Certain,
    /// Until the open snapshots are below the closed timestamp, and their catalog guards have expired.
    Closed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Event {
    None,
    Split,
    Merge,
    Transfer,
    /// A's node stops for long enough to count as failed.
    PauseA,
    /// A's node stops until its transactions have expired even if nobody waits for them.
    LongPauseA,
    PauseB,
    PauseLeader,
    CrashA,
    CrashLeader,
}

impl Event {
    /// Returns whether the event may fail a transaction. Changes of ranges must not.
    pub(crate) const fn is_fault(self) -> bool {
        !matches!(self, Self::None | Self::Split | Self::Merge | Self::Transfer)
    }
}

/// The range that the event changes, or whose leader it stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Range {
    Parent,
    Child,
    Ledger,
    /// Holds the descriptors and the table locks.
    Catalog,
}

/// When the event happens in A's script. `Commit4` is after the fourth message that follows the start of `COMMIT`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Moment {
    BeforeFinish,
    BeforeStatement,
    AfterStatement,
    BeforeCommit,
    Commit1,
    Commit2,
    Commit4,
    Commit8,
    Commit16,
}
