//! The encodings of plans and surveys. A staged plan is stored in the engine, so its encoding must stay readable.

use bytes::Bytes;
use flotilla_storage::log::LogPos;
use flotilla_storage::state::MergeState;
use flotilla_types::{
    ClusterId, Key, KeySpan, LogIndex, RangeDescriptor, RangeId, RecordError, RecordReader, RecordWriter, ReplicaId,
    SplitExpiry, StoreId, Term, TxnId,
};

use super::{Plan, PlannedRange, RecordState, ReplicaSurvey, Source, Staged, StoreSurvey, TxnFragment};

const VERSION: u8 = 1;

type Decoded<T> = Result<T, RecordError>;

impl Plan {
    /// Encodes the plan.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let record = RecordWriter::new(VERSION).bytes(&self.cluster.0).u64(self.base);
        let record = write_list(record, self.removed.iter(), |record, store| record.u64(store.0));
        let record = write_list(record, self.survivors.iter(), |record, store| record.u64(store.0));
        write_list(record, self.ranges.iter(), write_range).finish().into()
    }

    /// Decodes a plan.
    ///
    /// # Errors
    /// Fails if the bytes are malformed or have an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        let mut record = RecordReader::new("recovery plan", VERSION, bytes)?;
        let plan = Self {
            cluster: ClusterId(read_id(&mut record)?),
            base: record.u64()?,
            removed: read_list(&mut record, |record| record.u64().map(StoreId))?,
            survivors: read_list(&mut record, |record| record.u64().map(StoreId))?,
            ranges: read_list(&mut record, read_range)?,
        };
        record.end().map(|()| plan)
    }

    /// Returns the name of the plan, which is a checksum of its contents.
    #[must_use]
    pub fn id(&self) -> String {
        format!("{:08x}", crc32c::crc32c(&self.encode()))
    }
}

impl Staged {
    pub(super) fn encode(&self) -> Bytes {
        let record = RecordWriter::new(VERSION).bytes(&self.plan.encode());
        record.timestamp(self.at).u8(self.applied.into()).finish().into()
    }

    pub(super) fn decode(bytes: &[u8]) -> Decoded<Self> {
        let mut record = RecordReader::new("staged recovery plan", VERSION, bytes)?;
        let staged = Self { plan: Plan::decode(record.bytes()?)?, at: record.timestamp()?, applied: record.flag()? };
        record.end().map(|()| staged)
    }
}

impl StoreSurvey {
    /// Encodes the survey.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let record = write_list(RecordWriter::new(VERSION), self.replicas.iter(), write_replica);
        let record = write_list(record, self.usable_from.iter(), |record, (range, id)| record.u64(range.0).u64(id.0));
        let record = write_list(record, self.boundaries.iter(), |record, key| record.bytes(key.as_bytes()));
        record.u64(self.highest_number).finish().into()
    }

    /// Decodes a survey.
    ///
    /// # Errors
    /// Fails if the bytes are malformed or have an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        let mut record = RecordReader::new("store survey", VERSION, bytes)?;
        let survey = Self {
            replicas: read_list(&mut record, read_replica)?,
            usable_from: read_list(&mut record, |record| Ok((RangeId(record.u64()?), ReplicaId(record.u64()?))))?,
            boundaries: read_list(&mut record, read_key)?,
            highest_number: record.u64()?,
        };
        record.end().map(|()| survey)
    }
}

fn write_range(record: RecordWriter, range: &PlannedRange) -> RecordWriter {
    let record = write_span(record.u64(range.range.0), &range.span).u64(range.store.0).u64(range.split_expiry.0);
    let Some(Source { range, last, complete_until, damaged }) = range.source else { return record.u8(0) };
    write_position(record.u8(1).u64(range.0), last).timestamp(complete_until).u8(damaged.into())
}

fn read_range(record: &mut RecordReader<'_>) -> Decoded<PlannedRange> {
    let (range, span, store) = (RangeId(record.u64()?), read_span(record)?, StoreId(record.u64()?));
    let split_expiry = SplitExpiry(record.u64()?);
    let source = match record.flag()? {
        false => None,
        true => Some(Source {
            range: RangeId(record.u64()?),
            last: read_position(record)?,
            complete_until: record.timestamp()?,
            damaged: record.flag()?,
        }),
    };
    Ok(PlannedRange { range, span, split_expiry, store, source })
}

fn write_replica(record: RecordWriter, replica: &ReplicaSurvey) -> RecordWriter {
    let record = record.u64(replica.replica.0).bytes(&replica.descriptor.encode());
    let record = write_list(record, replica.merge.iter(), |record, merge| record.bytes(&merge.encode()));
    let record = write_list(record, replica.unapplied.iter(), |record, next| record.bytes(&next.encode()));
    let record = write_position(record, replica.last).timestamp(replica.closed).u8(replica.damaged.into());
    write_list(record, replica.transactions.iter(), write_fragment)
}

fn read_replica(record: &mut RecordReader<'_>) -> Decoded<ReplicaSurvey> {
    Ok(ReplicaSurvey {
        replica: ReplicaId(record.u64()?),
        descriptor: RangeDescriptor::decode(record.bytes()?)?,
        merge: read_list(record, |record| MergeState::decode(record.bytes()?)).map(|mut list: Vec<_>| list.pop())?,
        unapplied: read_list(record, |record| RangeDescriptor::decode(record.bytes()?))?,
        last: read_position(record)?,
        closed: record.timestamp()?,
        damaged: record.flag()?,
        transactions: read_list(record, read_fragment)?,
    })
}

fn write_fragment(record: RecordWriter, fragment: &TxnFragment) -> RecordWriter {
    let state = match fragment.record {
        RecordState::Missing => 0,
        RecordState::Pending => 1,
        RecordState::Staging => 2,
        RecordState::Committed => 3,
    };
    write_list(
        record.bytes(&fragment.txn.0).bytes(fragment.anchor.as_bytes()).u8(state),
        fragment.spans.iter(),
        write_span,
    )
}

fn read_fragment(record: &mut RecordReader<'_>) -> Decoded<TxnFragment> {
    let (txn, anchor) = (TxnId(read_id(record)?), read_key(record)?);
    let state = match record.u8()? {
        0 => RecordState::Missing,
        1 => RecordState::Pending,
        2 => RecordState::Staging,
        3 => RecordState::Committed,
        _ => return record.reject("unknown transaction status"),
    };
    Ok(TxnFragment { txn, anchor, record: state, spans: read_list(record, read_span)? })
}

fn write_list<T>(
    record: RecordWriter,
    items: impl ExactSizeIterator<Item = T>,
    write: impl FnMut(RecordWriter, T) -> RecordWriter,
) -> RecordWriter {
    let record = record.u32(items.len() as u32);
    items.fold(record, write)
}

fn read_list<T, List: FromIterator<T>>(
    record: &mut RecordReader<'_>,
    read: impl Fn(&mut RecordReader<'_>) -> Decoded<T>,
) -> Decoded<List> {
    (0..record.u32()?).map(|_| read(record)).collect()
}

fn write_position(record: RecordWriter, position: LogPos) -> RecordWriter {
    record.u64(position.index.0).u64(position.term.0)
}

fn read_position(record: &mut RecordReader<'_>) -> Decoded<LogPos> {
    Ok(LogPos { index: LogIndex(record.u64()?), term: Term(record.u64()?) })
}

fn write_span(record: RecordWriter, span: &KeySpan) -> RecordWriter {
    record.bytes(span.start.as_bytes()).bytes(span.end.as_bytes())
}

fn read_span(record: &mut RecordReader<'_>) -> Decoded<KeySpan> {
    KeySpan::new(read_key(record)?, read_key(record)?).or_else(|_| record.reject("a span is empty"))
}

fn read_key(record: &mut RecordReader<'_>) -> Decoded<Key> {
    Ok(Key::new(record.bytes()?.to_vec()))
}

fn read_id(record: &mut RecordReader<'_>) -> Decoded<[u8; 16]> {
    record.bytes()?.try_into().or_else(|_| record.reject("an id is not 16 bytes long"))
}
