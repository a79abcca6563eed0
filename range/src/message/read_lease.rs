//! The messages of read leases, and their encoding (docs/design/read-leases.md).
//!
//! Any of them may be lost, repeated or reordered.

use std::time::Duration;

use bytes::Bytes;
use flotilla_types::condensed::key_bytes;
use flotilla_types::{
    Key, KeySpan, LogIndex, RangeId, RecordError, RecordReader, RecordWriter, ReplicaId, Term, Timestamp, TxnId,
    nanoseconds,
};

const VERSION: u8 = 1;
const GRANT: u8 = 1;
const GRANT_ACK: u8 = 2;
const RENEWAL: u8 = 3;
const RENEWAL_ACK: u8 = 4;

/// A message between the leader of a range and a holder of a read lease, or between their stores.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReadLeaseMessage {
    /// From a leader to a holder.
    Grant(Grant),
    /// From a holder to its leader.
    GrantAck(GrantAck),
    /// From a store with leaders to a store with holders.
    Renewal(Renewal),
    /// The response to a [`Renewal`].
    RenewalAck {
        /// The boot count in the renewal.
        boot: u32,
        /// The number of the latest renewal that the store has applied, or 0 if it needs the complete list of grants.
        number: u64,
    },
}

/// Identifies a grant among all those of its range. Later grants have higher ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct GrantId {
    /// The leader's term.
    pub term: Term,
    /// Counts the grants of the term, from 1.
    pub sequence: u64,
}

/// Permits a replica to serve reads. A grant that blocks all keys and has no `until` is a *revocation*.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grant {
    /// The range.
    pub range: RangeId,
    /// The holder.
    pub to: ReplicaId,
    /// The boot count of the holder's store. In any other boot, the holder responds but ignores the grant.
    pub boot: u32,
    /// Orders the grant among the others.
    pub id: GrantId,
    /// The leader's applied index. The holder may rely on the grant once it has applied this index too.
    pub index: LogIndex,
    /// The holder may serve timestamps below this one.
    pub until: Timestamp,
    /// The keys that writes in flight may change, as sorted and disjoint spans.
    pub blocked: Vec<KeySpan>,
    /// The round-trip time to the leader's farthest holder. A blocked read waits for this long.
    pub round_trip: Duration,
}

/// Confirms that a holder no longer serves the blocked keys of a grant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GrantAck {
    /// The range.
    pub range: RangeId,
    /// The holder.
    pub from: ReplicaId,
    /// The current boot count of the holder's store.
    pub boot: u32,
    /// The grant. A sequence number of 0 confirms nothing, and requests a new grant.
    pub id: GrantId,
    /// The holder's clock, which is above all reads that it has served in any boot.
    pub clock: Timestamp,
    /// The newest read of each blocked span in this boot.
    pub reads: Vec<ServedRead>,
    /// Whether the holder serves no more reads in this boot, because its store is shutting down.
    pub has_resigned: bool,
}

/// An entry of a holder's timestamp cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServedRead {
    /// The keys that count as read.
    pub span: KeySpan,
    /// The timestamp of the read.
    pub at: Timestamp,
    /// The transaction that has read, if no other one has done so at this timestamp.
    pub owner: Option<TxnId>,
}

/// Extends the grants that the leaders on one store have given to the holders on another.
///
/// The receiver keeps a copy of the sender's list of renewed grants, so the message carries only the changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Renewal {
    /// The boot count of the sender.
    pub boot: u32,
    /// Increases with each renewal of one boot.
    pub number: u64,
    /// `changes` has all changes since the renewal with this number. If it is 0, `changes` is the complete list.
    pub base: u64,
    /// For each range that has changed, its renewed grant, or `None` if it no longer has one.
    pub changes: Vec<(RangeId, Option<RenewedGrant>)>,
    /// The new `until` of each group.
    pub groups: Vec<(u64, Timestamp)>,
}

/// A grant that renewals extend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RenewedGrant {
    /// The grant. No other grant of its range is extended.
    pub id: GrantId,
    /// Identifies the grants whose leaders rely on the support of the same stores, and that therefore expire together.
    pub group: u64,
}

impl ReadLeaseMessage {
    /// Returns the range whose replica handles the message, or `None` if the message is for the store.
    #[must_use]
    pub const fn range(&self) -> Option<RangeId> {
        match self {
            Self::Grant(Grant { range, .. }) | Self::GrantAck(GrantAck { range, .. }) => Some(*range),
            Self::Renewal(_) | Self::RenewalAck { .. } => None,
        }
    }

    /// Estimates the memory that the message occupies, in bytes.
    #[must_use]
    pub fn approximate_bytes(&self) -> usize {
        size_of::<Self>()
            + match self {
                Self::Grant(grant) => grant.blocked.iter().map(|span| size_of_val(span) + key_bytes(span)).sum(),
                Self::GrantAck(ack) => ack.reads.iter().map(|read| size_of_val(read) + key_bytes(&read.span)).sum(),
                Self::Renewal(renewal) => size_of_val(&renewal.changes[..]) + size_of_val(&renewal.groups[..]),
                Self::RenewalAck { .. } => 0,
            }
    }

    /// Encodes the message for the network.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let record = RecordWriter::new(VERSION);
        let record = match self {
            Self::Grant(Grant { range, to, boot, id, index, until, blocked, round_trip }) => {
                let record = write_id(record.u8(GRANT).u64(range.0).u64(to.0).u32(*boot), *id);
                write_list(record.u64(index.0).timestamp(*until), blocked, write_span).u64(nanoseconds(*round_trip))
            }
            Self::GrantAck(GrantAck { range, from, boot, id, clock, reads, has_resigned }) => {
                let record = write_id(record.u8(GRANT_ACK).u64(range.0).u64(from.0).u32(*boot), *id);
                write_list(
                    record.timestamp(*clock).u8(u8::from(*has_resigned)),
                    reads,
                    |record, ServedRead { span, at, owner }| {
                        write_span(record, span).timestamp(*at).compact(owner.as_ref().map(|txn| &txn.0[..]))
                    },
                )
            }
            Self::Renewal(Renewal { boot, number, base, changes, groups }) => {
                let record = record.u8(RENEWAL).u32(*boot).u64(*number).u64(*base);
                let record = write_list(record, changes, |record, (range, grant)| match grant {
                    Some(RenewedGrant { id, group }) => write_id(record.u64(range.0).u8(1), *id).u64(*group),
                    None => record.u64(range.0).u8(0),
                });
                write_list(record, groups, |record, (group, until)| record.u64(*group).timestamp(*until))
            }
            Self::RenewalAck { boot, number } => record.u8(RENEWAL_ACK).u32(*boot).u64(*number),
        };
        record.finish().into()
    }

    /// Decodes a message.
    ///
    /// # Errors
    /// Fails if the bytes are malformed or have an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        let mut record = RecordReader::new("read lease message", VERSION, bytes)?;
        let message = match record.u8()? {
            GRANT => Self::Grant(read_grant(&mut record)?),
            GRANT_ACK => Self::GrantAck(GrantAck {
                range: RangeId(record.u64()?),
                from: ReplicaId(record.u64()?),
                boot: record.u32()?,
                id: read_id(&mut record)?,
                clock: record.timestamp()?,
                has_resigned: record.flag()?,
                reads: read_list(&mut record, read_served)?,
            }),
            RENEWAL => Self::Renewal(Renewal {
                boot: record.u32()?,
                number: record.u64()?,
                base: record.u64()?,
                changes: read_list(&mut record, read_change)?,
                groups: read_list(&mut record, |record| Ok((record.u64()?, record.timestamp()?)))?,
            }),
            RENEWAL_ACK => Self::RenewalAck { boot: record.u32()?, number: record.u64()? },
            _ => return record.reject("unknown message type"),
        };
        record.end()?;
        Ok(message)
    }
}

fn write_list<T>(record: RecordWriter, items: &[T], write: impl Fn(RecordWriter, &T) -> RecordWriter) -> RecordWriter {
    items.iter().fold(record.u32(items.len() as u32), write)
}

fn read_list<'a, T>(
    record: &mut RecordReader<'a>,
    read: impl Fn(&mut RecordReader<'a>) -> Result<T, RecordError>,
) -> Result<Vec<T>, RecordError> {
    (0..record.u32()?).map(|_| read(record)).collect()
}

fn write_id(record: RecordWriter, id: GrantId) -> RecordWriter {
    record.u64(id.term.0).u64(id.sequence)
}

fn read_id(record: &mut RecordReader<'_>) -> Result<GrantId, RecordError> {
    Ok(GrantId { term: Term(record.u64()?), sequence: record.u64()? })
}

fn write_span(record: RecordWriter, span: &KeySpan) -> RecordWriter {
    record.bytes(span.start.as_bytes()).bytes(span.end.as_bytes())
}

fn read_span(record: &mut RecordReader<'_>) -> Result<KeySpan, RecordError> {
    let (start, end) = (Key::new(record.bytes()?.to_vec()), Key::new(record.bytes()?.to_vec()));
    if start < end { Ok(KeySpan { start, end }) } else { record.reject("a span is empty") }
}

fn read_grant(record: &mut RecordReader<'_>) -> Result<Grant, RecordError> {
    let grant = Grant {
        range: RangeId(record.u64()?),
        to: ReplicaId(record.u64()?),
        boot: record.u32()?,
        id: read_id(record)?,
        index: LogIndex(record.u64()?),
        until: record.timestamp()?,
        blocked: read_list(record, read_span)?,
        round_trip: Duration::from_nanos(record.u64()?),
    };
    let is_sorted = grant.blocked.windows(2).all(|pair| pair[0].end <= pair[1].start);
    if is_sorted { Ok(grant) } else { record.reject("the blocked spans are not sorted and disjoint") }
}

fn read_served(record: &mut RecordReader<'_>) -> Result<ServedRead, RecordError> {
    let (span, at) = (read_span(record)?, record.timestamp()?);
    match record.compact()?.map(<[u8; 16]>::try_from).transpose() {
        Ok(owner) => Ok(ServedRead { span, at, owner: owner.map(TxnId) }),
        Err(_) => record.reject("a transaction id does not have 16 bytes"),
    }
}

fn read_change(record: &mut RecordReader<'_>) -> Result<(RangeId, Option<RenewedGrant>), RecordError> {
    let range = RangeId(record.u64()?);
    let grant = if record.flag()? { Some(RenewedGrant { id: read_id(record)?, group: record.u64()? }) } else { None };
    Ok((range, grant))
}

#[cfg(test)]
mod tests {
    use flotilla_types::keys::user;

    use super::*;

    #[test]
    fn messages_round_trip_and_malformed_ones_are_rejected() {
        let (range, replica, at) = (RangeId(6), ReplicaId(2), Timestamp::from_wall(9));
        let id = GrantId { term: Term(7), sequence: 3 };
        let blocked = vec![KeySpan::point(user(b"a")), KeySpan::point(user(b"b"))];
        let owners = [None, Some(TxnId([5; 16]))];
        let reads = owners.map(|owner| ServedRead { span: blocked[0].clone(), at, owner }).into();
        let round_trip = Duration::from_millis(70);
        let mut grant = Grant { range, to: replica, boot: 4, id, index: LogIndex(12), until: at, blocked, round_trip };
        let changes = vec![(range, Some(RenewedGrant { id, group: 8 })), (RangeId(7), None)];
        for message in [
            ReadLeaseMessage::Grant(grant.clone()),
            ReadLeaseMessage::GrantAck(GrantAck {
                range,
                from: replica,
                boot: 4,
                id,
                clock: at,
                reads,
                has_resigned: true,
            }),
            ReadLeaseMessage::Renewal(Renewal { boot: 1, number: 11, base: 10, changes, groups: vec![(8, at)] }),
            ReadLeaseMessage::RenewalAck { boot: 1, number: 11 },
        ] {
            let bytes = message.encode();
            assert_eq!(ReadLeaseMessage::decode(&bytes), Ok(message));
            assert!((0..bytes.len()).all(|cut| ReadLeaseMessage::decode(&bytes[..cut]).is_err()));
        }
        grant.blocked.reverse();
        assert!(ReadLeaseMessage::decode(&ReadLeaseMessage::Grant(grant).encode()).is_err());
    }
}
