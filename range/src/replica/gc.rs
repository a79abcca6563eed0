//! Old versions: what the leader knows of them, and when it raises the threshold (docs/design/durability.md, "Old versions").
//!
//! What a write hides the leader learns while it evaluates the write, at no cost; of writes that look at nothing, from one that
//! looks all the same now and then (`recent`). What was hidden before its term it looks
//! for, page by page, while the range is awake anyway, or the disk is full. If enough of it is older than versions have to
//! be kept, the leader proposes a higher threshold. It wakes no range for that, unless the disk is full.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use flotilla_storage::engine::{Cursor, EngineError, Reader};
use flotilla_storage::{keys, locks, mvcc};
use flotilla_types::{KeySpan, Protections, RangeError, RequestId, StoreId, Timestamp, Write};

use super::Replica;
use crate::codec::command::{Command, Versions};
use crate::codec::edit::Edit;
use crate::eval::recent_writes::WriteHint;
use crate::eval::{EvalError, ISSUE_TIME_SLACK};
use crate::event::Effect;
use crate::flush::RaisedThreshold;
use crate::gc::{GarbageByAge, GcConfig, max_threshold};
use crate::raft::Ctx;
use crate::util::lazy_box::ConstDefault;

/// Versions that one page takes in, pages of one pass, and the time between two of them. After a restart many ranges look
/// at the same time, in one thread: a page takes a tenth of a millisecond.
const PAGE: usize = 256;
const PAGES_PER_PASS: u32 = 32;
const PAGE_EVERY: Duration = Duration::from_secs(1);
/// Writes that are told apart between two looks; more of them count as one, of the age of the last.
const HIDDEN_MAX: usize = 64;
/// Locks that one look takes in.
const LOCKS_MAX: usize = 4096;
/// A version's record beyond its key and payload, about.
const OVERHEAD: u64 = 40;

/// What a leader knows of its range's garbage.
#[derive(Debug)]
pub(super) struct Garbage {
    ages: GarbageByAge,
    /// Delete markers that no walk went for.
    markers: GarbageByAge,
    /// Bytes hidden by this replica's writes, and markers that it wrote, that are not yet among the ages.
    hidden: Vec<(Timestamp, u64, u64)>,
    /// What was there before the term began, as far as nobody looked yet.
    look: Option<Look>,
    /// The term just began.
    fresh: bool,
    look_at: Duration,
    /// The highest threshold that was proposed in this term: it may yet come into force.
    proposed: Timestamp,
    /// This leader pledged itself to know all timestamps that were protected until then before it raises the threshold.
    pledged: Timestamp,
}

/// A walk over the range's versions, many pages long.
#[derive(Debug, Default)]
struct Look {
    /// Where it goes on; nothing: at the start.
    cursor: Option<Vec<u8>>,
    /// The key whose versions it stands in, and the one of them that it met last.
    above: Option<(Vec<u8>, Timestamp)>,
    pages: u32,
}

impl ConstDefault for Garbage {
    const NEW: Self = Self {
        ages: GarbageByAge::NONE,
        markers: GarbageByAge::NONE,
        hidden: Vec::new(),
        look: None,
        fresh: false,
        look_at: Duration::ZERO,
        proposed: Timestamp::ZERO,
        pledged: Timestamp::ZERO,
    };
    const NEW_REF: &'static Self = &Self::NEW;
}

impl Garbage {
    /// A new term: what is there is not known.
    pub(super) fn starts(&mut self, mono: Duration) {
        *self = Self { fresh: true, look: Some(Look::default()), look_at: mono, ..Self::NEW };
    }

    /// When to look next, if there is anything to look at.
    pub(super) fn next_wake(&self) -> Option<Duration> {
        let any = self.look.is_some() || !self.hidden.is_empty() || !self.ages.is_empty();
        any.then_some(self.look_at)
    }

    /// A write of this leader hides so much.
    fn hides(&mut self, at: Timestamp, bytes: u64, markers: u64) {
        let full = self.hidden.len() >= HIDDEN_MAX;
        match self.hidden.last_mut() {
            Some(last) if full => *last = (at.max(last.0), last.1 + bytes, last.2 + markers),
            _ => self.hidden.push((at, bytes, markers)),
        }
    }

    /// The threshold is in force: what it lets go is no matter of this leader any more.
    pub(super) fn passed(&mut self, raised: RaisedThreshold) {
        self.ages.forget(raised.threshold);
        if raised.tombstone_gc {
            self.markers.forget(raised.threshold);
        }
    }
}

impl Look {
    /// Counts what a page holds; says whether it was the last.
    fn page(
        &mut self,
        engine: &dyn Reader,
        span: &KeySpan,
        counts: &mut dyn FnMut(Timestamp, u64, bool),
    ) -> Result<bool, EngineError> {
        let (start, end) = keys::version_span(span);
        let mut cursor = engine.cursor(&start, &end);
        let mut there = cursor.seek(self.cursor.as_ref().unwrap_or(&start))?;
        let mut passed = 0;
        for _ in 0..PAGE {
            if !there {
                return Ok(true);
            }
            let bytes = (cursor.key().len() + cursor.value().len()) as u64;
            if let Some((prefix, at)) = keys::split_version(cursor.key()) {
                // A delete marker hides itself.
                let deletes = mvcc::is_deletion(cursor.value())?;
                let hider = self.above.as_ref().filter(|(key, _)| key == prefix).map(|(_, at)| *at);
                if let Some(since) = if deletes { Some(at) } else { hider } {
                    counts(since, bytes, deletes);
                }
                self.above = Some((prefix.to_vec(), at));
            }
            there = cursor.next()?;
            passed += bytes;
            if passed >= mvcc::SCAN_BUDGET_BYTES as u64 {
                break;
            }
        }
        self.cursor = there.then(|| cursor.key().to_vec());
        Ok(!there)
    }
}

/// The engine as evaluation sees it, which counts what it finds on its way: what one write hides, and how much a turn has looked at.
pub(super) struct Hiding<'a> {
    engine: &'a dyn Reader,
    /// Of newest versions that are no delete markers.
    found: Cell<u64>,
    /// Of what a scan took in.
    walked: Cell<u64>,
    /// How many pairs that were.
    steps: Cell<usize>,
}

impl<'a> Hiding<'a> {
    pub(super) const fn new(engine: &'a dyn Reader) -> Self {
        Self { engine, found: Cell::new(0), walked: Cell::new(0), steps: Cell::new(0) }
    }

    /// What it cost to look at all that, in bytes.
    pub(super) fn looked(&self) -> usize {
        (self.found.get() + self.walked.get()) as usize + self.steps.get() * mvcc::STEP_COST_BYTES
    }

    /// About how many bytes these versions hide, their own delete markers included, and how many markers they are. What was found
    /// stands for so many writes.
    fn sizes(&self, write: &Write, versions: &Versions, stands_for: u64) -> (u64, u64) {
        let hidden = if matches!(write, Write::DeleteRange { .. }) { &self.walked } else { &self.found };
        let markers = versions.changes.iter().filter(|(_, value)| value.is_none());
        let sizes = markers.map(|(key, _)| key.as_bytes().len() as u64 + OVERHEAD);
        sizes.fold((hidden.get() * stands_for, 0), |(bytes, markers), size| (bytes + size, markers + 1))
    }
}

impl Reader for Hiding<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.engine.get(key)
    }

    fn cursor<'a>(&'a self, lower: &[u8], upper: &[u8]) -> Box<dyn Cursor + 'a> {
        Box::new(Walked { cursor: self.engine.cursor(lower, upper), bytes: &self.walked, steps: &self.steps })
    }

    fn first_in_prefix(&self, seek: &[u8], upper: &[u8]) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        let found = self.engine.first_in_prefix(seek, upper)?;
        if let Some((key, value)) = &found
            && !mvcc::is_deletion(value)?
        {
            self.found.set(self.found.get() + (key.len() + value.len()) as u64);
        }
        Ok(found)
    }

    fn time_spent(&self) -> Duration {
        self.engine.time_spent()
    }
}

struct Walked<'a> {
    cursor: Box<dyn Cursor + 'a>,
    bytes: &'a Cell<u64>,
    steps: &'a Cell<usize>,
}

impl Cursor for Walked<'_> {
    fn seek(&mut self, key: &[u8]) -> Result<bool, EngineError> {
        self.cursor.seek(key)
    }

    fn seek_before(&mut self, key: &[u8]) -> Result<bool, EngineError> {
        self.cursor.seek_before(key)
    }

    fn next(&mut self) -> Result<bool, EngineError> {
        self.cursor.next()
    }

    fn prev(&mut self) -> Result<bool, EngineError> {
        self.cursor.prev()
    }

    fn key(&self) -> &[u8] {
        self.cursor.key()
    }

    fn value(&self) -> &[u8] {
        let value = self.cursor.value();
        self.bytes.set(self.bytes.get() + (self.cursor.key().len() + value.len()) as u64);
        self.steps.set(self.steps.get() + 1);
        value
    }
}

/// Refuses a timestamp at or below a threshold, if there is one.
fn check_above(threshold: Timestamp, timestamp: Timestamp) -> Result<(), RangeError> {
    if timestamp <= threshold && threshold > Timestamp::ZERO {
        return Err(RangeError::BelowGcThreshold { timestamp, threshold });
    }
    Ok(())
}

impl Replica {
    /// Refuses what is asked of a time that was given up. A read exactly at the threshold is refused, too: of a key that
    /// was deleted at or below nothing may be left that says so.
    pub(super) fn check_threshold(&self, timestamp: Timestamp) -> Result<(), RangeError> {
        check_above(self.state.thresholds.gc, timestamp)
    }

    /// A timestamp was protected, and `recorded` tells when: what is there from it on stays until the protection expires
    /// (docs/design/durability.md, "Protected timestamps"). The caller has made sure that this is a read at `recorded` which this
    /// leader may serve: so the lease of every later one starts above, and its memory need not know of the pledge.
    pub(super) fn keep_versions(&mut self, timestamp: Timestamp, recorded: Timestamp) -> Result<(), RangeError> {
        check_above(self.state.thresholds.gc.max(self.garbage.proposed), timestamp)?;
        self.garbage.pledged = self.garbage.pledged.max(recorded);
        Ok(())
    }

    /// Refuses a write that might have been done by a version that is gone.
    pub(super) fn check_known(&self, id: RequestId) -> Result<(), RangeError> {
        let threshold = self.state.thresholds.gc;
        let floor = threshold.plus(ISSUE_TIME_SLACK);
        if threshold > Timestamp::ZERO && id.issued_ms().saturating_mul(1_000_000) < floor.wall {
            return Err(RangeError::TooOld { range: self.state.descriptor.range, floor });
        }
        Ok(())
    }

    /// A write was evaluated, on this engine, and goes into the log.
    pub(super) fn note_hidden(&mut self, hiding: &Hiding<'_>, write: &Write, versions: &Versions, before: WriteHint) {
        let stands_for = if let WriteHint::Sampled(many) = before { many } else { 1 };
        let (bytes, markers) = hiding.sizes(write, versions, stands_for);
        if bytes > 0 {
            self.garbage.hides(versions.timestamp, bytes, markers);
        }
    }

    /// The lowest timestamp of the range's locks: the threshold stays below.
    fn oldest_lock(&mut self, ctx: &Ctx<'_>, engine: &dyn Reader) -> Result<Option<Timestamp>, EvalError> {
        if !self.may_be_locked(ctx, engine)? {
            return Ok(None);
        }
        let (mut oldest, mut looked) = (None::<Timestamp>, 0);
        let rest = locks::each(engine, &self.state.descriptor.span, |_, lock| {
            oldest = Some(oldest.map_or(lock.ts, |oldest| oldest.min(lock.ts)));
            looked += 1;
            looked < LOCKS_MAX
        })?;
        // Behind so many an older one may lie.
        Ok(if rest.is_some() { Some(Timestamp::ZERO) } else { oldest })
    }

    /// Locks are laid above: a threshold that is proposed before such a lock is applied does not see it, and lies so far in
    /// the past that it need not.
    pub(super) fn lock_floor(&self, ctx: &Ctx<'_>) -> Timestamp {
        ctx.now.minus(self.ttl / 2).max(self.state.thresholds.gc.next())
    }

    /// Locks were laid that hide so much once their transaction commits. Those of one that is aborted count, too: few are.
    pub(super) fn note_laid(&mut self, hiding: &Hiding<'_>, edits: &[Edit], at: Timestamp) {
        if hiding.found.get() > 0 && edits.iter().any(|edit| matches!(edit, Edit::PutLock { .. })) {
            self.garbage.hides(at, hiding.found.get(), 0);
        }
    }

    /// Looked at in the planned turns of an awake leader.
    pub(crate) fn collect_garbage(
        &mut self,
        ctx: &Ctx<'_>,
        config: &GcConfig,
        protections: &Protections,
        engine: &dyn Reader,
        effects: &mut Vec<Effect>,
    ) {
        self.ttl = config.ttl;
        let due = self.garbage.next_wake().is_some_and(|at| at <= ctx.mono);
        if !due || self.slumber.asleep || !self.group.usable() {
            return;
        }
        let range = self.state.descriptor.range;
        if std::mem::take(&mut self.garbage.fresh) {
            // Not all ranges of a store at the same time.
            let spread = config.interval.mul_f64((range.0 % 16) as f64 / 16.0);
            self.garbage.look_at = ctx.mono + config.interval + spread;
            return;
        }
        for (at, bytes, markers) in std::mem::take(&mut self.garbage.hidden) {
            self.garbage.ages.add(config.ttl, at, bytes);
            self.garbage.markers.add(config.ttl, at, markers);
        }
        if self.look_back(ctx, config, engine) {
            return;
        }
        self.garbage.look_at = ctx.mono + config.interval;
        // Whoever was told that a timestamp is protected has a pledge that it is known here: of this leader, or of one whose
        // lease ended before this one began.
        if protections.as_of < self.state.lease.start.max(self.garbage.pledged) {
            tracing::debug!(%range, as_of = %protections.as_of, "the GC threshold stays: newer protections may be missing");
            return;
        }
        let oldest = match self.oldest_lock(ctx, engine) {
            Ok(oldest) => oldest,
            Err(failed) => {
                tracing::debug!(%range, ?failed, "the GC threshold stays");
                return;
            }
        };
        let protected = protections.min_timestamp(&self.state.descriptor.span);
        let threshold = max_threshold(ctx.now.min(protections.as_of), config.ttl, protected, oldest);
        let garbage = self.garbage.ages.up_to(threshold);
        let sweep = self.garbage.markers.up_to(threshold) >= config.min_tombstones.max(1);
        let worth = sweep || garbage >= config.min_garbage_bytes.max(1);
        if !worth || threshold <= self.state.thresholds.gc {
            return;
        }
        // If it is lost, the next look proposes it again.
        match self.group.propose(ctx, self.alone(&Command::Gc { threshold, garbage, tombstone_gc: sweep })) {
            Ok(_) => {
                self.garbage.proposed = self.garbage.proposed.max(threshold);
                effects.push(Effect::Count("flotilla_gc_thresholds_raised_total", 1));
            }
            Err(refused) => tracing::debug!(%range, %refused, "the GC threshold was not raised"),
        }
    }

    /// Whether enough old versions are known, and wait until they may go.
    pub(crate) fn ripens(&self, config: &GcConfig) -> bool {
        let hidden: u64 = self.garbage.hidden.iter().map(|(_, bytes, _)| bytes).sum();
        hidden + self.garbage.ages.up_to(Timestamp::MAX) >= config.min_garbage_bytes.max(1)
    }

    /// Whether the disk of one of its replicas has no room, which a follower's gets only by what its leader lets go. `here`: this
    /// store's has none.
    pub(crate) fn lacks_room(&self, ctx: &Ctx<'_>, here: bool) -> bool {
        let full = |store: StoreId| ctx.support.full_disks().contains(&store) && ctx.support.supports(store);
        here || self.state.descriptor.replicas.iter().any(|replica| full(replica.store))
    }

    /// One page of what the terms before left, if it is not all known. Says whether there is another.
    pub(crate) fn looks_further(&mut self, config: &GcConfig, engine: &dyn Reader) -> bool {
        let garbage = self.garbage.allocated_mut().filter(|_| self.group.usable());
        let Some(mut look) = garbage.and_then(|garbage| garbage.look.take()) else { return false };
        // What was hidden in this term was counted then, and what was given up before is going.
        let (from, until) = (self.state.thresholds.gc, self.state.lease.start);
        let Garbage { ages, markers, .. } = &mut *self.garbage;
        let mut count = |since, bytes, is_marker| {
            if from < since && since < until {
                ages.add(config.ttl, since, bytes);
            }
            // A marker that is still there waits for a walk.
            if is_marker && since < until {
                markers.add(config.ttl, since, 1);
            }
        };
        match look.page(engine, &self.state.descriptor.span, &mut count) {
            Ok(true) => false,
            Ok(false) => {
                self.garbage.look = Some(look);
                true
            }
            Err(error) => {
                tracing::warn!(range = %self.state.descriptor.range, %error, "old versions could not be read");
                false
            }
        }
    }

    /// The next page of a pass. Says whether the pass is to go on.
    fn look_back(&mut self, ctx: &Ctx<'_>, config: &GcConfig, engine: &dyn Reader) -> bool {
        if !self.looks_further(config, engine) {
            return false;
        }
        let Some(look) = &mut self.garbage.look else { return false };
        look.pages += 1;
        let goes_on = look.pages % PAGES_PER_PASS != 0;
        if goes_on {
            self.garbage.look_at = ctx.mono + PAGE_EVERY;
        }
        goes_on
    }
}
