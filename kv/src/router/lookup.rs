//! Range lookup: finds the descriptor of the range that contains a key.
//!
//! A cache miss reads the range's addressing record in meta2. That read is routed the same way, through meta1 and the
//! first range's descriptor. Addressing records can lag behind splits but are never ahead of them.

use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{Command, Generation, Key, KeySpan, RangeDescriptor, RangeId, Read, ReadAt, Row, WorkClass, keys};
use futures::FutureExt;
use futures::future::{BoxFuture, Either, select};

use super::send::{Action, Target, scanned};
use crate::{KvError, Router};

/// Number of addressing records read per request when listing ranges.
const PAGE_RECORDS: u64 = 512;
/// How long a listing waits for a gap in the addressing records to close. A healthy leader writes its record sooner.
const GAP_TIMEOUT: Duration = Duration::from_secs(2);
const GAP_RETRY_INTERVAL: Duration = Duration::from_millis(50);

impl Router {
    /// Returns the descriptor for `target`, from the cache if possible and otherwise from the addressing records.
    pub(crate) async fn find(&self, target: &Target, deadline: Duration) -> Result<Arc<RangeDescriptor>, KvError> {
        self.find_unless_suspect(target, None, deadline).await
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
        let cached = match target {
            Target::Key(key) => self.shared.cache.owner(key),
            Target::Before(end) => self.shared.cache.owner_below(end),
        };
        if let Some(found) = cached.filter(|found| !suspect.is_some_and(|suspect| Arc::ptr_eq(suspect, found))) {
            return Ok(found);
        }
        if let Some(suspect) = suspect {
            self.shared.cache.mark_suspect(suspect);
        }
        Ok(self.shared.cache.insert(self.read_record(target.clone(), deadline).await?))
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
        self.read_record(Target::Key(key.clone()), deadline).await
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
            let mut at = span.start.clone();
            while at < span.end {
                let page = match keys::meta_lookup(&at) {
                    None => vec![self.root(None, deadline).await?],
                    Some(records) => self.page(&records, PAGE_RECORDS, deadline).await?,
                };
                let before = at.clone();
                for descriptor in page {
                    at = at.max(descriptor.span.end.clone());
                    if descriptor.span.start >= span.end {
                        continue;
                    }
                    match found.last_mut() {
                        // Skip the stale record of a split parent, which sorts after the records of its parts.
                        Some(last)
                            if last.span.overlaps(&descriptor.span) && last.generation > descriptor.generation => {}
                        Some(last) if last.span.overlaps(&descriptor.span) => *last = descriptor,
                        _ => found.push(descriptor),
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
    /// Fails if the range does not exist or the records cannot be read.
    pub async fn range(&self, range: RangeId, deadline: Duration) -> Result<RangeDescriptor, KvError> {
        if let Some(known) = self.shared.cache.by_id(range) {
            loop {
                let recorded = self.owner(&known.span.start, deadline).await?;
                if recorded.range == range {
                    return Ok(recorded);
                }
                self.pause(GAP_RETRY_INTERVAL, deadline).await;
            }
        }
        let all = self.ranges(&KeySpan::ALL, deadline).await?;
        // Cache everything: a caller that looks up one range by id usually looks up others too.
        all.iter().for_each(|found| drop(self.shared.cache.insert(found.clone())));
        all.into_iter().find(|found| found.range == range).ok_or(KvError::NoSuchRange { range })
    }

    /// Reads the addressing record for `target`. The future is boxed because lookups and `send` are mutually recursive.
    fn read_record(&self, target: Target, deadline: Duration) -> BoxFuture<'_, Result<RangeDescriptor, KvError>> {
        async move {
            let records = match &target {
                Target::Key(key) => keys::meta_lookup(key),
                Target::Before(end) => lookup_below(end),
            };
            let Some(records) = records else { return self.root(self.shared.cache.stale_root(), deadline).await };
            let found = self.page(&records, 1, deadline).await?.into_iter().next();
            let holds = |found: &RangeDescriptor| match &target {
                Target::Key(key) => found.span.contains(key),
                Target::Before(end) => found.span.start < *end && *end <= found.span.end,
            };
            found.filter(holds).ok_or_else(|| KvError::Unavailable {
                range: None,
                message: format!("no addressing record found for {target:?}"),
            })
        }
        .boxed()
    }

    /// Reads up to `max` addressing records from the start of `records`. The result is empty only if the span has none.
    async fn page(&self, records: &KeySpan, max: u64, deadline: Duration) -> Result<Vec<RangeDescriptor>, KvError> {
        // A lookup may be for a write, or for the release of a lock, even if this handle scans in the background.
        let (router, mut start) = (self.in_class(WorkClass::Foreground), records.start.clone());
        loop {
            let target = Target::Key(start.clone());
            let read = |owner: &RangeDescriptor| {
                let span = KeySpan { start: start.clone(), end: records.end.clone().min(owner.span.end.clone()) };
                let read = Read::Scan { span, reverse: false, rows_max: max, bytes_max: 1 << 20 };
                Action::Send(Command::Read { at: ReadAt::Leaseholder, read })
            };
            let (reply, owner) = router.send(&target, deadline, read).await?;
            let result = scanned(reply.reply)?;
            if !result.rows.is_empty() {
                return result.rows.iter().map(decode).collect();
            }
            start = result.resume.unwrap_or_else(|| owner.span.end.clone());
            if start >= records.end {
                return Ok(Vec::new());
            }
        }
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
