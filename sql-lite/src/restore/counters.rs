//! Keeps new rows from getting the row ids and sequence values of restored rows.
//!
//! A commit follows the increments of its own session (ADR 0105). A snapshot can still have a row without its increment
//! if a node of 0.1 coordinated the transaction, or if the client took the value in another session. This module
//! therefore looks up the values in use in the restored indexes. It changes only descriptors, so a restore can repeat
//! it.
//!
//! Row ids come from one counter per cluster, of which the nodes cache blocks. Raising that counter would not affect
//! the cached blocks, so each restored table gets a [`Table::row_id_offset`] instead.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::Router;
use flotilla_sql_functions::context::Subject;
use flotilla_sql_types::codec::{IndexCodec, Uncharged, span_in_region, storage_span};
use flotilla_sql_types::error::{Result, SqlError};
use flotilla_sql_types::schema::{
    Column, ColumnDefault, Descriptor, Fragment, Index, KeyPart, Oid, Privilege, Sequence, Table, quote_identifier,
};
use flotilla_sql_types::value::{Datum, Type};
use flotilla_system::auth;
use flotilla_system::jobs::JobId;
use flotilla_types::{KeySpan, Row, counter};
use futures::future::try_join_all;

/// Maximum number of descriptors whose data is read at the same time.
const CONCURRENT_READS: usize = 32;
/// The number of row ids that are skipped after one that is in use. It is large, so that few reads find an offset.
const ROW_ID_STEP: i64 = 1 << 32;

/// Sets the row id offsets of the tables, and advances the sequences. `job` must have loaded the rows.
pub(super) async fn advance(
    descriptors: &mut [Descriptor],
    roles: &auth::Catalog,
    router: &Router,
    job: JobId,
    deadline: Duration,
    notes: &mut Vec<String>,
) -> Result<()> {
    let reader = Reader { router, roles, job, deadline, columns: columns_by_sequence(descriptors) };
    for chunk in descriptors.chunks_mut(CONCURRENT_READS) {
        let advanced = try_join_all(chunk.iter_mut().map(|descriptor| reader.advance(descriptor))).await?;
        notes.extend(advanced.into_iter().flatten());
    }
    Ok(())
}

/// For each sequence, the tables and positions of the columns that take their values from it.
type ColumnsBySequence = BTreeMap<Oid, Vec<(Arc<Table>, usize)>>;

fn columns_by_sequence(descriptors: &[Descriptor]) -> ColumnsBySequence {
    let mut columns = ColumnsBySequence::new();
    for descriptor in descriptors {
        let Descriptor::Table(table) = descriptor else { continue };
        for (position, column) in table.visible_columns() {
            if let Some(sequence) = sequence_of(column) {
                columns.entry(sequence).or_default().push((Arc::clone(table), position));
            }
        }
    }
    columns
}

/// Returns the sequence whose next value is the default of an integer column.
pub(super) fn sequence_of(column: &Column) -> Option<Oid> {
    match column.default.as_ref().filter(|_| [Type::INT2, Type::INT4, Type::INT8].contains(&column.ty))? {
        ColumnDefault::Identity { sequence, .. } => Some(*sequence),
        ColumnDefault::Expression(expr) => match &expr.0[..] {
            [Fragment::Sql(call), Fragment::Relation(id), Fragment::Sql(_)] if call == "nextval(" => Some(*id),
            _ => None,
        },
        ColumnDefault::Generated(_) => None,
    }
}

/// Returns whether the values in a table of `owner` may advance `sequence`. Anyone can name a sequence in a default, and
/// could otherwise use up that of another user.
pub(super) fn may_call(roles: &auth::Catalog, owner: &str, sequence: &Sequence) -> bool {
    let (subject, sequence) = (
        Subject { roles, user: owner, as_of: None, database: Oid::NONE, database_owner: None },
        Descriptor::Sequence(Arc::new(sequence.clone())),
    );
    [Privilege::Usage, Privilege::Update].into_iter().any(|privilege| subject.check(&sequence, privilege).is_ok())
}

/// Returns an index of all rows that starts with the column at `position`. Other columns are scanned once the restored
/// ranges are online (see `repair`).
pub(super) fn searchable_index(table: &Table, position: usize) -> Option<&Index> {
    let column = KeyPart::Column(table.columns[position].id);
    table.indexes.iter().find(|index| index.predicate.is_none() && index.keys[0].part == column)
}

/// Reads the restored data from the ranges that `job` has taken offline.
struct Reader<'a> {
    router: &'a Router,
    roles: &'a auth::Catalog,
    job: JobId,
    deadline: Duration,
    columns: ColumnsBySequence,
}

impl Reader<'_> {
    /// Updates one descriptor, and returns a note if users can see the change.
    async fn advance(&self, descriptor: &mut Descriptor) -> Result<Option<String>> {
        match descriptor {
            Descriptor::Table(table) if !table.has_primary_key() => {
                let table = Arc::make_mut(table);
                while let Some(used) = self.any_value(table, 0, table.row_id_offset, i64::MAX).await? {
                    let exhausted = || SqlError::internal(format!("the row id {used} is too high"));
                    table.row_id_offset = used.checked_add(ROW_ID_STEP).ok_or_else(exhausted)?;
                }
                Ok(None)
            }
            Descriptor::Sequence(sequence) if !sequence.cycle => self.advance_sequence(Arc::make_mut(sequence)).await,
            _ => Ok(None),
        }
    }

    async fn advance_sequence(&self, sequence: &mut Sequence) -> Result<Option<String>> {
        let Some(columns) = self.columns.get(&sequence.header.id) else { return Ok(None) };
        let Some(next) = self.next_value(sequence).await? else { return Ok(None) };
        // A value near the end of the range was given explicitly, and skipping to it would exhaust the sequence.
        let limit = next.midpoint(if sequence.increment > 0 { sequence.max } else { sequence.min });
        let mut used = None;
        for (table, position) in columns {
            // The table of a missing role is given to the administrators.
            let owner = &table.header.owner;
            if self.roles.roles().contains_key(owner) && !may_call(self.roles, owner, sequence) {
                continue;
            }
            used = self.last_value(table, *position, used.unwrap_or(next), limit).await?.or(used);
        }
        let Some(used) = used else { return Ok(None) };
        let increment = i128::from(sequence.increment);
        let skipped = (i128::from(used) - i128::from(next)) / increment + 1;
        let Ok(first) = i64::try_from(i128::from(sequence.first) + skipped * increment) else { return Ok(None) };
        sequence.first = first;
        let name = quote_identifier(&sequence.header.name);
        Ok(Some(format!("sequence {name} was advanced past {used} because a restored row has that value")))
    }

    /// Returns the next value of a sequence, which is `first` plus its counter, or `None` if it is exhausted.
    async fn next_value(&self, sequence: &Sequence) -> Result<Option<i64>> {
        let row = self.first_row(storage_span(sequence.header.id, sequence.storage)).await?;
        let counter =
            row.map_or(Ok(0), |row| counter::decode(&row.key, Some(&row.value))).map_err(SqlError::internal)?;
        Ok(sequence.first.checked_add(counter).filter(|next| (sequence.min..=sequence.max).contains(next)))
    }

    /// Like [`Self::any_value`], but returns the value that is closest to `to`. This is a binary search, because
    /// offline ranges cannot be scanned in reverse. It needs one read if there is no value, which is the usual case.
    async fn last_value(&self, table: &Table, position: usize, from: i64, mut to: i64) -> Result<Option<i64>> {
        let Some(mut last) = self.any_value(table, position, from, to).await? else { return Ok(None) };
        let direction = if from < to { 1 } else { -1 };
        while last != to {
            let middle = (last + direction).midpoint(to);
            match self.any_value(table, position, middle, to).await? {
                Some(value) => last = value,
                None => to = middle - direction,
            }
        }
        Ok(Some(last))
    }

    /// Returns a value of an integer column between two inclusive bounds, which may be in either order. Returns `None`
    /// if there is none, or if no index of all rows starts with the column.
    async fn any_value(&self, table: &Table, position: usize, from: i64, to: i64) -> Result<Option<i64>> {
        let Some(index) = searchable_index(table, position) else { return Ok(None) };
        let (codec, low, high) = (IndexCodec::new(table, index), Datum::from(from.min(to)), Datum::from(from.max(to)));
        let Some(span) = codec.span(&[], Bound::Included(&low), Bound::Included(&high))? else { return Ok(None) };
        let spans: Vec<KeySpan> = match &table.homing {
            Some(homing) => homing.regions.iter().map(|region| span_in_region(&span, region)).collect(),
            None => vec![span],
        };
        for span in spans {
            if let Some(row) = self.first_row(span).await? {
                let mut value = Datum::Null;
                codec
                    .decoder(&[position], &Uncharged)?
                    .decode(&row.key, &row.value, &Uncharged, |_, decoded| value = decoded)?;
                return value.as_int().map(Some);
            }
        }
        Ok(None)
    }

    async fn first_row(&self, mut span: KeySpan) -> Result<Option<Row>> {
        loop {
            let mut page = self.router.first_offline_row(self.job.0, &span, self.deadline).await?;
            match (page.rows.pop(), page.resume) {
                (None, Some(resume)) => span.start = resume,
                (row, _) => return Ok(row),
            }
        }
    }
}
