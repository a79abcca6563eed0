//! The messages of the output plugin pgoutput.

use std::sync::Arc;

use bytes::{BufMut, Bytes};

use crate::reader::{Reader, Result};
use crate::{DecodeError, Lsn, UnixMicros};

/// One value for each column of the latest [`Relation`] message of the row's table.
pub type Row = Vec<Value>;

/// The value of one column.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Value {
    /// NULL, or in the old row of an update or a deletion, a column that is not part of the identity.
    Null,
    /// A large value that an update has not changed. The publisher does not send it.
    Unchanged,
    /// The text format of the value.
    Text(Bytes),
}

/// How updates and deletions identify a row: `pg_class.relreplident`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Identity {
    /// By the primary key, if the table has one.
    Default = b'd',
    /// By all columns. Of several equal rows, any one is meant.
    Full = b'f',
    /// By the columns of a unique index.
    Index = b'i',
    /// Not at all.
    Nothing = b'n',
}

/// A column of a [`Relation`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Column {
    /// The name.
    pub name: String,
    /// Whether the column is part of the identity.
    pub is_key: bool,
    /// The OID of the type.
    pub type_id: u32,
    /// `pg_attribute.atttypmod`.
    pub type_modifier: i32,
}

/// The description of a table. It precedes the table's first change in a stream, and the first after it has changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Relation {
    /// The OID by which changes refer to the table.
    pub id: u32,
    /// The name of the table's schema.
    pub schema: String,
    /// The name of the table.
    pub name: String,
    /// The replica identity.
    pub identity: Identity,
    /// The columns, without the generated ones.
    pub columns: Vec<Column>,
}

/// The output of pgoutput. All but [`Self::Logical`] lie between a `Begin` and its `Commit`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum Message {
    /// Starts the transaction `xid`, whose `Commit` has the same `commit_lsn` and `time`.
    Begin { commit_lsn: Lsn, time: UnixMicros, xid: u32 },
    /// Ends a transaction. A client that has applied it confirms `end_lsn`.
    Commit { commit_lsn: Lsn, end_lsn: Lsn, time: UnixMicros },
    /// Says that the publisher has itself received the transaction from the replication origin `name`.
    Origin { commit_lsn: Lsn, name: String },
    /// Describes a table.
    Relation(Arc<Relation>),
    /// Names a type that is not built in, before a `Relation` that uses it.
    Type { id: u32, schema: String, name: String },
    /// Inserts a row.
    Insert { table: u32, new: Row },
    /// Replaces a row. `old` is its identity, unless `new` has the same. It `is_whole` under [`Identity::Full`].
    Update { table: u32, old: Option<Row>, is_whole: bool, new: Row },
    /// Deletes the row with the identity `old`, which `is_whole` under [`Identity::Full`].
    Delete { table: u32, old: Row, is_whole: bool },
    /// Deletes all rows of `tables`. Bit 0 of `options` means `CASCADE`, and bit 1 `RESTART IDENTITY`.
    Truncate { tables: Vec<u32>, options: u8 },
    /// The arguments of a call of `pg_logical_emit_message`.
    Logical { is_transactional: bool, lsn: Lsn, prefix: String, content: Bytes },
}

fn put_string(text: &str, out: &mut Vec<u8>) {
    out.put_slice(text.as_bytes());
    out.put_u8(0);
}

fn put_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    out.put_u32(u32::try_from(bytes.len()).expect("a value is below 4 GiB"));
    out.put_slice(bytes);
}

fn put_count(count: usize, out: &mut Vec<u8>) {
    out.put_u16(u16::try_from(count).expect("a table has fewer than 65,536 columns"));
}

fn put_row(tag: u8, row: &Row, out: &mut Vec<u8>) {
    let text_bytes = |value: &Value| if let Value::Text(text) = value { text.len() } else { 0 };
    // Growing by doubling would waste as much memory as a large row has.
    out.reserve_exact(3 + row.iter().map(|value| 5 + text_bytes(value)).sum::<usize>());
    out.put_u8(tag);
    put_count(row.len(), out);
    for value in row {
        match value {
            Value::Null => out.put_u8(b'n'),
            Value::Unchanged => out.put_u8(b'u'),
            Value::Text(text) => {
                out.put_u8(b't');
                put_bytes(text, out);
            }
        }
    }
}

const fn old_row_tag(is_whole: bool) -> u8 {
    if is_whole { b'O' } else { b'K' }
}

/// Reads a row, and returns it with its tag, which must be one of `tags`.
fn read_row(tags: &[u8], reader: &mut Reader) -> Result<(u8, Row)> {
    let tag = Some(reader.u8()?).filter(|tag| tags.contains(tag)).ok_or(DecodeError("a row has the wrong type"))?;
    let row = (0..reader.u16()?).map(|_| match reader.u8()? {
        b'n' => Ok(Value::Null),
        b'u' => Ok(Value::Unchanged),
        b't' => reader.bytes().map(Value::Text),
        _ => Err(DecodeError("a value is not in the text format")),
    });
    Ok((tag, row.collect::<Result<_>>()?))
}

impl Relation {
    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u32(self.id);
        put_string(&self.schema, out);
        put_string(&self.name, out);
        out.put_u8(self.identity as u8);
        put_count(self.columns.len(), out);
        for column in &self.columns {
            out.put_u8(column.is_key.into());
            put_string(&column.name, out);
            out.put_u32(column.type_id);
            out.put_i32(column.type_modifier);
        }
    }

    fn decode(reader: &mut Reader) -> Result<Self> {
        let (id, schema, name, code) = (reader.u32()?, reader.string()?, reader.string()?, reader.u8()?);
        let mut identities = [Identity::Default, Identity::Full, Identity::Index, Identity::Nothing].into_iter();
        let identity = identities.find(|it| *it as u8 == code).ok_or(DecodeError("a replica identity is unknown"))?;
        let columns = (0..reader.u16()?).map(|_| {
            let (is_key, name) = (reader.u8()? & 1 != 0, reader.string()?);
            Ok(Column { name, is_key, type_id: reader.u32()?, type_modifier: reader.u32()?.cast_signed() })
        });
        Ok(Self { id, schema, name, identity, columns: columns.collect::<Result<_>>()? })
    }
}

impl Message {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Begin { commit_lsn, time, xid } => {
                out.put_u8(b'B');
                out.put_u64(commit_lsn.0);
                out.put_i64(time.encoded());
                out.put_u32(*xid);
            }
            Self::Commit { commit_lsn, end_lsn, time } => {
                // The flags are unused.
                out.put_slice(b"C\0");
                out.put_u64(commit_lsn.0);
                out.put_u64(end_lsn.0);
                out.put_i64(time.encoded());
            }
            Self::Origin { commit_lsn, name } => {
                out.put_u8(b'O');
                out.put_u64(commit_lsn.0);
                put_string(name, out);
            }
            Self::Relation(relation) => {
                out.put_u8(b'R');
                relation.encode(out);
            }
            Self::Type { id, schema, name } => {
                out.put_u8(b'Y');
                out.put_u32(*id);
                put_string(schema, out);
                put_string(name, out);
            }
            Self::Insert { table, new } => {
                out.put_u8(b'I');
                out.put_u32(*table);
                put_row(b'N', new, out);
            }
            Self::Update { table, old, is_whole, new } => {
                out.put_u8(b'U');
                out.put_u32(*table);
                old.iter().for_each(|old| put_row(old_row_tag(*is_whole), old, out));
                put_row(b'N', new, out);
            }
            Self::Delete { table, old, is_whole } => {
                out.put_u8(b'D');
                out.put_u32(*table);
                put_row(old_row_tag(*is_whole), old, out);
            }
            Self::Truncate { tables, options } => {
                out.put_u8(b'T');
                out.put_u32(u32::try_from(tables.len()).expect("each table has an OID"));
                out.put_u8(*options);
                tables.iter().for_each(|table| out.put_u32(*table));
            }
            Self::Logical { is_transactional, lsn, prefix, content } => {
                out.put_slice(&[b'M', (*is_transactional).into()]);
                out.put_u64(lsn.0);
                put_string(prefix, out);
                put_bytes(content, out);
            }
        }
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<Self> {
        Ok(match reader.u8()? {
            b'B' => Self::Begin { commit_lsn: reader.lsn()?, time: reader.time()?, xid: reader.u32()? },
            b'C' => {
                let _flags = reader.u8()?;
                Self::Commit { commit_lsn: reader.lsn()?, end_lsn: reader.lsn()?, time: reader.time()? }
            }
            b'O' => Self::Origin { commit_lsn: reader.lsn()?, name: reader.string()? },
            b'R' => Self::Relation(Arc::new(Relation::decode(reader)?)),
            b'Y' => Self::Type { id: reader.u32()?, schema: reader.string()?, name: reader.string()? },
            b'I' => Self::Insert { table: reader.u32()?, new: read_row(b"N", reader)?.1 },
            b'U' => match (reader.u32()?, read_row(b"KON", reader)?) {
                (table, (b'N', new)) => Self::Update { table, old: None, is_whole: false, new },
                (table, (tag, old)) => {
                    Self::Update { table, old: Some(old), is_whole: tag == b'O', new: read_row(b"N", reader)?.1 }
                }
            },
            b'D' => {
                let (table, (tag, old)) = (reader.u32()?, read_row(b"KO", reader)?);
                Self::Delete { table, old, is_whole: tag == b'O' }
            }
            b'T' => {
                let (count, options) = (reader.u32()?, reader.u8()?);
                Self::Truncate { tables: (0..count).map(|_| reader.u32()).collect::<Result<_>>()?, options }
            }
            b'M' => {
                let (is_transactional, lsn) = (reader.u8()? & 1 != 0, reader.lsn()?);
                Self::Logical { is_transactional, lsn, prefix: reader.string()?, content: reader.bytes()? }
            }
            _ => return Err(DecodeError("its type is unknown")),
        })
    }
}
