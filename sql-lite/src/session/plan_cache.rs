//! The node's cache of parsed and planned statements (docs/design/sql.md, "The plan cache").
//!
//! ```text
//!  user ─► shape (the text without its literals) ─► variants: one for each environment, each set of fixed literals,
//!                                                             and each order of magnitude of the estimates
//! ```
//!
//! Users share nothing. When the cache is full, the user with the most bytes loses their least recently used shapes.
//!
//! A plan records the names and descriptors that planning has read, and stays valid in each catalog version in which
//! those are the same. An outdated plan keeps old descriptors in memory. Finding all such plans takes a pass over the
//! cache, which is therefore made only when the descriptors that were replaced since the last one are large enough.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use flotilla_sql_functions::context::{Environment, LaterCatalog, MemoryBudget, Pushdown, Reservation};
use flotilla_sql_functions::parse::{Ast, Shape};
use flotilla_sql_planner::optimize::{Arguments, Assumptions};
use flotilla_sql_planner::plan::{LiteralUses, Statement};
use flotilla_sql_types::schema::{DescriptorCharge, Oid, Reads, SnapshotIdentity, StatisticsVersion};
use flotilla_sql_types::value::{Datum, TextStyle, Type};
use flotilla_types::budget::{Budget, Consumer};
use parking_lot::Mutex;
use smallvec::SmallVec;

use super::rows::{Columns, output_columns};

/// The node's SQL memory divided by this is the size of the cache.
const CACHE_DIVISOR: usize = 16;
/// The size of the cache divided by this is the maximum size of a variant.
const VARIANT_DIVISOR: usize = 16;
/// The bytes in the cache divided by this is the size of the old descriptors that outdated plans may keep.
const REPLACED_DIVISOR: usize = 16;
/// Maximum number of variants of a shape. A lookup tries all of them.
const VARIANTS_MAX: usize = 128;
/// The memory of a variant apart from its texts and its plan, in bytes.
const VARIANT_BYTES: usize = 2 << 10;

/// The environment in which a statement is planned.
pub(super) struct Scope {
    pub(super) env: Environment,
    /// The catalog version of `env.snapshot`, or `None` if that has uncommitted changes.
    pub(super) version: Option<u64>,
    pub(super) cache: Arc<PlanCache>,
    /// Whether the plan may come from the cache, and may have literals in place of constants.
    pub(super) may_share: bool,
}

impl Scope {
    pub(super) fn new(env: Environment, version: Option<u64>, cache: &Arc<PlanCache>) -> Self {
        Self {
            may_share: env.settings.enable_plan_cache && env.roles.is_committed(),
            env,
            version,
            cache: Arc::clone(cache),
        }
    }
}

/// A plan, with everything that it was derived from except the user and the text.
pub(super) struct CachedPlan {
    pub(super) statement: Arc<Statement>,
    /// Empty if the statement returns no rows.
    pub(super) columns: Columns,
    /// The memory that is charged to the cache instead of to a session, in bytes.
    pub(super) shared_bytes: usize,
    has_literals: bool,
    assumptions: Assumptions,
    declared: Option<Vec<Type>>,
    database: Oid,
    snapshot: SnapshotIdentity,
    reads: Reads,
    /// The latest catalog version in which `reads` are known to hold. `None` if planning saw uncommitted changes
    /// or temporary objects.
    version: Option<AtomicU64>,
    /// See [`later_changes`].
    later: Option<(SnapshotIdentity, bool)>,
    awaits_repair: bool,
    /// The memory of the descriptors that the plan refers to, which may have been replaced since.
    _descriptors: Vec<DescriptorCharge>,
    /// The relations that the statement uses, and the statistics that each had.
    statistics: Vec<(Oid, Option<StatisticsVersion>)>,
    /// `None` if planning saw uncommitted changes of roles. Such a plan is not used again.
    roles_version: Option<u64>,
    /// The role for which names were resolved. The cache is that of the user who has logged in.
    role: Arc<str>,
    search_path: Arc<[String]>,
    time_zone: String,
    extra_float_digits: i32,
    style: TextStyle,
    enable_optimizer: bool,
    pushdown: Pushdown,
}

impl CachedPlan {
    pub(super) fn new(
        (statement, assumptions): (Statement, Assumptions),
        reads: Reads,
        has_literals: bool,
        types: Option<&[Type]>,
        scope: &Scope,
    ) -> Self {
        let env = &scope.env;
        let relations: BTreeSet<Oid> = statement.accesses.iter().map(|access| access.relation).collect();
        Self {
            statistics: relations.into_iter().map(|id| (id, env.statistics.version(id))).collect(),
            _descriptors: statement.accesses.iter().filter_map(|it| env.snapshot.charge_of(it.relation)).collect(),
            columns: output_columns(&statement).unwrap_or_default(),
            statement: Arc::new(statement),
            shared_bytes: 0,
            has_literals,
            assumptions,
            declared: types.map(<[Type]>::to_vec),
            database: env.database,
            snapshot: env.snapshot.identity().clone(),
            version: scope.version.filter(|_| !reads.has_temporary_objects()).map(AtomicU64::new),
            later: later_changes(&reads, env),
            reads,
            awaits_repair: env.awaits_repair,
            roles_version: env.roles.is_committed().then(|| env.roles.version()),
            role: Arc::clone(&env.user),
            search_path: Arc::clone(&env.settings.search_path),
            time_zone: env.settings.time_zone.name().to_owned(),
            extra_float_digits: env.settings.extra_float_digits,
            style: env.settings.style,
            enable_optimizer: env.settings.enable_optimizer,
            pushdown: env.settings.pushdown,
        }
    }

    pub(super) fn column_bytes(&self) -> usize {
        self.columns.iter().map(|column| size_of_val(column) + column.name.len()).sum()
    }

    /// Returns whether planning in `scope` with the parameter types `types` would give this plan.
    pub(super) fn is_valid(&self, types: Option<&[Type]>, scope: &Scope) -> bool {
        let (env, settings) = (&scope.env, &scope.env.settings);
        self.database == env.database
            && (self.declared.as_deref() == types || types.unwrap_or_default() == self.statement.parameters.as_slice())
            && (self.snapshot == *env.snapshot.identity() || self.holds_in(scope))
            && self.later == later_changes(&self.reads, env)
            && self.awaits_repair == env.awaits_repair
            && self.statistics.iter().all(|(id, version)| env.statistics.version(*id) == *version)
            && env.roles.is_committed()
            && self.roles_version == Some(env.roles.version())
            && self.role == env.user
            && self.search_path == settings.search_path
            && self.time_zone == settings.time_zone.name()
            && self.extra_float_digits == settings.extra_float_digits
            && self.style == settings.style
            && self.enable_optimizer == settings.enable_optimizer
            && self.pushdown == settings.pushdown
            && (scope.may_share || !self.has_literals)
    }

    /// Returns whether the catalog of `scope` is a committed one that has what planning has read.
    fn holds_in(&self, scope: &Scope) -> bool {
        let (Some(checked), Some(version)) = (&self.version, scope.version) else { return false };
        // The temporary relations of a session may shadow names in any version.
        if checked.load(Ordering::Relaxed) == version && !scope.env.snapshot.has_temporary_schema() {
            return true;
        }
        let holds = self.reads.hold_in(&scope.env.snapshot);
        if holds {
            checked.fetch_max(version, Ordering::Relaxed);
        }
        holds
    }

    /// Returns whether the plan has to be checked with [`Self::suits`].
    pub(super) fn has_assumptions(&self) -> bool {
        !self.assumptions.is_empty()
    }

    /// Returns whether the estimates of the plan roughly hold for `values`, which `Literal::append_to` has made of
    /// `parameters` parameters and the literals. Any plan will do for a statement that is only being prepared.
    pub(super) fn suits(&self, values: &[Datum], parameters: usize, env: &Environment) -> bool {
        parameters < self.statement.parameters.len()
            || self.assumptions.hold(Arguments { values, has_parameters: true }, env)
    }

    /// Returns whether `newer` was planned for the same relations with other statistics.
    fn is_replaced_by(&self, newer: &Self) -> bool {
        self.statistics != newer.statistics
            && self.statistics.iter().map(|(id, _)| id).eq(newer.statistics.iter().map(|(id, _)| id))
    }
}

/// Identifies the current catalog of a statement that works on an earlier one, if an object in `reads` has changed
/// since. Planning then depends on both.
fn later_changes(reads: &Reads, env: &Environment) -> Option<(SnapshotIdentity, bool)> {
    env.later.as_ref().filter(|later| !reads.hold_in(&later.snapshot)).map(LaterCatalog::identity)
}

/// A statement to look up or to insert.
pub(super) struct CacheKey<'a> {
    pub(super) user: &'a Arc<str>,
    pub(super) text: &'a str,
    pub(super) shape: &'a Shape,
}

/// The result of parsing a statement, as far as it does not depend on the variable literals.
pub(super) struct Syntax {
    /// The tree of a utility statement. For a statement with a plan, it is an empty one of the same kind.
    pub(super) ast: Ast,
    /// The memory of the tree of a utility statement, in bytes.
    pub(super) tree_bytes: usize,
    pub(super) as_of: Option<String>,
    pub(super) normalized: Arc<str>,
}

/// The statements of one shape that have the same syntax and plan.
pub(super) struct Variant {
    /// The positions and values of the literals on which the syntax or the plan depends.
    fixed: Vec<(usize, String)>,
    pub(super) syntax: Syntax,
    pub(super) uses: LiteralUses,
    /// `None` for a utility statement.
    pub(super) plan: Option<Arc<CachedPlan>>,
}

impl Variant {
    fn new(key: &CacheKey<'_>, syntax: Syntax, uses: LiteralUses) -> Self {
        let literals = &key.shape.literals;
        let with_value = |position: usize| (position, literals[position].text(key.text).into_owned());
        let fixed = uses.fixed_tokens(literals.len()).map(with_value).collect();
        Self { fixed, syntax, uses, plan: None }
    }

    pub(super) fn matches(&self, key: &CacheKey<'_>) -> bool {
        self.fixed.iter().all(|(position, value)| key.shape.literals[*position].text(key.text) == value.as_str())
    }

    /// Estimates the memory without that of the statement, in bytes.
    fn size_bytes(&self, key: &CacheKey<'_>) -> usize {
        let path = self.plan.iter().flat_map(|plan| plan.search_path.iter());
        let texts = self.fixed.iter().map(|(_, value)| value).chain(&self.syntax.as_of).chain(path);
        let text_bytes: usize = texts.map(|text| size_of::<(usize, String)>() + text.len()).sum();
        let syntax_bytes = self.syntax.tree_bytes + self.syntax.normalized.len();
        let read_bytes = self.plan.as_ref().map_or(0, |plan| plan.reads.size_bytes() + plan.column_bytes());
        VARIANT_BYTES + key.shape.text.len() + text_bytes + syntax_bytes + read_bytes + self.uses.size_bytes()
    }
}

/// The work that a node has done on statements since it started, and the size of its plan cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlanCacheTotals {
    /// The number of query strings that were passed to the parser.
    pub parses: u64,
    /// The number of statements that were planned.
    pub plans: u64,
    /// The estimated size of the cache, in bytes.
    pub bytes: usize,
}

pub(super) struct PlanCache {
    budget: Budget,
    bytes_max: usize,
    entries: Mutex<Entries>,
    parses: AtomicU64,
    plans: AtomicU64,
}

#[derive(Default)]
struct Entries {
    users: BTreeMap<Arc<str>, UserEntries>,
    /// The latest catalog version for which a plan was inserted.
    version: u64,
    /// `Snapshot::replaced_bytes` at the last removal of all outdated plans.
    replaced_bytes: usize,
    /// Counts the uses of entries, to order them.
    clock: u64,
}

struct UserEntries {
    /// Is part of the user's share of the node's SQL memory.
    memory: MemoryBudget,
    bytes: usize,
    shapes: BTreeMap<String, Entry>,
}

#[derive(Default)]
struct Entry {
    used_at: u64,
    /// The newest comes first.
    variants: VecDeque<Stored>,
}

struct Stored {
    variant: Arc<Variant>,
    /// The size of the variant with its plan, which has its own reservations.
    bytes: usize,
    _memory: Reservation,
}

impl Stored {
    fn is_outdated_in(&self, scope: &Scope) -> bool {
        self.variant.plan.as_ref().is_some_and(|plan| !plan.holds_in(scope))
    }
}

impl PlanCache {
    /// Creates a cache that takes a part of `budget`, the node's SQL memory.
    pub(super) fn new(budget: Budget) -> Self {
        let (parses, plans) = (AtomicU64::new(0), AtomicU64::new(0));
        Self { bytes_max: budget.limit() / CACHE_DIVISOR, budget, entries: Mutex::default(), parses, plans }
    }

    /// Returns the first of [`Self::variants`] whose fixed literals are those of `key`, and for which `accepts` holds.
    pub(super) fn find(&self, key: &CacheKey<'_>, accepts: impl Fn(&Variant) -> bool) -> Option<Arc<Variant>> {
        self.variants(key).into_iter().find(|variant| variant.matches(key) && accepts(variant))
    }

    /// Returns the variants of the shape of `key`, newest first. Comparing their literals can take long, so that is
    /// done without the lock.
    pub(super) fn variants(&self, key: &CacheKey<'_>) -> SmallVec<Arc<Variant>, 4> {
        let Entries { users, clock, .. } = &mut *self.entries.lock();
        let entry = users.get_mut(key.user).and_then(|user| user.shapes.get_mut(&key.shape.text));
        let Some(entry) = entry else { return SmallVec::new() };
        *clock += 1;
        entry.used_at = *clock;
        entry.variants.iter().map(|stored| Arc::clone(&stored.variant)).collect()
    }

    /// Adds a statement without a plan, if there is memory for it. All of its literals are fixed.
    pub(super) fn insert_utility(&self, key: &CacheKey<'_>, syntax: Syntax) {
        self.insert(key, Variant::new(key, syntax, LiteralUses::default()), self.memory_of(key.user), None);
    }

    /// Adds `plan` and moves its memory from the session to the cache, unless it is too large or out of date.
    pub(super) fn insert_plan(
        &self,
        key: &CacheKey<'_>,
        syntax: Syntax,
        uses: LiteralUses,
        mut plan: CachedPlan,
        scope: &Scope,
    ) -> Arc<CachedPlan> {
        if uses.has_current_time || plan.version.is_none() || !self.advance_to(scope) {
            return Arc::new(plan);
        }
        let memory = self.memory_of(key.user);
        let mut reservations = Arc::get_mut(&mut plan.statement).map(Statement::reservations).unwrap_or_default();
        let bytes: usize = reservations.iter().map(|reservation| reservation.bytes()).sum();
        if bytes > self.bytes_max / VARIANT_DIVISOR || reservations.iter_mut().any(|it| it.move_to(&memory).is_err()) {
            return Arc::new(plan);
        }
        plan.shared_bytes = bytes;
        let plan = Arc::new(plan);
        let variant = Variant { plan: Some(Arc::clone(&plan)), ..Variant::new(key, syntax, uses) };
        self.insert(key, variant, memory, Some(scope));
        plan
    }

    /// Notes the catalog version of `scope`, and returns whether it is a committed one and the latest.
    fn advance_to(&self, scope: &Scope) -> bool {
        let Some(version) = scope.version else { return false };
        let mut entries = self.entries.lock();
        if version <= entries.version {
            return version == entries.version;
        }
        entries.version = version;
        let outdated = entries.take_outdated(scope);
        // Freeing many plans should not hold up the lookups.
        drop(entries);
        drop(outdated);
        true
    }

    fn memory_of(&self, user: &Arc<str>) -> MemoryBudget {
        let known = self.entries.lock().users.get(user).map(|entries| entries.memory.clone());
        // Not even the plans of an administrator may use the administrators' reserve.
        known.unwrap_or_else(|| MemoryBudget::new(&self.budget.share(&Consumer::user(user, false))))
    }

    /// `scope` is the one in which the variant was planned, if it has a plan.
    fn insert(&self, key: &CacheKey<'_>, variant: Variant, memory: MemoryBudget, scope: Option<&Scope>) {
        let own_bytes = variant.size_bytes(key);
        let bytes = own_bytes + variant.plan.as_ref().map_or(0, |plan| plan.shared_bytes);
        let Ok(_memory) = memory.reserve_bytes(own_bytes) else { return };
        let entries = &mut *self.entries.lock();
        let is_outdated = scope.is_some_and(|scope| scope.version != Some(entries.version));
        if is_outdated || bytes > self.bytes_max / VARIANT_DIVISOR {
            return;
        }
        let new_user = || UserEntries { memory, bytes: 0, shapes: BTreeMap::new() };
        let user = entries.users.entry(Arc::clone(key.user)).or_insert_with(new_user);
        let entry = user.shapes.entry(key.shape.text.clone()).or_default();
        entries.clock += 1;
        entry.used_at = entries.clock;
        // A lookup tries all variants, so outdated ones would make it slower with each `ANALYZE` and each `ALTER`.
        entry.variants.retain(|old| {
            let plans = old.variant.plan.as_ref().zip(variant.plan.as_ref());
            let is_replaced = plans.is_some_and(|(old, new)| old.is_replaced_by(new))
                || scope.is_some_and(|scope| old.is_outdated_in(scope));
            user.bytes -= if is_replaced { old.bytes } else { 0 };
            !is_replaced
        });
        entry.variants.push_front(Stored { variant: Arc::new(variant), bytes, _memory });
        user.bytes += bytes;
        if entry.variants.len() > VARIANTS_MAX {
            user.bytes -= entry.variants.pop_back().map_or(0, |oldest| oldest.bytes);
            count_evictions(1);
        }
        while entries.bytes() > self.bytes_max {
            entries.evict();
        }
    }

    pub(super) fn count_parse(&self) {
        self.parses.fetch_add(1, Ordering::Relaxed);
        metrics::counter!("flotilla_sql_parses_total").increment(1);
    }

    pub(super) fn count_plan(&self) {
        self.plans.fetch_add(1, Ordering::Relaxed);
        metrics::counter!("flotilla_sql_plans_total").increment(1);
    }

    pub(super) fn totals(&self) -> PlanCacheTotals {
        let (parses, plans) = (self.parses.load(Ordering::Relaxed), self.plans.load(Ordering::Relaxed));
        PlanCacheTotals { parses, plans, bytes: self.entries.lock().bytes() }
    }

    /// Returns what the cache has taken from the node's SQL memory, in bytes.
    pub(super) fn reserved_bytes(&self) -> usize {
        self.entries.lock().users.values().map(|user| user.memory.used_bytes()).sum()
    }
}

impl Entries {
    fn bytes(&self) -> usize {
        self.users.values().map(|user| user.bytes).sum()
    }

    /// Removes and returns the plans that are outdated in `scope`, if they may keep too many old descriptors.
    fn take_outdated(&mut self, scope: &Scope) -> Vec<Stored> {
        let replaced = scope.env.snapshot.replaced_bytes();
        if replaced.abs_diff(self.replaced_bytes) <= self.bytes() / REPLACED_DIVISOR {
            return Vec::new();
        }
        self.replaced_bytes = replaced;
        let mut outdated = Vec::new();
        for user in self.users.values_mut() {
            user.shapes.retain(|_, entry| {
                for stored in std::mem::take(&mut entry.variants) {
                    if stored.is_outdated_in(scope) {
                        user.bytes -= stored.bytes;
                        outdated.push(stored);
                    } else {
                        entry.variants.push_back(stored);
                    }
                }
                !entry.variants.is_empty()
            });
        }
        self.users.retain(|_, user| !user.shapes.is_empty());
        outdated
    }

    /// Removes the least recently used eighth of the shapes of the user with the most bytes, and at least one.
    fn evict(&mut self) {
        let Some(user) = self.users.values_mut().max_by_key(|user| user.bytes) else { return };
        let mut times: Vec<u64> = user.shapes.values().map(|entry| entry.used_at).collect();
        times.sort_unstable();
        let last_evicted = times[times.len() / 8];
        user.shapes.retain(|_, entry| {
            if entry.used_at <= last_evicted {
                user.bytes -= entry.variants.iter().map(|stored| stored.bytes).sum::<usize>();
                count_evictions(entry.variants.len());
            }
            entry.used_at > last_evicted
        });
        self.users.retain(|_, user| !user.shapes.is_empty());
    }
}

fn count_evictions(variants: usize) {
    metrics::counter!("flotilla_sql_plan_cache_evictions_total").increment(variants as u64);
}

#[cfg(test)]
mod tests {
    use pg_query::NodeEnum;

    use super::*;

    fn with_key<T>(user: &str, text: &str, call: impl FnOnce(&CacheKey<'_>) -> T) -> T {
        call(&CacheKey { user: &Arc::from(user), text, shape: &Shape::of(text).unwrap() })
    }

    fn insert(cache: &PlanCache, user: &str, text: &str) {
        let ast = Ast::Postgres(NodeEnum::SelectStmt(Box::default()));
        let syntax = Syntax { ast, tree_bytes: 0, as_of: None, normalized: Arc::from("") };
        with_key(user, text, |key| cache.insert_utility(key, syntax));
    }

    fn has(cache: &PlanCache, user: &str, text: &str) -> bool {
        with_key(user, text, |key| cache.find(key, |_| true).is_some())
    }

    #[test]
    fn a_user_who_floods_the_cache_evicts_only_their_own_unused_entries() {
        let budget = Budget::new(16 << 20);
        let cache = PlanCache::new(budget.clone());
        insert(&cache, "ann", "SHOW a");
        insert(&cache, "bob", "SHOW b");
        for number in 0..2000 {
            insert(&cache, "bob", &format!("SHOW x{number}"));
            insert(&cache, "bob", &format!("SET x = {number}"));
            assert!(has(&cache, "bob", "SHOW b") && cache.totals().bytes <= 1 << 20, "{:?}", cache.totals());
        }
        assert!(has(&cache, "ann", "SHOW a") && !has(&cache, "bob", "SHOW a") && !has(&cache, "bob", "SHOW x0"));
        assert!(has(&cache, "bob", "SET x = 1999") && !has(&cache, "bob", "SET x = 0"));
        assert!(cache.reserved_bytes() >= cache.totals().bytes && budget.used() == cache.reserved_bytes());
        drop(cache);
        assert_eq!(budget.used(), 0);
    }
}
