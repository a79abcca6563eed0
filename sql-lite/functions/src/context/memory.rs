//! Accounting for memory (docs/design/sql.md, "Memory"). A statement over its budget fails. The containers of
//! `spill` move to disk well before that (see [`MemoryBudget::spare_bytes`]).
//!
//! ```text
//!  the node's budget ─► a user's share ─► one session or job ─┬─► what the session keeps: trees, plans, settings
//!                                                             └─► each statement or cursor: rows and values
//! ```
//!
//! A data structure is charged through its [`Reservation`]. A large value is charged from when it is built until
//! nothing refers to it, wherever it was kept (see [`MemoryBudget::track`]). A statement on very large
//! rows gets further memory from a separate budget (see [`MemoryBudget::allow_for_row`]).

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use flotilla_sql_types::codec::{STORED_ROW_BYTES_MAX, ValueBudget};
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::value::Datum;
use flotilla_system::auth::{ADMIN, ROOT};
use flotilla_types::budget::{self, Budget, Consumer, Exhausted, Share};
use parking_lot::Mutex;

use super::SpillSpace;
use super::large_values::{LARGE_BYTES, LargeValues, may_be_large};

/// A reservation takes memory from its budget in multiples of this, so that most rows touch no shared counter.
const GRANULE_BYTES: usize = 4 << 10;
/// The initial size of a reservation is a multiple of this. A session can keep thousands of small reservations that
/// never grow.
const INITIAL_GRANULE_BYTES: usize = 512;
/// The size of a stored row from which a statement gets further memory, in bytes.
pub const LARGE_ROW_BYTES: usize = 1 << 20;
/// That memory, as a multiple of the row's size. Each scan, sort or join has several copies of its current row, which
/// cannot spill.
const ROW_COPIES: usize = 16;
/// The copies that a query without sorts, joins and the like is expected to have.
const STREAMED_ROW_COPIES: usize = 4;
/// The time for which an admitted query counts even if it holds no large row, because it has yet to read it again.
const ADMISSION_TIME_MIN: Duration = Duration::from_secs(1);
/// The time after which it no longer counts, so that an idle cursor or a slow client does not keep others waiting.
const ADMISSION_TIME_MAX: Duration = Duration::from_secs(10);
/// The pool divided by this is what old descriptors may hold while the node has no spare memory. A transaction that
/// began just before a schema change needs a few.
const OLD_DESCRIPTORS_DIVISOR: usize = 16;

/// The memory of a node's SQL layer. Clones share the state.
#[derive(Clone)]
pub struct NodeMemory {
    pub budget: Budget,
    /// The memory for what statements allocate without a reservation while they cannot yield.
    pub temporaries: Budget,
    /// The memory for [`MemoryBudget::allow_for_row`].
    large_rows: Budget,
    /// The disk space for what does not fit in `budget`.
    pub spill: SpillSpace,
    /// The part of `budget` that cached descriptors take, in bytes.
    catalog_bytes: Arc<AtomicUsize>,
    jobs: Arc<Mutex<Vec<Weak<JobMemory>>>>,
    admissions: Arc<Mutex<Vec<Admission>>>,
}

/// A query that [`NodeMemory::try_admit`] has let work on large rows.
struct Admission {
    statement: Weak<Account>,
    consumer: Consumer,
    /// The memory that the query is expected to need.
    bytes: usize,
    since: Duration,
}

impl Admission {
    fn counts(&self, now: Duration) -> bool {
        let age = now.saturating_sub(self.since);
        let is_active =
            |account: Arc<Account>| age < ADMISSION_TIME_MIN || account.used.load(Ordering::Relaxed) >= LARGE_ROW_BYTES;
        age < ADMISSION_TIME_MAX && self.statement.upgrade().is_some_and(is_active)
    }
}

/// The memory of one step of a job.
pub struct JobMemory {
    /// The owner of the table on which the job works.
    pub owner: Arc<str>,
    pub budget: MemoryBudget,
    is_evicted: AtomicBool,
}

/// The reservation for a descriptor in the node's catalog cache. Dropping it releases the memory.
pub struct CachedDescriptor {
    memory: budget::Reservation,
    catalog_bytes: Arc<AtomicUsize>,
}

impl Drop for CachedDescriptor {
    fn drop(&mut self) {
        self.catalog_bytes.fetch_sub(self.memory.amount(), Ordering::Relaxed);
    }
}

/// Returns the consumer that is charged for the objects of the role `owner`.
pub fn owner_consumer(owner: &str) -> Consumer {
    Consumer::user(owner, [ROOT, ADMIN].contains(&owner))
}

impl NodeMemory {
    /// Creates budgets in the proportions of a node, without a total.
    #[cfg(any(test, feature = "testing"))]
    pub fn new(limit: usize, spill: SpillSpace) -> Self {
        Self::with_budgets(Budget::new(limit), Budget::new(limit), Budget::new(limit.saturating_mul(2)), spill)
    }

    pub fn with_budgets(budget: Budget, temporaries: Budget, large_rows: Budget, spill: SpillSpace) -> Self {
        let (catalog_bytes, jobs, admissions) = Default::default();
        Self { budget, temporaries, large_rows, spill, catalog_bytes, jobs, admissions }
    }

    /// Admits the query with the budget `statement` to work on rows of `row_bytes`, unless its user's other admitted
    /// queries are expected to need that memory. This reserves nothing. `is_streamed` says that the query only filters
    /// and returns its rows, and `now` is the monotonic time.
    pub fn try_admit(&self, statement: &MemoryBudget, row_bytes: usize, is_streamed: bool, now: Duration) -> bool {
        let copies = if is_streamed { STREAMED_ROW_COPIES } else { ROW_COPIES };
        let (bytes, consumer) = (copies * row_bytes.min(STORED_ROW_BYTES_MAX), statement.consumer());
        let mut admissions = self.admissions.lock();
        // A statement that runs a plan again must not wait for itself.
        admissions.retain(|it| it.statement.as_ptr() != Arc::as_ptr(&statement.0) && it.counts(now));
        let held: usize = admissions.iter().filter(|it| it.consumer == consumer).map(|it| it.bytes).sum();
        // One user gets three quarters of a budget.
        let fits = held == 0 || held + bytes <= self.large_rows.limit() / 4 * 3;
        if fits {
            admissions.push(Admission { statement: Arc::downgrade(&statement.0), consumer, bytes, since: now });
        }
        fits
    }

    /// Creates the budget for everything that one session of `consumer` holds.
    pub fn begin_session(&self, consumer: &Consumer) -> MemoryBudget {
        MemoryBudget::of_kind(Kind::Total(self.reservations(consumer)), usize::MAX)
    }

    fn reservations(&self, consumer: &Consumer) -> Mutex<Reservations> {
        let own = self.budget.share(consumer).reservation();
        let for_rows = Some(self.large_rows.share(consumer).reservation());
        Mutex::new(Reservations { own, for_rows })
    }

    /// Returns everything that is charged, in bytes. This neither locks nor allocates.
    pub fn charged_bytes(&self) -> usize {
        self.budget.used() + self.temporaries.used() + self.large_rows.used()
    }

    /// Returns the memory that sessions hold, in bytes.
    pub fn session_bytes(&self) -> usize {
        let job_bytes: usize = self.jobs().iter().map(|job| job.budget.used_bytes()).sum();
        let used = self.budget.used() + self.large_rows.used();
        used.saturating_sub(self.catalog_bytes.load(Ordering::Relaxed) + job_bytes)
    }

    /// Charges a descriptor of the latest catalog to its owner. The charge is never rejected, because no statement can
    /// run without that catalog. An owner who is over their share cannot change descriptors any further.
    pub fn charge_current_descriptor(&self, owner: &str, bytes: usize) -> CachedDescriptor {
        let mut memory = self.budget.share(&owner_consumer(owner)).reservation();
        memory.resize(bytes);
        self.cached(memory)
    }

    /// Charges a descriptor of an older catalog version to one common share, since any user may have requested it.
    pub fn charge_old_descriptor(&self, bytes: usize) -> Result<CachedDescriptor> {
        // The share belongs to the empty user name, which no role has. With `Consumer::Node`, these small reservations
        // could use up the administrators' reserve.
        let share = self.budget.share(&Consumer::user("", false));
        let is_allowed = share.held() + bytes <= share.pool_limit() / OLD_DESCRIPTORS_DIVISOR || bytes <= share.spare();
        let memory = share.try_reserve(bytes).map_err(exhausted)?;
        if is_allowed { Ok(self.cached(memory)) } else { Err(exhausted(Exhausted::Parent)) }
    }

    fn cached(&self, memory: budget::Reservation) -> CachedDescriptor {
        self.catalog_bytes.fetch_add(memory.amount(), Ordering::Relaxed);
        CachedDescriptor { memory, catalog_bytes: Arc::clone(&self.catalog_bytes) }
    }

    /// Returns the memory for a step of a job on a table of `owner`. [`Self::jobs`] lists it until it is dropped.
    pub fn begin_job(&self, owner: &str) -> Arc<JobMemory> {
        let memory = self.reservations(&owner_consumer(owner));
        let budget = MemoryBudget::of_kind(Kind::Job(memory), usize::MAX);
        let job = Arc::new(JobMemory { owner: owner.into(), budget, is_evicted: AtomicBool::new(false) });
        let mut jobs = self.jobs.lock();
        jobs.retain(|job| job.strong_count() > 0);
        jobs.push(Arc::downgrade(&job));
        job
    }

    pub fn jobs(&self) -> Vec<Arc<JobMemory>> {
        self.jobs.lock().iter().filter_map(Weak::upgrade).collect()
    }
}

impl JobMemory {
    /// Makes [`Self::check`] fail from now on.
    pub fn evict(&self) {
        self.is_evicted.store(true, Ordering::Relaxed);
    }

    pub fn check(&self) -> Result<()> {
        if self.is_evicted.load(Ordering::Relaxed) { Err(evicted("canceling job")) } else { Ok(()) }
    }
}

/// Returns the error for work that was stopped to keep the node within its memory. `action` begins the message.
pub fn evicted(action: &str) -> SqlError {
    error!(OUT_OF_MEMORY, "{action} because the node is running out of memory")
        .with_hint("Process fewer or smaller values at a time, or raise --memory.")
}

/// Returns the error for a reservation that the node's budget has rejected.
fn exhausted(cause: Exhausted) -> SqlError {
    let option = if cause == Exhausted::Parent { "--memory" } else { "--sql-memory" };
    error!(OUT_OF_MEMORY, "out of SQL memory on this node: {cause}").with_hint(format!(
        "Close cursors and prepared statements, retry when fewer large statements are running, or raise {option}."
    ))
}

/// Grows the reservation of a job. If the memory is not available, a step that needs at most a quarter of the pool
/// fails with SQLSTATE 53000, and the job retries it. A larger step fails with 53200, which fails the job, unless
/// only the node's total has rejected it.
pub fn grow_for_job(memory: &mut budget::Reservation, bytes: usize) -> Result<()> {
    memory.try_grow(bytes).map_err(|cause| {
        if cause != Exhausted::Parent && memory.amount().saturating_add(bytes) > memory.share().pool_limit() / 4 {
            return exhausted(cause);
        }
        error!(INSUFFICIENT_RESOURCES, "the job is waiting for SQL memory: {cause}")
    })
}

/// A limit on memory, within a share of the node's. Clones share the count.
#[derive(Debug, Clone)]
pub struct MemoryBudget(Arc<Account>);

#[derive(Debug)]
struct Account {
    kind: Kind,
    limit: usize,
    /// What [`MemoryBudget::allow_for_row`] has added to `limit`. For a session, the sum over its statements.
    row_allowance: AtomicUsize,
    used: AtomicUsize,
    peak: AtomicUsize,
    values: Mutex<TrackedValues>,
}

#[derive(Debug)]
enum Kind {
    /// Everything that a session holds. It is one reservation, because only a small reservation may use the
    /// administrators' reserve: a session that has filled the common pool cannot also take the reserve.
    Total(Mutex<Reservations>),
    /// Everything that a step of a job holds.
    Job(Mutex<Reservations>),
    Session(MemoryBudget),
    Statement(MemoryBudget),
}

/// What a session or a job holds in the node's budgets.
#[derive(Debug)]
struct Reservations {
    own: budget::Reservation,
    /// The part in [`NodeMemory::large_rows`]. It is taken first, which leaves the share to the user's other sessions.
    for_rows: Option<budget::Reservation>,
}

impl Reservations {
    fn row_bytes(&self) -> usize {
        self.for_rows.as_ref().map_or(0, budget::Reservation::amount)
    }

    fn take(
        &mut self,
        bytes: usize,
        row_allowance: usize,
        grow: impl FnOnce(&mut budget::Reservation) -> Result<()>,
    ) -> Result<()> {
        let is_allowed = self.row_bytes().saturating_add(bytes) <= row_allowance;
        if is_allowed && self.for_rows.as_mut().is_some_and(|memory| memory.try_grow(bytes).is_ok()) {
            return Ok(());
        }
        grow(&mut self.own)
    }

    fn give_back(&mut self, bytes: usize) {
        let row_bytes = bytes.min(self.row_bytes());
        if let Some(memory) = self.for_rows.as_mut().filter(|_| row_bytes > 0) {
            memory.shrink(row_bytes);
        }
        self.own.shrink(bytes - row_bytes);
    }
}

#[derive(Debug, Default)]
struct TrackedValues {
    values: LargeValues,
    /// The amount that has been taken from the budget for `values`.
    taken: usize,
}

impl Kind {
    fn take(&self, bytes: usize, row_allowance: usize) -> Result<()> {
        match self {
            Self::Total(memory) => {
                memory.lock().take(bytes, row_allowance, |own| own.try_grow(bytes).map_err(exhausted))
            }
            Self::Job(memory) => memory.lock().take(bytes, row_allowance, |own| grow_for_job(own, bytes)),
            Self::Session(parent) | Self::Statement(parent) => parent.take(bytes),
        }
    }

    fn give_back(&self, bytes: usize) {
        match self {
            Self::Total(memory) | Self::Job(memory) => memory.lock().give_back(bytes),
            Self::Session(parent) | Self::Statement(parent) => parent.give_back(bytes),
        }
    }

    fn exceeded(&self, limit: usize) -> SqlError {
        match self {
            Self::Total(_) | Self::Job(_) => exhausted(Exhausted::Total),
            Self::Session(_) => {
                error!(OUT_OF_MEMORY, "the session's statements, settings and savepoints need more than {limit} bytes")
                    .with_hint("Split the query, load rows with COPY, or close prepared statements and cursors.")
            }
            Self::Statement(_) => error!(OUT_OF_MEMORY, "the statement needs more than its {limit} bytes of memory")
                .with_hint("Process fewer or smaller values at a time, or raise the setting statement_memory."),
        }
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        let taken = self.values.get_mut().taken;
        if taken > 0 {
            self.kind.give_back(taken);
        }
        let row_allowance = *self.row_allowance.get_mut();
        if let (Kind::Statement(parent), 1..) = (&self.kind, row_allowance) {
            parent.0.row_allowance.fetch_sub(row_allowance, Ordering::Relaxed);
        }
    }
}

impl MemoryBudget {
    /// Creates a budget that only `share` limits.
    pub fn new(share: &Share) -> Self {
        Self::of_kind(Kind::Total(Mutex::new(Reservations { own: share.reservation(), for_rows: None })), usize::MAX)
    }

    /// Creates a budget within this one for what a session keeps, such as syntax trees, plans and settings.
    pub fn for_session(&self, limit: usize) -> Self {
        Self::of_kind(Kind::Session(self.clone()), limit)
    }

    /// Creates a budget within this one for the rows and values of a statement.
    pub fn for_statement(&self, limit: usize) -> Self {
        Self::of_kind(Kind::Statement(self.clone()), limit)
    }

    /// Returns a budget that is never exceeded.
    #[cfg(any(test, feature = "testing"))]
    pub fn unlimited() -> Self {
        Self::new(&Budget::new(usize::MAX / 4).share(&Consumer::Node))
    }

    fn of_kind(kind: Kind, limit: usize) -> Self {
        let (row_allowance, used, peak) = Default::default();
        Self(Arc::new(Account { kind, limit, row_allowance, used, peak, values: Mutex::default() }))
    }

    /// Declares that the statement reads or writes a stored row of `bytes`. If that is large, the statement may exceed
    /// its limit and its user's share by [`ROW_COPIES`] such rows, as long as the node has memory for large rows.
    #[inline]
    pub fn allow_for_row(&self, bytes: usize) {
        if bytes >= LARGE_ROW_BYTES
            && let Kind::Statement(parent) = &self.0.kind
        {
            let wanted = ROW_COPIES * bytes.min(STORED_ROW_BYTES_MAX);
            let before = self.0.row_allowance.fetch_max(wanted, Ordering::Relaxed);
            parent.0.row_allowance.fetch_add(wanted.saturating_sub(before), Ordering::Relaxed);
        }
    }

    /// Returns the consumer whose share this budget belongs to.
    pub fn consumer(&self) -> Consumer {
        match &self.0.kind {
            Kind::Total(memory) | Kind::Job(memory) => memory.lock().own.share().consumer().clone(),
            Kind::Session(parent) | Kind::Statement(parent) => parent.consumer(),
        }
    }

    /// Moves everything that a session holds to `share`, even if that exceeds it.
    pub fn move_to(&self, share: &Share) {
        if let Kind::Total(memory) = &self.0.kind {
            let mut memory = memory.lock();
            let amount = memory.own.amount();
            memory.own = share.reservation();
            memory.own.resize(amount);
        }
    }

    /// Returns an empty reservation.
    pub fn reserve(&self) -> Reservation {
        Reservation { budget: self.clone(), used: 0, taken: 0 }
    }

    /// Returns a reservation of `bytes`. Fails like [`Reservation::grow`].
    pub fn reserve_bytes(&self, bytes: usize) -> Result<Reservation> {
        let mut memory = self.reserve();
        memory.grow_in_steps(bytes, INITIAL_GRANULE_BYTES).map(|()| memory)
    }

    pub fn used_bytes(&self) -> usize {
        self.0.used.load(Ordering::Relaxed)
    }

    /// Returns how much more this budget can take now, in bytes.
    pub fn free_bytes(&self) -> usize {
        self.available(|limit| limit, |pool| pool)
    }

    /// Returns how much this budget may take now for what is optional, such as rows that could spill, in bytes. That
    /// leaves a quarter of the statement's memory and half of the node's to whatever has no alternative. This takes a
    /// lock, so it is not for each row.
    pub fn spare_bytes(&self) -> usize {
        self.available(|limit| limit - limit / 4, |pool| pool / 2)
    }

    /// Returns what would be free if the limits of the budgets and of the node's pool were reduced by these functions.
    fn available(&self, of_limit: fn(usize) -> usize, of_pool: fn(usize) -> usize) -> usize {
        let of_share = |share: &Share| share.available_within(of_pool(share.pool_limit()));
        let inherited = match &self.0.kind {
            Kind::Total(memory) | Kind::Job(memory) => {
                // Otherwise the containers would fill the memory for large rows before they spill.
                let memory = memory.lock();
                of_share(memory.own.share()).saturating_sub(memory.row_bytes())
            }
            Kind::Session(parent) | Kind::Statement(parent) => parent.available(of_limit, of_pool),
        };
        inherited.min(of_limit(self.0.limit).saturating_sub(self.used_bytes()))
    }

    /// Returns whether the node can be expected to have `bytes` more for this budget once other statements have ended.
    /// That is assumed up to half of a pool, because descriptors and idle sessions keep a part of a user's share.
    pub fn is_worth_retrying(&self, bytes: usize) -> bool {
        match &self.0.kind {
            Kind::Total(memory) | Kind::Job(memory) => {
                let fits = |part: &budget::Reservation| part.amount() + bytes <= part.share().pool_limit() / 2;
                let memory = memory.lock();
                let is_allowed = memory.row_bytes() + bytes <= self.0.row_allowance.load(Ordering::Relaxed);
                fits(&memory.own) || (is_allowed && memory.for_rows.as_ref().is_some_and(fits))
            }
            Kind::Session(parent) | Kind::Statement(parent) => parent.is_worth_retrying(bytes),
        }
    }

    pub fn peak_bytes(&self) -> usize {
        self.0.peak.load(Ordering::Relaxed)
    }

    /// Charges the large parts of `value`, once, for as long as any clone of them exists. Fails with SQLSTATE 53200 if
    /// they do not fit, after which the caller must drop the value.
    #[inline]
    pub fn track(&self, value: &Datum) -> Result<()> {
        if may_be_large(value) { self.add_value(&mut self.0.values.lock(), value) } else { Ok(()) }
    }

    /// Frees the tracked values that are no longer in use. That otherwise happens only when the tracked values have
    /// grown, or when a charge to this budget fails.
    pub fn release_unused(&self) {
        self.sweep(&mut self.0.values.lock());
    }

    fn add_value(&self, tracked: &mut TrackedValues, value: &Datum) -> Result<()> {
        if tracked.values.is_sweep_due() {
            self.sweep(tracked);
        }
        let known = tracked.values.count();
        tracked.values.insert(value);
        let added = tracked.values.count() - known;
        self.take_for_values(tracked).or_else(|_| {
            self.sweep(tracked);
            // The statement can go on, as after folding a constant has failed, so the set must not keep the value.
            self.take_for_values(tracked).inspect_err(|_| tracked.values.remove_last(added))
        })
    }

    fn take_for_values(&self, tracked: &mut TrackedValues) -> Result<()> {
        let needed = tracked.values.size_bytes().next_multiple_of(GRANULE_BYTES);
        if needed > tracked.taken {
            self.take(needed - tracked.taken)?;
            tracked.taken = needed;
        }
        Ok(())
    }

    fn sweep(&self, tracked: &mut TrackedValues) {
        tracked.values.sweep();
        let needed = tracked.values.size_bytes().next_multiple_of(GRANULE_BYTES);
        if needed < tracked.taken {
            self.give_back(tracked.taken - needed);
            tracked.taken = needed;
        }
    }

    fn take(&self, bytes: usize) -> Result<()> {
        let Account { kind, used, peak, .. } = &*self.0;
        let row_allowance = self.0.row_allowance.load(Ordering::Relaxed);
        let limit = self.0.limit.saturating_add(row_allowance);
        let add = |used: usize| used.checked_add(bytes).filter(|sum| *sum <= limit);
        let before = used.try_update(Ordering::Relaxed, Ordering::Relaxed, add).map_err(|_| kind.exceeded(limit))?;
        if let Err(error) = kind.take(bytes, row_allowance) {
            used.fetch_sub(bytes, Ordering::Relaxed);
            return Err(error);
        }
        peak.fetch_max(before + bytes, Ordering::Relaxed);
        Ok(())
    }

    fn give_back(&self, bytes: usize) {
        self.0.used.fetch_sub(bytes, Ordering::Relaxed);
        self.0.kind.give_back(bytes);
    }
}

impl ValueBudget for MemoryBudget {
    fn charge(&self, bytes: usize, build: &dyn Fn() -> Result<Datum>) -> Result<Datum> {
        // A row that is large only once it is decoded cannot spill either, and a write decodes it more than once.
        self.allow_for_row(bytes / ROW_COPIES * STREAMED_ROW_COPIES);
        let value = self.reserve_bytes(bytes).and_then(|_memory| build())?;
        self.track(&value).map(|()| value)
    }
}

/// The memory of one data structure. Dropping it returns the memory to the budget.
#[derive(Debug)]
pub struct Reservation {
    budget: MemoryBudget,
    used: usize,
    /// The amount taken from the budget, which is at least `used`.
    taken: usize,
}

impl Reservation {
    /// Adds `bytes` to the reservation. If a budget would be exceeded, leaves the reservation unchanged and fails with
    /// SQLSTATE 53200, or for a job as [`grow_for_job`] describes.
    #[inline]
    pub fn grow(&mut self, bytes: usize) -> Result<()> {
        self.grow_in_steps(bytes, GRANULE_BYTES)
    }

    #[inline]
    fn grow_in_steps(&mut self, bytes: usize, granule: usize) -> Result<()> {
        let used = self.used.saturating_add(bytes);
        if used > self.taken {
            self.take((used - self.taken).checked_next_multiple_of(granule).unwrap_or(usize::MAX))?;
        }
        self.used = used;
        Ok(())
    }

    #[inline(never)]
    fn take(&mut self, bytes: usize) -> Result<()> {
        self.budget.take(bytes).or_else(|_| {
            self.budget.release_unused();
            self.budget.take(bytes)
        })?;
        self.taken += bytes;
        Ok(())
    }

    /// Accounts for keeping `values` in a container. The first container that keeps a tracked value is not charged for
    /// it, because the budget already counts the value. Later containers are charged in full although the value is
    /// shared, so that the budget also bounds the work of sorting.
    pub fn hold(&mut self, values: &[Datum]) -> Result<()> {
        let (mut bytes, mut tracked_bytes) = (0, 0);
        for value in values {
            let size = value.size_bytes();
            bytes += size;
            if size >= LARGE_BYTES {
                let tracked = &mut *self.budget.0.values.lock();
                self.budget.add_value(tracked, value)?;
                tracked_bytes += tracked.values.claim(value).min(size - size_of::<Datum>());
            }
        }
        self.grow(bytes - tracked_bytes)
    }

    /// Accounts for keeping a value that others may keep too. A large one is charged only once in the statement.
    #[inline]
    pub fn hold_shared(&mut self, value: &Datum) -> Result<()> {
        self.budget.track(value)?;
        self.grow(value.size_bytes().min(LARGE_BYTES))
    }

    /// Accounts for `bytes` less. The memory stays reserved for later growth.
    pub const fn shrink(&mut self, bytes: usize) {
        self.used = self.used.saturating_sub(bytes);
    }

    /// Accounts for `bytes` in total. Fails like [`Self::grow`].
    #[inline]
    pub fn resize(&mut self, bytes: usize) -> Result<()> {
        self.shrink(self.used.saturating_sub(bytes));
        self.grow(bytes - self.used)
    }

    /// Like [`Self::resize`], but keeps almost no memory reserved for later growth.
    pub fn resize_exactly(&mut self, bytes: usize) -> Result<()> {
        self.shrink(self.used.saturating_sub(bytes));
        self.grow_in_steps(bytes - self.used, INITIAL_GRANULE_BYTES)?;
        if self.taken - self.used >= GRANULE_BYTES {
            self.budget.give_back(self.taken - self.used);
            self.taken = self.used;
        }
        Ok(())
    }

    /// Returns the amount that is accounted for, in bytes.
    pub const fn bytes(&self) -> usize {
        self.used
    }

    /// Charges the memory to `budget` instead. Fails like [`Self::grow`].
    pub fn move_to(&mut self, budget: &MemoryBudget) -> Result<()> {
        *self = budget.reserve_bytes(self.used)?;
        Ok(())
    }

    /// Returns all memory to the budget.
    pub fn clear(&mut self) {
        if self.taken > 0 {
            self.budget.give_back(self.taken);
        }
        (self.used, self.taken) = (0, 0);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn text(bytes: usize) -> Datum {
        "x".repeat(bytes).into()
    }

    #[test]
    fn the_statement_and_the_share_limit_a_reservation_and_get_its_memory_back() {
        let node = NodeMemory::new(Budget::limit_for(3 * MIB), SpillSpace::for_test());
        let session = MemoryBudget::new(&node.budget.share(&Consumer::user("ann", false)));
        let (first, second) = (session.for_statement(2 * MIB), session.for_statement(2 * MIB));
        let (mut a, mut b) = (first.reserve(), second.reserve());
        a.grow(2 * MIB).unwrap();
        assert!(a.grow(1).unwrap_err().message.contains("the statement"));
        assert!(b.grow(2 * MIB).unwrap_err().message.contains("this node"));
        assert_eq!(second.used_bytes(), 0);
        drop(a);
        b.grow(2 * MIB).unwrap();
        drop(b);
        assert_eq!((node.budget.used(), first.peak_bytes()), (0, 2 * MIB));
    }

    #[test]
    fn a_large_row_gives_its_statement_memory_beyond_the_share() {
        let node = NodeMemory::new(64 * MIB, SpillSpace::for_test());
        let session = node.begin_session(&Consumer::user("ann", false));
        let statement = session.for_statement(64 * MIB);
        statement.allow_for_row(MIB - 1);
        assert!(statement.reserve_bytes(50 * MIB).is_err());
        statement.allow_for_row(4 * MIB);
        let first = statement.reserve_bytes(64 * MIB).unwrap();
        assert_eq!((node.budget.used(), statement.spare_bytes()), (0, 0));
        let second = statement.reserve_bytes(40 * MIB).unwrap();
        assert!(statement.reserve_bytes(20 * MIB).is_err());
        drop((second, first, statement));
        assert_eq!(node.session_bytes(), 0);
        assert!(session.reserve_bytes(50 * MIB).is_err());
    }

    #[test]
    fn a_user_runs_three_reads_or_one_sort_of_the_largest_rows_at_a_time() {
        let node = NodeMemory::new(64 * MIB, SpillSpace::for_test());
        let statement = |user: &str| node.begin_session(&Consumer::user(user, false)).for_statement(64 * MIB);
        let admit = |statement: &MemoryBudget, is_streamed: bool, seconds: u64| {
            node.try_admit(statement, 8 * MIB, is_streamed, Duration::from_secs(seconds))
        };
        let reads = ["ann", "ann", "ann", "ann", "bob"].map(statement);
        assert_eq!(reads.each_ref().map(|read| admit(read, true, 0)), [true, true, true, false, true]);
        let (sort, _row) = (statement("ann"), reads[0].reserve_bytes(8 * MIB).unwrap());
        assert!(!admit(&sort, false, 9), "the first read still has its row");
        assert!(admit(&sort, false, 10) && !admit(&reads[3], true, 10));
        assert!(admit(&sort, false, 10), "a statement does not wait for itself");
        drop(sort);
        assert!(admit(&reads[3], true, 10));
    }

    #[test]
    fn a_job_uses_the_share_of_its_owner_and_waits_unless_it_needs_much_itself() {
        let node = NodeMemory::new(64 * MIB, SpillSpace::for_test());
        let session = MemoryBudget::new(&node.budget.share(&Consumer::user("ann", false)));
        let _held = session.reserve_bytes(48 * MIB).unwrap();
        let state = |owner, bytes| node.begin_job(owner).budget.reserve_bytes(bytes).err().map(|it| it.state.code());
        let states = [state("ann", MIB), state("ann", 16 * MIB), state("bob", MIB)];
        assert_eq!(states, [Some("53000"), Some("53200"), None]);
    }

    #[test]
    fn jobs_wait_and_old_descriptors_stay_small_while_the_total_is_short() {
        let total = budget::MemoryTotal::new(64 * MIB);
        let [sql, temporaries, rows] = ["a", "b", "c"].map(|name| total.child(name, 64 * MIB));
        let _held = rows.share(&Consumer::user("bob", false)).try_reserve(48 * MIB).unwrap();
        let node = NodeMemory::with_budgets(sql, temporaries, rows, SpillSpace::for_test());
        let job = node.begin_job("ann");
        assert_eq!(job.budget.reserve_bytes(16 * MIB).unwrap_err().state.code(), "53000");
        let old = [2 * MIB; 2].map(|bytes| node.charge_old_descriptor(bytes));
        assert!(old[0].is_ok() && old[1].is_err());
    }

    #[test]
    fn a_large_value_is_charged_once_and_until_its_last_use() {
        let session = MemoryBudget::unlimited();
        let statement = session.for_statement(MIB);
        let part = text(600_000);
        statement.track(&part).unwrap();
        let array = Datum::array(vec![part.clone(), part]);
        statement.track(&array).unwrap();
        assert!(statement.track(&text(600_000)).is_err(), "the array still refers to its element");
        drop(array);
        for _ in 0..10 {
            statement.track(&text(600_000)).unwrap();
        }
        statement.reserve_bytes(MIB).unwrap();
        statement.track(&text(600_000)).unwrap();
        drop(statement);
        assert_eq!(session.used_bytes(), 0);
    }

    #[test]
    fn only_the_first_container_gets_a_tracked_value_for_free() {
        let statement = MemoryBudget::unlimited().for_statement(MIB);
        let (row, mut memory) = ([Datum::array(vec![text(600_000)])], statement.reserve());
        statement.track(&row[0]).unwrap();
        memory.hold(&row).unwrap();
        assert!(memory.hold(&row).is_err());
    }
}
