//! Range lookup: finds the descriptor of the range that contains a key.
//!
//! A cache miss reads the range's addressing record in meta2, and the next few. That read is routed the same way,
//! through meta1 and the first range's descriptor. Addressing records can lag behind splits, but are never ahead of
//! them.

use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{
    Command, Generation, Key, KeySpan, RangeDescriptor, RangeId, Read, ReadAt, Row, Timestamp, WorkClass, keys,
};
use futures::FutureExt;
use futures::future::{BoxFuture, Either, select};

use super::misses::Gap;
use super::send::{Action, Target, scanned};
use crate::{KvError, Router};

/// Maximum number of addressing records read per request when listing ranges.
pub(super) const PAGE_RECORDS: u64 = 512;
/// Number of addressing records that a cache miss reads, because a scan needs the following ones next.
const READ_AHEAD_RECORDS: u64 = 8;
/// How long a cache miss waits for the lookups of others before it starts its own.
const SHARED_LOOKUP_WAIT: Duration = Duration::from_millis(500);
/// How long a cache miss waits for current records before it considers earlier ones, and the pause between attempts.
const EARLIER_RECORDS_WAIT: Duration = Duration::from_millis(500);
/// Followers have certainly closed the timestamp that lies this long before their leader became unreachable.
const CLOSED_BEFORE_SILENCE: Duration = Duration::from_secs(10);
/// How long a listing waits for a gap in the addressing records to close. A healthy leader writes its record sooner.
const GAP_TIMEOUT: Duration = Duration::from_secs(2);
const GAP_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The descriptor that a lookup was for, and those that it has read ahead.
type Found = (RangeDescriptor, Vec<RangeDescriptor>);

/// Which version of the addressing records to read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Records {
    Current,
    /// The version from shortly before this node lost contact with a quorum of their range. The read fails if this node
    /// still reaches a quorum.
    BeforeCutOff,
}

impl Router {
    /// Returns the descriptor for `target`, from the cache if possible and otherwise from the addressing records.
    pub(crate) async fn find(&self, target: &Target, deadline: Duration) -> Result<Arc<RangeDescriptor>, KvError> {
        if let Some(found) = self.find_cached(target) {
            return Ok(found);
        }
        // Boxed, so that the rare lookup does not enlarge the future of every caller.
        Box::pin(self.find_unless_suspect(target, None, deadline)).await
    }

    pub(crate) fn find_cached(&self, target: &Target) -> Option<Arc<RangeDescriptor>> {
        match target {
            Target::Key(key) => self.shared.cache.owner(key),
            Target::Before(end) => self.shared.cache.owner_below(end),
        }
    }

    /// Returns the end of the range that contains `key`, in order to divide a batch into requests. Returns `Key::MAX`
    /// if the lookup fails, which leaves it to the requests to repeat the lookup and to divide their keys.
    pub(crate) async fn range_end(&self, key: &Key, deadline: Duration) -> Key {
        self.find(&Target::Key(key.clone()), deadline).await.map_or(Key::MAX, |owner| owner.span.end.clone())
    }

    /// Looks up `target` like `find`, but reads the addressing record if the cache still holds the descriptor
    /// `suspect`.
    ///
    /// The suspect stays cached in the meantime. Other requests can still use it for follower reads, which work even
    /// when no range has a leader.
    pub(crate) async fn find_unless_suspect(
        &self,
        target: &Target,
        suspect: Option<&Arc<RangeDescriptor>>,
        deadline: Duration,
    ) -> Result<Arc<RangeDescriptor>, KvError> {
        let (cache, mut wait_until) = (&self.shared.cache, None);
        let _lookup = loop {
            let (cached, Target::Key(key) | Target::Before(key)) = (self.find_cached(target), target);
            if let Some(found) = cached.filter(|found| !suspect.is_some_and(|suspect| Arc::ptr_eq(suspect, found))) {
                return Ok(found);
            }
            if records_of(target).is_none() {
                break None;
            }
            let end = match self.shared.misses.begin(Gap::new(key, cache.end_at_or_below(key))) {
                Ok(lookup) => break Some(lookup),
                Err(end) => end,
            };
            // The other lookup may be stuck in another range of meta2, or its caller may have stopped polling it.
            let until = *wait_until.get_or_insert_with(|| deadline.min(self.shared.clock.mono() + SHARED_LOOKUP_WAIT));
            if self.shared.clock.mono() >= until {
                break None;
            }
            Box::pin(self.before(until, end)).await;
        };
        if let Some(suspect) = suspect {
            cache.mark_suspect(suspect);
        }
        let current = self.read_records(target.clone(), READ_AHEAD_RECORDS, Records::Current, deadline);
        let (found, others) = match select(current, self.read_earlier_records(target, deadline)).await {
            Either::Left((Ok(found), _)) | Either::Right((found, _)) => found,
            Either::Left((Err(error), _)) => self.try_earlier_records(target, deadline).await.ok_or(error)?,
        };
        others.into_iter().for_each(|other| drop(cache.insert(other)));
        Ok(cache.insert(found))
    }

    /// Looks up `target` in the records from before this node was cut off from the quorum of a meta range. The nodes of
    /// a region can thus still find the ranges that they serve themselves. Never completes unless that succeeds.
    fn read_earlier_records<'a>(&'a self, target: &'a Target, deadline: Duration) -> BoxFuture<'a, Found> {
        Box::pin(async move {
            loop {
                self.shared.clock.sleep(EARLIER_RECORDS_WAIT).await;
                if let Some(found) = self.try_earlier_records(target, deadline).await {
                    return found;
                }
            }
        })
    }

    async fn try_earlier_records(&self, target: &Target, deadline: Duration) -> Option<Found> {
        let may_be_cut_off = self.shared.transport.peers().iter().any(|peer| peer.unreachable_for.is_some());
        if !may_be_cut_off || records_of(target).is_none() || self.shared.clock.mono() >= deadline {
            return None;
        }
        self.read_records(target.clone(), READ_AHEAD_RECORDS, Records::BeforeCutOff, deadline).await.ok()
    }

    /// Returns a timestamp that the reachable replicas of a range have closed, or `None` if they are a quorum.
    fn before_cut_off(&self, range: &RangeDescriptor) -> Option<Timestamp> {
        let peers = self.shared.transport.peers();
        let silence = |store| peers.iter().find(|peer| peer.store == store)?.unreachable_for;
        if range.is_quorum(|replica| silence(replica.store).is_none()) {
            return None;
        }
        let longest = range.replicas.iter().filter_map(|replica| silence(replica.store)).max()?;
        Some(self.shared.clock.now().ok()?.minus(longest + CLOSED_BEFORE_SILENCE))
    }

    /// Looks up `target` again, because no replica in `suspect` could serve it. Returns `suspect` if the lookup fails
    /// or takes too long: the range may well recover before the meta ranges do.
    pub(crate) async fn find_again(
        &self,
        target: &Target,
        suspect: Arc<RangeDescriptor>,
        deadline: Duration,
    ) -> Arc<RangeDescriptor> {
        let mono = self.shared.clock.mono();
        let time = (deadline.saturating_sub(mono) / 2).min(self.shared.config.attempt_timeout * 2);
        self.find_unless_suspect(target, Some(&suspect), mono + time).await.unwrap_or(suspect)
    }

    /// Reads the addressing record of the range that contains `key`, bypassing the cache. The record may lag behind a
    /// split, but is never ahead of one.
    ///
    /// # Errors
    /// Fails if the record is missing or cannot be read.
    pub async fn owner(&self, key: &Key, deadline: Duration) -> Result<RangeDescriptor, KvError> {
        Ok(self.read_records(Target::Key(key.clone()), 1, Records::Current, deadline).await?.0)
    }

    /// Lists the ranges that overlap `span`, in key order, from the addressing records.
    ///
    /// Records briefly lag behind a split, so a listing with a gap is retried for up to two seconds. If the gap
    /// remains, the listing is returned with it.
    ///
    /// # Errors
    /// Fails if the records cannot be read.
    pub async fn ranges(&self, span: &KeySpan, deadline: Duration) -> Result<Vec<RangeDescriptor>, KvError> {
        let retry_until = deadline.min(self.shared.clock.mono() + GAP_TIMEOUT);
        loop {
            let found = self.list(span, deadline).await?;
            if covers_without_gaps(&found, span) || self.shared.clock.mono() >= retry_until {
                return Ok(found);
            }
            self.pause(GAP_RETRY_INTERVAL, retry_until).await;
        }
    }

    /// Divides `span` at the range boundaries in the addressing records. The parts are in key order and cover the span,
    /// but each may have been split since.
    ///
    /// # Errors
    /// Fails if the records cannot be read.
    pub async fn divide_by_range(&self, span: &KeySpan, deadline: Duration) -> Result<Vec<KeySpan>, KvError> {
        let (mut parts, mut rest) = (Vec::new(), span.clone());
        for range in self.ranges(span, deadline).await? {
            if range.span.end > rest.start && range.span.end < rest.end {
                parts.push(KeySpan { start: rest.start, end: range.span.end.clone() });
                rest.start = range.span.end;
            }
        }
        parts.push(rest);
        Ok(parts)
    }

    fn list<'a>(
        &'a self,
        span: &'a KeySpan,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<Vec<RangeDescriptor>, KvError>> {
        Box::pin(async move {
            let mut found: Vec<RangeDescriptor> = Vec::new();
            // Most spans have few ranges, so the pages start small.
            let (mut at, mut max) = (span.start.clone(), READ_AHEAD_RECORDS);
            while at < span.end {
                let page = match keys::meta_lookup(&at) {
                    // The first range has no record, and a node without a replica of it is not told of its changes.
                    // Every known generation is therefore suspect.
                    None => vec![self.root(Some(Generation(u64::MAX)), deadline).await?],
                    Some(records) => self.page(&records, max, Records::Current, deadline).await?,
                };
                max = PAGE_RECORDS.min(max * 8);
                let before = at.clone();
                for descriptor in page {
                    at = at.max(descriptor.span.end.clone());
                    if descriptor.span.start >= span.end {
                        continue;
                    }
                    // The stale records of merged ranges sort before the record that replaces them, and that of a split
                    // parent sorts after the records of its parts.
                    let overlaps = |other: &RangeDescriptor| other.span.overlaps(&descriptor.span);
                    while found.pop_if(|last| overlaps(last) && last.generation <= descriptor.generation).is_some() {}
                    if !found.last().is_some_and(overlaps) {
                        found.push(descriptor);
                    }
                }
                if at == before {
                    let message = format!("no addressing record covers key {at}");
                    return Err(KvError::Unavailable { range: None, message });
                }
            }
            Ok(found)
        })
    }

    /// Returns the descriptor of the range with the given id. Waits until its addressing record is written, so that a
    /// later lookup of its start key finds this range instead of the parent it was split from.
    ///
    /// # Errors
    /// Fails if the range does not exist, has been merged into its neighbour, or the records cannot be read.
    pub async fn range(&self, range: RangeId, deadline: Duration) -> Result<RangeDescriptor, KvError> {
        if let Some(known) = self.shared.cache.by_id(range) {
            loop {
                let recorded = self.owner(&known.span.start, deadline).await?;
                if recorded.range == range {
                    return Ok(recorded);
                }
                // The record of a parent that lags behind the split is older. A newer one means a merge.
                if recorded.generation > known.generation {
                    self.shared.cache.insert(recorded);
                    return Err(KvError::NoSuchRange { range });
                }
                self.pause(GAP_RETRY_INTERVAL, deadline).await;
            }
        }
        let all = self.ranges(&KeySpan::ALL, deadline).await?;
        // Cache everything: a caller that looks up one range by id usually looks up others too.
        all.iter().for_each(|found| drop(self.shared.cache.insert(found.clone())));
        all.into_iter().find(|found| found.range == range).ok_or(KvError::NoSuchRange { range })
    }

    /// Reads up to `max` addressing records, from that for `target` on. Returns the descriptor for `target`, and the
    /// others. The future is boxed because lookups and `send` are mutually recursive.
    fn read_records(
        &self,
        target: Target,
        max: u64,
        version: Records,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<Found, KvError>> {
        async move {
            let Some(records) = records_of(&target) else {
                return Ok((self.root(self.shared.cache.stale_root(), deadline).await?, Vec::new()));
            };
            ::metrics::counter!("flotilla_router_lookups_total").increment(u64::from(version == Records::Current));
            let holds = |found: &RangeDescriptor| match &target {
                Target::Key(key) => found.span.contains(key),
                Target::Before(end) => found.span.start < *end && *end <= found.span.end,
            };
            let page = self.page(&records, max, version, deadline).await?;
            let (found, others): (Vec<_>, _) = page.into_iter().partition(holds);
            // Around a split or a merge, the records of several generations contain the key.
            let found = found.into_iter().max_by_key(|found| found.generation).ok_or_else(|| KvError::Unavailable {
                range: None,
                message: format!("no addressing record found for {target:?}"),
            })?;
            Ok((found, others))
        }
        .boxed()
    }

    /// Reads about `max` addressing records from the start of `records`, without markers. The result is empty only if
    /// the span has none.
    async fn page(
        &self,
        records: &KeySpan,
        mut max: u64,
        version: Records,
        deadline: Duration,
    ) -> Result<Vec<RangeDescriptor>, KvError> {
        let mut rest = records.clone();
        while rest.start < rest.end {
            let mut found = self.next_records(&mut rest, max, version, deadline).await?;
            // A range that has absorbed many others has as many markers in front of its record.
            max = if found.is_empty() { max } else { PAGE_RECORDS };
            found.retain(|(row, descriptor)| !is_marker(row, descriptor));
            if !found.is_empty() {
                return Ok(found.into_iter().map(|(_, descriptor)| descriptor).collect());
            }
        }
        Ok(Vec::new())
    }

    /// Reads up to `max` records and markers from the first range of `rest`, and removes that part from `rest`.
    pub(super) async fn next_records(
        &self,
        rest: &mut KeySpan,
        max: u64,
        version: Records,
        deadline: Duration,
    ) -> Result<Vec<(Row, RangeDescriptor)>, KvError> {
        let read = |owner: &RangeDescriptor| {
            let span = KeySpan { start: rest.start.clone(), end: rest.end.clone().min(owner.span.end.clone()) };
            let read = Read::Scan { span, reverse: false, rows_max: max, bytes_max: 1 << 20 };
            if version == Records::Current {
                return Action::Send(Command::Read { at: ReadAt::Leaseholder, read });
            }
            let Some(timestamp) = self.before_cut_off(owner) else {
                let message = "the current addressing records are within reach".to_owned();
                return Action::Reject(KvError::Unavailable { range: Some(owner.range), message });
            };
            Action::Send(Command::Read { at: ReadAt::Timestamp { timestamp, limit: timestamp }, read })
        };
        // A lookup may be for a write, or for the release of a lock, even if this handle scans in the background.
        let (router, target) = (self.in_class(WorkClass::Foreground), Target::Key(rest.start.clone()));
        let (reply, owner) = router.send(&target, deadline, read).await?;
        let result = scanned(reply.reply)?;
        rest.start = result.resume.unwrap_or_else(|| owner.span.end.clone());
        result.rows.into_iter().map(|row| decode(&row).map(|descriptor| (row, descriptor))).collect()
    }

    async fn root(&self, stale: Option<Generation>, deadline: Duration) -> Result<RangeDescriptor, KvError> {
        let timer = self.shared.clock.sleep(deadline.saturating_sub(self.shared.clock.mono()));
        let found = match select(self.shared.transport.root(stale), timer).await {
            Either::Left((found, _)) => found,
            Either::Right(_) => Err("no node responded in time".to_owned()),
        };
        found.map_err(|message| KvError::Unavailable {
            range: None,
            message: format!("cannot locate the first range: {message}"),
        })
    }
}

/// Returns the span whose first addressing record is that for `target`, or `None` if that lies in the first range.
fn records_of(target: &Target) -> Option<KeySpan> {
    match target {
        Target::Key(key) => keys::meta_lookup(key),
        Target::Before(end) => lookup_below(end),
    }
}

/// Returns the span to scan for the addressing record of the range that contains the keys just below `end`. Returns
/// `None` for the first range, which has no record.
fn lookup_below(end: &Key) -> Option<KeySpan> {
    let level = match end {
        end if *end <= keys::META2 => return None,
        end if *end <= keys::SYSTEM => 0x01,
        _ => 0x02,
    };
    let start = Key::new([&[level], end.as_bytes()].concat());
    Some(KeySpan { start, end: Key::new(vec![level + 1]) })
}

/// Returns whether an addressing record is the marker of a merge, which describes no range that ends at its key.
pub(super) fn is_marker(row: &Row, descriptor: &RangeDescriptor) -> bool {
    row.key.as_bytes().get(1..) != Some(descriptor.span.end.as_bytes())
}

fn decode(row: &Row) -> Result<RangeDescriptor, KvError> {
    let decoded = RangeDescriptor::decode(&row.value);
    decoded.map_err(|error| KvError::Unavailable {
        range: None,
        message: format!("cannot decode addressing record {}: {error}", row.key),
    })
}

/// Returns whether the descriptors, which are sorted by key, cover `span` without gaps.
fn covers_without_gaps(found: &[RangeDescriptor], span: &KeySpan) -> bool {
    let starts = found.first().is_some_and(|first| first.span.start <= span.start);
    let ends = found.last().is_some_and(|last| last.span.end >= span.end);
    starts && ends && found.windows(2).all(|pair| pair[0].span.end == pair[1].span.start)
}
