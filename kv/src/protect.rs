//! Protected timestamps (docs/design/durability.md, "Protected timestamps"). One record of the system range lists them; a protection
//! holds once every range of its keys has pledged to know the record as it was written with it before it lets old versions go.
//!
//! ```text
//!   protect, renew ──► the record, by compare-and-swap ──► each range of the spans: a read at the record's timestamp ──► answer
//! ```
//! Both steps may be repeated: after an unknown outcome the caller asks again with the same id.

use std::time::Duration;

use bytes::Bytes;
use flotilla_types::{
    Command, Key, KeySpan, Protection, Protections, RangeDescriptor, Read, ReadAt, RequestId, Row, Timestamp, Write,
    WriteResult, keys,
};
use futures::{StreamExt, TryStreamExt, stream};

use crate::error::not_empty;
use crate::send::{Cut, Place};
use crate::{KvError, Router};

/// Ranges that are asked at once: ten thousand take some seconds over long distances.
const RANGES_AT_ONCE: usize = 256;
/// Of the record. Every node reads it now and then.
const RECORD_BYTES_MAX: usize = 1 << 20;

/// What somebody wants protected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProtectRequest {
    /// The same on every retry; names the protection.
    pub id: RequestId,
    /// Which keys.
    pub spans: Vec<KeySpan>,
    /// As of when; `None`: now, so that everything that was acknowledged before is seen there.
    pub timestamp: Option<Timestamp>,
    /// When it expires, from now.
    pub lifetime: Duration,
    /// For people: who needs it, and what for.
    pub owner: String,
}

fn key() -> Key {
    keys::system("protections")
}

impl Router {
    /// All protections that have not expired.
    ///
    /// # Errors
    /// See `KvError`.
    pub async fn protections(&self, deadline: Duration) -> Result<Protections, KvError> {
        Ok(self.read_protections(deadline).await?.0)
    }

    /// Keeps keys as they were at a timestamp until the protection is released or expires.
    ///
    /// # Errors
    /// See `KvError`; `BelowGcThreshold` if some of it is gone already, and then nothing is protected. After `Ambiguous` the
    /// same id finds out.
    pub async fn protect(&self, asked: ProtectRequest, deadline: Duration) -> Result<Protection, KvError> {
        check(&asked)?;
        let now = self.shared.clock.now()?;
        let present = now.plus(self.shared.clock.max_offset());
        let timestamp = match asked.timestamp {
            Some(timestamp) if timestamp > present => return Err(KvError::FutureTimestamp { timestamp }),
            Some(timestamp) => timestamp,
            None => {
                // Whatever was acknowledged by now, by whatever clock, lies at or below; and who reads there reads the past.
                self.wait_for(present, deadline).await?;
                present
            }
        };
        let expires = now.plus(asked.lifetime);
        let enter = |protections: &mut Protections| {
            if let Some(known) = protections.list.iter().find(|known| known.id == asked.id) {
                let same = known.spans == asked.spans && asked.timestamp.is_none_or(|at| at == known.timestamp);
                return if same { Ok(known.clone()) } else { Err(KvError::Invalid { what: other_use(asked.id) }) };
            }
            let (id, spans, owner) = (asked.id, asked.spans.clone(), asked.owner.clone());
            let protection = Protection { id, spans, timestamp, expires, owner };
            protections.list.push(protection.clone());
            Ok(protection)
        };
        let (protection, recorded) = self.change_protections(deadline, enter).await?;
        self.have_kept(protection, recorded, deadline).await
    }

    /// Puts off when a protection expires.
    ///
    /// # Errors
    /// See `KvError`; `BelowGcThreshold` if it had expired and some of it is gone.
    pub async fn renew_protection(
        &self,
        id: RequestId,
        lifetime: Duration,
        deadline: Duration,
    ) -> Result<Protection, KvError> {
        check_lifetime(lifetime)?;
        let expires = self.shared.clock.now()?.plus(lifetime);
        let renew = |protections: &mut Protections| {
            let known = protections.list.iter_mut().find(|known| known.id == id);
            let known = known.ok_or(KvError::NoSuchProtection { id })?;
            known.expires = known.expires.max(expires);
            Ok(known.clone())
        };
        let (protection, recorded) = self.change_protections(deadline, renew).await?;
        // Also if it had not expired: whoever made it may not have heard that it holds.
        self.have_kept(protection, recorded, deadline).await
    }

    /// Releases a protection. Says whether it was there.
    ///
    /// # Errors
    /// See `KvError`.
    pub async fn unprotect(&self, id: RequestId, deadline: Duration) -> Result<bool, KvError> {
        let mut found = false;
        let release = |protections: &mut Protections| {
            // What an earlier try found may be gone by now: by that try.
            found |= protections.list.iter().any(|known| known.id == id);
            protections.list.retain(|known| known.id != id);
            Ok(())
        };
        self.change_protections(deadline, release).await?;
        Ok(found)
    }

    async fn read_protections(&self, deadline: Duration) -> Result<(Protections, Option<Row>), KvError> {
        let read = self.get(key(), deadline).await?;
        let as_of = read.timestamp;
        let Some(row) = read.row else { return Ok((Protections { as_of, list: Vec::new() }, None)) };
        let protections = Protections::decode(&row.value, as_of);
        let protections = protections.map_err(|error| KvError::Unavailable { range: None, why: error.to_string() })?;
        Ok((protections, Some(row)))
    }

    /// Changes the record, again and again until nobody else changed it meanwhile. Says when it was written as `change` left
    /// it.
    async fn change_protections<T>(
        &self,
        deadline: Duration,
        mut change: impl FnMut(&mut Protections) -> Result<T, KvError>,
    ) -> Result<(T, Timestamp), KvError> {
        let mut backoff = self.backoff();
        let mut doubt = None;
        loop {
            let tried = self.try_change_protections(deadline, &mut change).await;
            match tried {
                Ok(Some(done)) => return Ok(done),
                Ok(None) => {}
                // Every change may be repeated: the next look tells what became of it.
                Err(KvError::Ambiguous { why }) => doubt = Some(why),
                Err(error) => return Err(doubt.map_or(error, |why| KvError::Ambiguous { why })),
            }
            self.pause(backoff.pause(&self.shared.dice), deadline).await;
        }
    }

    /// `None`: somebody else was faster.
    async fn try_change_protections<T>(
        &self,
        deadline: Duration,
        change: &mut impl FnMut(&mut Protections) -> Result<T, KvError>,
    ) -> Result<Option<(T, Timestamp)>, KvError> {
        let (mut protections, row) = self.read_protections(deadline).await?;
        let before = protections.list.clone();
        let outcome = change(&mut protections)?;
        if protections.list == before {
            return Ok(Some((outcome, row.map_or(protections.as_of, |row| row.timestamp))));
        }
        let record = protections.encode();
        let grows = protections.list.len() > before.len();
        if grows && (protections.list.len() > Protections::MAX || record.len() > RECORD_BYTES_MAX) {
            return Err(KvError::TooManyProtections { there: before.len() });
        }
        let (expected, new) = (row.map(|row| row.value), Some(Bytes::from(record)));
        let write = Write::CompareAndSwap { key: key(), expected, new };
        let (result, written) = self.write(self.request_id()?, write, deadline).await?;
        Ok((result == WriteResult::Done).then_some((outcome, written)))
    }

    /// Has every range of a protection's keys pledge to keep what it needs. If one cannot, the protection is released.
    async fn have_kept(
        &self,
        protection: Protection,
        recorded: Timestamp,
        deadline: Duration,
    ) -> Result<Protection, KvError> {
        match self.ask_to_keep(&protection, recorded, deadline).await {
            Ok(()) => Ok(protection),
            Err(error @ KvError::BelowGcThreshold { .. }) => {
                // Left behind, it would hold the threshold for nobody until it expires: no harm is done but that.
                let _ = self.unprotect(protection.id, deadline).await;
                Err(error)
            }
            Err(error) => {
                let why = format!("it is recorded, and not every range has pledged to heed it yet: {error}");
                Err(KvError::Ambiguous { why })
            }
        }
    }

    async fn ask_to_keep(
        &self,
        protection: &Protection,
        recorded: Timestamp,
        deadline: Duration,
    ) -> Result<(), KvError> {
        let mut pieces = Vec::new();
        for span in &protection.spans {
            let mut rest = span.clone();
            for range in self.ranges(span, deadline).await? {
                if range.span.end > rest.start && range.span.end < rest.end {
                    pieces.push(KeySpan { start: rest.start, end: range.span.end.clone() });
                    rest.start = range.span.end;
                }
            }
            pieces.push(rest);
        }
        let ask = |piece| self.ask_piece(piece, protection.timestamp, recorded, deadline);
        let asked: Vec<_> = pieces.into_iter().map(ask).collect();
        stream::iter(asked).buffer_unordered(RANGES_AT_ONCE).try_collect().await
    }

    /// One range, unless it was cut meanwhile.
    async fn ask_piece(
        &self,
        mut rest: KeySpan,
        timestamp: Timestamp,
        recorded: Timestamp,
        deadline: Duration,
    ) -> Result<(), KvError> {
        let at = ReadAt::Timestamp { timestamp: recorded, limit: recorded };
        while rest.start < rest.end {
            let mut end = rest.end.clone();
            let ask = |owner: &RangeDescriptor| {
                end = rest.end.clone().min(owner.span.end.clone());
                let span = KeySpan { start: rest.start.clone(), end: end.clone() };
                Cut::Ask(Command::Read { at, read: Read::Protect { span, timestamp } })
            };
            self.send(&Place::Of(rest.start.clone()), deadline, ask).await?;
            rest.start = end;
        }
        Ok(())
    }
}

fn check(asked: &ProtectRequest) -> Result<(), KvError> {
    let invalid = |what: String| Err(KvError::Invalid { what });
    if asked.spans.is_empty() || asked.spans.len() > Protection::SPANS_MAX {
        return invalid(format!("a protection names 1 to {} spans, not {}", Protection::SPANS_MAX, asked.spans.len()));
    }
    asked.spans.iter().try_for_each(not_empty)?;
    if asked.owner.len() > Protection::OWNER_MAX {
        return invalid(format!("the owner has {} bytes, more than {}", asked.owner.len(), Protection::OWNER_MAX));
    }
    check_lifetime(asked.lifetime)
}

fn check_lifetime(lifetime: Duration) -> Result<(), KvError> {
    if lifetime.is_zero() || lifetime > Protection::LIFETIME_MAX {
        let what = "a protection must expire, at least a millisecond and at most 366 days from now".to_owned();
        return Err(KvError::Invalid { what });
    }
    Ok(())
}

fn other_use(id: RequestId) -> String {
    format!("{id} protects something else already: make a new id")
}
