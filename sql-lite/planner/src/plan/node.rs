//! The nodes of a plan.

use std::ops::Bound;
use std::sync::Arc;

use flotilla_sql_types::codec::ScanDecoder;
use flotilla_sql_types::schema::{Index, Oid, Table};
use flotilla_types::{Isolation, Strength, Wait};

use super::{Call, Derived, Expr, Modify, ValueRows, Var};

/// A tree that yields rows. Unless stated otherwise, a node yields the variables of its input and keeps its order.
#[derive(Debug, Clone, PartialEq)]
pub enum Plan {
    /// Literal rows. A `SELECT` without `FROM` reads one row that has no columns.
    Values {
        vars: Vec<Var>,
        rows: ValueRows,
    },
    Scan(Box<Scan>),
    /// Reads a table of `pg_catalog` or `information_schema`. `columns` has the position of each variable's column.
    VirtualScan {
        table: Oid,
        alias: String,
        columns: Vec<(usize, Var)>,
        /// The scan visits the relations that any of these finds, or all relations if there are none.
        keys: Vec<VirtualKey>,
        /// A condition on the OID, the name and the schema of a relation. The rows of a relation that fails it are not
        /// built. The conditions from which it was derived remain in a filter.
        relation_filter: Option<Expr>,
    },
    Filter {
        input: Box<Plan>,
        predicate: Expr,
    },
    /// Adds variables to each row. An expression may use the variables before it.
    Compute {
        input: Box<Plan>,
        exprs: Vec<(Var, Expr)>,
    },
    /// Calls set-returning functions for each input row, and yields their rows side by side, padded with NULLs. A
    /// function in `FROM` has an input of one row. `ordinality` counts from 1 for each input row.
    ProjectSet {
        input: Box<Plan>,
        calls: Vec<(Var, Call)>,
        ordinality: Option<Var>,
    },
    Join(Box<Join>),
    Expand(Box<Expand>),
    /// Yields `group_by` and the results of the aggregates, in no particular order. Without `group_by` there is exactly
    /// one row.
    Aggregate {
        input: Box<Plan>,
        group_by: Vec<Var>,
        aggregates: Vec<(Var, AggregateCall)>,
    },
    /// Keeps the first row for each combination of values of `on`.
    Distinct {
        input: Box<Plan>,
        on: Vec<Var>,
    },
    Window(Box<Window>),
    /// A stable sort.
    Sort {
        input: Box<Plan>,
        keys: Vec<SortKey>,
    },
    /// The expressions have type `bigint`, and NULL means no offset or no limit. If `ties` is not empty, the rows that
    /// equal the last one in those variables are kept too.
    Limit {
        input: Box<Plan>,
        offset: Option<Expr>,
        count: Option<Expr>,
        ties: Vec<Var>,
    },
    /// Yields only `vars`. A union may have more than two inputs.
    SetOperation {
        op: SetOperator,
        all: bool,
        inputs: Vec<Branch>,
        vars: Vec<Var>,
    },
    /// Defines materialised CTEs for `input` and for later CTEs. Their rows are computed on demand, and once each time
    /// that this node is started. A CTE that modifies data runs to its end even if nothing reads it.
    With {
        ctes: Vec<Cte>,
        input: Box<Plan>,
    },
    /// Reads a CTE of an enclosing `With`, or the working table of an enclosing `Recursive`. `vars` has one variable
    /// for each of its columns.
    CteScan {
        cte: CteId,
        vars: Vec<Var>,
    },
    Recursive(Box<Recursive>),
    /// Yields the rows of a `security_barrier` view. The optimizer moves only leakproof conditions below this node, so
    /// no other expression of the query is evaluated on a row that the view hides.
    Barrier {
        input: Box<Plan>,
        view: Oid,
    },
    /// Runs `input` on the leaseholders' nodes, separately for each part of its scan, and yields the results in the
    /// order of the scan. `input` is a chain of filters and computations over a scan, optionally below an aggregation
    /// or a sort with a limit. Any division into parts, including none, gives the statement the same result. Yields
    /// only `columns`, which are variables of `input`.
    Gather {
        input: Box<Plan>,
        columns: Vec<Var>,
    },
    /// Locks the table rows from which each input row was read. With `Wait::Skip`, drops the row if one is locked.
    /// Under READ COMMITTED, yields the newest version of a changed row if that still satisfies the input's conditions.
    Lock {
        input: Box<Plan>,
        targets: Vec<LockTarget>,
    },
    Modify(Box<Modify>),
}

impl Plan {
    /// Returns a plan that yields one row without columns.
    pub(crate) fn one_row() -> Self {
        Self::Values { vars: Vec::new(), rows: vec![Vec::new()].into() }
    }

    /// Returns the input of the `row_number() OVER ()` that this node is, or by whose result it groups the rows of a
    /// left join. Each row of the node then continues one row of that input. Decorrelated subqueries have these forms.
    pub fn numbered_input(&self) -> Option<&Self> {
        match self {
            Self::Window(window) if window.partition_by.is_empty() && window.order_by.is_empty() => {
                matches!(&window.calls[..], [(_, it)] if it.call.function.name == "row_number").then_some(&window.input)
            }
            Self::Aggregate { input, group_by, .. } => match &**input {
                Self::Join(join) if join.kind == JoinKind::Left && matches!(join.left, Self::Window(_)) => {
                    join.left.numbered_input().filter(|_| group_by.starts_with(&join.left.produced_vars()))
                }
                _ => None,
            },
            _ => None,
        }
    }

    /// Adds a filter on top of the plan, unless `predicate` is `None`.
    pub(crate) fn filter(self, predicate: Option<Expr>) -> Self {
        match predicate {
            Some(predicate) => Self::Filter { input: Box::new(self), predicate },
            None => self,
        }
    }
}

/// Restricts a `VirtualScan` to the rows about some relations. Like a [`KeyRange`], it is evaluated when the scan
/// starts, and the conditions from which it was derived remain in a filter.
#[derive(Debug, Clone, PartialEq)]
pub struct VirtualKey {
    /// The position in `VirtualTable::keys`.
    pub position: usize,
    pub test: KeyTest,
    pub value: Expr,
    /// The name or the OID of the schema, if the key is a name and a condition gives it.
    pub schema: Option<Expr>,
    /// Whether the key is a name and `schema` is `None`.
    pub(crate) searches_all_schemas: bool,
}

/// How a column is compared with [`VirtualKey::value`], from the most to the least selective.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeyTest {
    /// `column = value`.
    Equal,
    /// `column = ANY (value)`.
    AnyOf,
    /// `column LIKE value`. Only the text at the start of the pattern narrows the search.
    Like,
    /// `column ~ value`, likewise.
    Matches,
}

impl KeyTest {
    pub(crate) const fn is_pattern(self) -> bool {
        matches!(self, Self::Like | Self::Matches)
    }
}

/// Reads a table through one of its indexes, in the order of that index. If the index does not cover `columns`, the
/// rows are fetched from the primary index. A table that is homed by row has that order only with `is_ordered`.
#[derive(Debug, Clone, PartialEq)]
pub struct Scan {
    pub table: Arc<Table>,
    pub alias: String,
    /// The position in the table of each variable's column.
    pub columns: Vec<(usize, Var)>,
    /// The position in `Table::indexes`.
    pub index: usize,
    /// The scan reads the union of these, and yields each row once. They may contain more rows than the query wants,
    /// so the conditions from which they were derived remain in a filter or a join.
    pub ranges: Vec<KeyRange>,
    /// The regions to read if the table is homed by row. Like a range, this is evaluated when the scan starts, and its
    /// condition remains.
    pub regions: Regions,
    pub reverse: bool,
    /// Whether the plan relies on the order of the rows.
    pub(crate) is_ordered: bool,
    /// The lock to take while reading. Only for the primary index, and only if every range gives all key columns.
    pub lock: Option<Strength>,
    /// Like `lock`, but it does the work of a `Lock` node above the scan, and only above READ COMMITTED. It also locks
    /// rows that the statement does not return, for which READ COMMITTED must not wait.
    pub early_lock: Option<Strength>,
    pub wait: Wait,
    /// Whether the statement changes the rows. It then depends on all their columns, not only on `columns`, so that two
    /// writers of a row conflict.
    pub(crate) is_target: bool,
    /// The decoders for the primary index, and for the scanned index if that is another.
    pub(crate) decoders: [Derived<Arc<ScanDecoder>>; 2],
}

impl Scan {
    /// Returns whether this is what PostgreSQL calls a sequential scan: one of all rows, in the order of storage.
    pub fn is_sequential(&self) -> bool {
        self.index == 0 && !self.reverse && self.ranges.iter().any(KeyRange::is_full)
    }

    /// Returns a scan of the whole table.
    pub(crate) fn full(table: Arc<Table>, alias: String, columns: Vec<(usize, Var)>) -> Self {
        let ranges = vec![KeyRange { prefix: Vec::new(), lower: Bound::Unbounded, upper: Bound::Unbounded }];
        Self {
            table,
            alias,
            columns,
            index: 0,
            ranges,
            regions: Regions::All,
            reverse: false,
            is_ordered: false,
            lock: None,
            early_lock: None,
            wait: Wait::Block,
            is_target: false,
            decoders: Default::default(),
        }
    }

    /// Returns the lock that the scan takes at an isolation level. It takes no early lock with several lists of values,
    /// because it reads spans instead of keys if those have too many combinations.
    pub fn lock_at(&self, isolation: Isolation) -> Option<Strength> {
        let lists = |range: &KeyRange| range.prefix.iter().filter(|it| matches!(it, KeyValues::AnyOf(_))).count();
        let is_early = || isolation != Isolation::ReadCommitted && self.ranges.iter().all(|range| lists(range) <= 1);
        self.lock.or_else(|| self.early_lock.filter(|_| is_early()))
    }

    /// Returns whether the scan may read more than one region of a table that is homed by row.
    pub fn has_several_regions(&self) -> bool {
        self.table.homing.is_some() && !matches!(self.regions, Regions::One(_))
    }

    /// Returns whether the scan has to merge several regions into the order of the index.
    pub fn is_merged(&self) -> bool {
        self.is_ordered && self.has_several_regions()
    }

    /// Returns whether the scan looks up unique keys whose regions are unknown. It then reads other regions only for
    /// the keys that the gateway's region does not have.
    pub fn is_local_first(&self) -> bool {
        let is_point = |range: &KeyRange| range.is_point(&self.table.indexes[self.index]);
        self.table.homing.is_some()
            && matches!(self.regions, Regions::All | Regions::Matching { is_invariant: true, .. })
            && self.ranges.iter().all(is_point)
    }

    /// Returns whether the index has all columns that the scan reads.
    pub fn is_covering(&self) -> bool {
        self.index == 0 || self.is_covered_by(&self.table.indexes[self.index])
    }

    /// Returns whether `index` has all columns on which the scan depends.
    pub(crate) fn is_covered_by(&self, index: &Index) -> bool {
        let covers = |position: usize| self.table.covers(index, self.table.columns[position].id);
        if self.is_target {
            (0..self.table.columns.len()).all(covers)
        } else {
            self.columns.iter().all(|it| covers(it.0))
        }
    }
}

/// A part of an index. Its expressions are evaluated when the scan starts, so they may use parameters and the variables
/// of enclosing plans. Their values have the `Datum` variant of the key, but may lie outside the range of its type.
#[derive(Debug, Clone, PartialEq)]
pub struct KeyRange {
    /// The values of the first keys of the index.
    pub prefix: Vec<KeyValues>,
    /// The bounds of the next key, in the order of values. A bound that is NULL makes the range empty.
    pub lower: Bound<Expr>,
    pub upper: Bound<Expr>,
}

impl KeyRange {
    /// Returns whether the range is the whole index.
    pub(crate) fn is_full(&self) -> bool {
        self.prefix.is_empty() && !self.has_bounds()
    }

    /// Returns whether the range consists of point lookups: it gives non-NULL values for all keys of a unique index.
    /// With `= ANY`, there can be several lookups.
    pub(crate) fn is_point(&self, index: &Index) -> bool {
        index.unique && self.prefix.len() == index.keys.len() && !self.prefix.contains(&KeyValues::Null)
    }

    pub const fn has_bounds(&self) -> bool {
        !matches!((&self.lower, &self.upper), (Bound::Unbounded, Bound::Unbounded))
    }

    /// Returns the expressions of the values and the bounds.
    pub(crate) fn exprs(&self) -> impl Iterator<Item = &Expr> {
        let prefix = self.prefix.iter().filter_map(|values| match values {
            KeyValues::Equal(expr) | KeyValues::AnyOf(expr) => Some(expr),
            KeyValues::Null => None,
        });
        let bounds = [&self.lower, &self.upper].into_iter().filter_map(|bound| match bound {
            Bound::Included(expr) | Bound::Excluded(expr) => Some(expr),
            Bound::Unbounded => None,
        });
        prefix.chain(bounds)
    }

    /// Returns whether a key can have one of several values.
    pub fn has_list(&self) -> bool {
        self.prefix.iter().any(|values| matches!(values, KeyValues::AnyOf(_)))
    }
}

/// The regions that can have rows for a scan.
#[derive(Debug, Clone, PartialEq, Default)]
pub enum Regions {
    #[default]
    All,
    One(Expr),
    Matching {
        /// For each region of the table, an immediate condition that holds if any of its rows passes the filter.
        conditions: Vec<Expr>,
        /// Whether each condition has one value throughout an execution.
        is_invariant: bool,
    },
}

impl Regions {
    pub fn exprs(&self) -> &[Expr] {
        match self {
            Self::All => &[],
            Self::One(value) => std::slice::from_ref(value),
            Self::Matching { conditions, .. } => conditions,
        }
    }
}

#[derive(Debug, Clone, PartialEq)]
pub enum KeyValues {
    /// `key = value`, which NULL does not satisfy.
    Equal(Expr),
    /// `key = ANY (array)`.
    AnyOf(Expr),
    /// `key IS NULL`.
    Null,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Join {
    pub kind: JoinKind,
    pub left: Plan,
    pub right: Plan,
    /// The condition for a match, in addition to the keys of a hash join.
    pub condition: Option<Expr>,
    pub method: JoinMethod,
}

/// The binder turns a right join into a left join.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JoinKind {
    Inner,
    Left,
    Full,
    /// Yields the left rows that have a match, each with its first one. Only a `Lock` node uses that match.
    Semi,
    /// Yields the left rows that have no match.
    Anti,
}

#[derive(Debug, Clone, PartialEq)]
pub enum JoinMethod {
    /// Compares every pair, and keeps the order of the left side. If the right side uses variables of the left side
    /// (`LATERAL`), it runs once for each left row. Otherwise it runs once and is materialised.
    NestedLoop,
    /// Matches the rows whose keys are equal and not NULL. The sides are independent, and the order is unspecified.
    /// The table is built on the right side, unless a left, semi or anti join has `builds_left`.
    Hash { left_keys: Vec<Expr>, right_keys: Vec<Expr>, builds_left: bool },
    /// Like `NestedLoop`, but the ranges of the right side's [`Plan::leading_scan`] use variables of the left side, and
    /// are read for a batch of left rows at a time. The right side is usually just that scan. Not for full joins.
    Lookup,
}

/// Yields each input row once for each grouping set, for the aggregation above it.
///
/// A set without any key has a group even if the input is empty. In that case, the node yields one row for each such
/// set, in which the variables of the input are NULL. The filters of the aggregates reject that row.
#[derive(Debug, Clone, PartialEq)]
pub struct Expand {
    pub input: Plan,
    /// The keys that all sets have, which are variables of the input.
    pub(crate) shared: Vec<Var>,
    /// The other keys. The first variable has the value of the second in the sets that have the key, and else is NULL.
    pub keys: Vec<(Var, Var)>,
    /// For each set, the positions of its `keys` in ascending order. There are at least two sets, which may be equal.
    pub sets: Vec<Vec<usize>>,
    /// The number of the set, from 1.
    pub number: Var,
}

impl Expand {
    pub fn has_empty_set(&self) -> bool {
        self.shared.is_empty() && self.sets.iter().any(Vec::is_empty)
    }

    /// Returns the variables of the input that are the keys of `set`.
    pub fn sources_of(&self, set: &[usize]) -> Vec<Var> {
        self.shared.iter().copied().chain(set.iter().map(|key| self.keys[*key].1)).collect()
    }
}

/// An aggregate, or any function in a window.
#[derive(Debug, Clone, PartialEq)]
pub struct AggregateCall {
    pub call: Call,
    pub distinct: bool,
    pub order_by: Vec<SortKey>,
    pub filter: Option<Expr>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SortKey {
    pub var: Var,
    pub descending: bool,
    pub nulls_first: bool,
}

/// Adds the results of window functions to each row. Yields the rows sorted by `partition_by` and then `order_by`.
#[derive(Debug, Clone, PartialEq)]
pub struct Window {
    pub input: Plan,
    pub partition_by: Vec<Var>,
    pub order_by: Vec<SortKey>,
    pub frame: Frame,
    pub calls: Vec<(Var, AggregateCall)>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Frame {
    pub unit: FrameUnit,
    pub start: FrameBound,
    pub end: FrameBound,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FrameUnit {
    Rows,
    Range,
    Groups,
}

#[derive(Debug, Clone, PartialEq)]
pub enum FrameBound {
    /// `UNBOUNDED PRECEDING` as a start, and `UNBOUNDED FOLLOWING` as an end.
    Unbounded,
    CurrentRow,
    /// `count` uses no variable of the input. It is a `bigint` for `ROWS` and `GROUPS`. For `RANGE`, it is an interval
    /// or has the `Datum` variant of the only sort key.
    Offset {
        preceding: bool,
        count: Expr,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SetOperator {
    Union,
    Intersect,
    Except,
}

/// A plan, and the variables that are its columns.
#[derive(Debug, Clone, PartialEq)]
pub struct Branch {
    pub plan: Plan,
    pub columns: Vec<Var>,
}

/// Identifies a CTE or a working table within its statement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CteId(pub usize);

#[derive(Debug, Clone, PartialEq)]
pub struct Cte {
    pub id: CteId,
    pub name: String,
    pub body: Branch,
    /// Whether the statement says `MATERIALIZED`, so that all columns are computed.
    pub(crate) is_marked_materialized: bool,
}

/// A recursive union. It yields the rows of `initial`, and then repeats `step` on the rows that the previous round
/// yielded, until there are none. Yields only `vars`.
#[derive(Debug, Clone, PartialEq)]
pub struct Recursive {
    pub working_table: CteId,
    pub initial: Branch,
    pub step: Branch,
    /// Whether rows that were already yielded are yielded again.
    pub all: bool,
    pub vars: Vec<Var>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct LockTarget {
    pub table: Arc<Table>,
    /// The variables of the primary index's key columns, in the order of the index, followed by that of the region
    /// column if the table is homed by row.
    pub key: Vec<Var>,
    pub strength: Strength,
    /// For an `UPDATE`, whether it changes a key column of the row, which is then locked with `Strength::Removal`. The
    /// expression is stable, and has no subqueries.
    pub changes_key: Option<Expr>,
    pub wait: Wait,
}
