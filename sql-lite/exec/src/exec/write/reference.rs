//! Finds the rows at either end of a foreign key. The *child* is the referencing table or row, and the *parent* is the
//! referenced one. `foreign_key.rs` and `cascade.rs` decide when to search, and what to do with the result.
//!
//! # Concurrency
//!
//! A transaction that writes a child locks the parent row `FOR KEY SHARE`, and likewise its entry in the referenced
//! index if that is not the primary one. A transaction that deletes the parent, or changes its referenced columns,
//! removes that entry. If the removal comes first, the child's check fails. Otherwise the removal waits for the child's
//! transaction, and commits at a later timestamp. Its search for children must then not miss the new child, although
//! that is newer than its snapshot:
//!
//! - SERIALIZABLE refreshes all reads before it commits. The refresh finds the new child and forces a retry.
//! - SNAPSHOT does not refresh its reads, so the search *guards* its spans: the commit fails with a retryable error if
//!   another transaction has written to one of them since the snapshot (see `Transaction::guard`).
//! - READ COMMITTED takes a new snapshot for the search. No child can be added later, because the entry is locked.
//!
//! A READ COMMITTED statement locks the newest rows, and keeps its snapshot while it waits. That snapshot can have a
//! row at a key from which it has moved. So a read at the statement's snapshot only suggests which keys to lock or
//! guard. Whatever decides a check is read under a lock, or at a snapshot that is taken after the statement's locks.
//!
//! The child's transaction may lose its lock when a leader fails. The KV layer then lets it commit only below the
//! timestamp of the removal's lock, where the search sees the child. The full argument is in docs/design/sql.md,
//! "Constraints".
//!
//! A lock on a row of a global table would have to be taken in its home region. The child's transaction instead reads
//! the entry where it is, and checks that it still exists at the commit timestamp. Nothing then keeps out new children,
//! so the search guards its spans at READ COMMITTED too.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound::Unbounded;
use std::sync::Arc;

use flotilla_kv::{ChunkLimits, SpanScan};
use flotilla_sql_functions::context::{ChargedBytes, Environment, Reservation, ScanCount};
use flotilla_sql_types::codec::{
    IndexCodec, RowDecoder, existence, in_region, span_in_region, storage_span, write_sort_key,
};
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{
    ColumnId, ForeignKey, Index, IndexState, KeyPart, Oid, ReferentialAction, Snapshot, Table,
};
use flotilla_sql_types::value::{BaseType, Datum, Type, cast, is_noop_cast};
use flotilla_types::{Isolation, Key, KeySpan, ScanOutput, Strength, Wait};

use super::row::{index_codec, may_read, row_decoder, show, with_table};
use crate::catalog::ScanTally;
use crate::exec::ExecContext;
use crate::exec::regions::{get_some_anywhere, regions};
use crate::spill::{Sorted, Sorter};
use crate::transaction::{KeyLock, Transaction, owners};

/// Maximum number of spans that one search guards. Each can cost a request at commit. If there are more, neighbouring
/// spans are merged with the gaps between them, so unrelated writes can then cause a retry.
const GUARDS_MAX: usize = 64;
/// Maximum number of entries that a search for children reads at a time.
const PAGE_ROWS: u64 = 4096;
/// Maximum size of those entries, and of the ones that are read ahead from further ranges, in bytes.
const PAGE_BYTES: u64 = 1 << 20;
/// The lock that the writer of a child takes on its parent.
const PARENT_LOCK: KeyLock = KeyLock::Present(Strength::KeyShared);

/// Maximum number of searches for the same children. Under READ COMMITTED, a search is repeated if a child has changed
/// before it was locked.
pub(super) const SEARCHES_MAX: usize = 100;

/// Returns the error for a statement that has used up [`SEARCHES_MAX`].
pub(super) fn children_keep_changing() -> SqlError {
    error!(SERIALIZATION_FAILURE, "could not serialize access due to concurrent updates of referencing rows")
}

/// The values of a foreign key's columns, none of them NULL, in the types of the parent.
pub(super) type Values = Vec<Datum>;

/// A foreign key with both of its tables.
pub(super) struct Reference {
    pub(super) key: ForeignKey,
    pub(super) child: Arc<Table>,
    pub(super) parent: Arc<Table>,
    pub(super) columns: Vec<ColumnPair>,
}

/// The positions and types of a referencing column and of the column that it refers to.
pub(super) struct ColumnPair {
    pub(super) child: usize,
    pub(super) child_type: Type,
    pub(super) parent: usize,
    pub(super) parent_type: Type,
}

impl Reference {
    pub(super) fn new(child: &Arc<Table>, key: &ForeignKey, snapshot: &Snapshot) -> Result<Self> {
        let is_self_reference = key.referenced_table == child.header.id;
        let parent = if is_self_reference { Some(child) } else { snapshot.table(key.referenced_table) };
        let parent = parent.ok_or_else(|| SqlError::internal(format!("the parent of {} is missing", key.name)))?;
        let pair = |(from, to): (&ColumnId, &ColumnId)| {
            let (from, to) = (child.position(*from)?, parent.position(*to)?);
            let (child_type, parent_type) = (child.columns[from].ty, parent.columns[to].ty);
            Ok(ColumnPair { child: from, child_type, parent: to, parent_type })
        };
        let columns = key.columns.iter().zip(&key.referenced_columns).map(pair).collect::<Result<_>>()?;
        Ok(Self { key: key.clone(), child: child.clone(), parent: parent.clone(), columns })
    }

    /// Returns the action for the update of a parent, or else for its deletion.
    pub(super) const fn action(&self, is_update: bool) -> ReferentialAction {
        if is_update { self.key.on_update } else { self.key.on_delete }
    }

    /// Returns the values by which children refer to a parent row, or `None` if one is NULL.
    pub(super) fn parent_values(&self, row: &[Datum]) -> Option<Values> {
        self.columns.iter().map(|pair| Some(row[pair.parent].clone()).filter(|value| !value.is_null())).collect()
    }

    /// Returns the values that a child row refers to, or `None` if one is NULL.
    pub(super) fn child_values(&self, row: &[Datum], env: &Environment) -> Result<Option<Values>> {
        if self.columns.iter().any(|pair| row[pair.child].is_null()) {
            return Ok(None);
        }
        let values = self.columns.iter().map(|pair| {
            let value = convert(&row[pair.child], pair.child_type, pair.parent_type, env)?;
            env.statement_memory.track(&value).map(|()| value)
        });
        // The parent's owner chooses the target type, and the error of a cast quotes the child's value.
        let hide = |error: SqlError| if may_read(&self.child, env) { error } else { error.without_values() };
        values.collect::<Result<_>>().map(Some).map_err(hide)
    }

    /// Returns for each element of `values`, which the transaction has removed from the parent, whether it has since
    /// given them to another row. No other transaction can, because their entries are locked.
    pub(super) async fn find_replacements(&self, values: &[&Values], context: &ExecContext) -> Result<Vec<bool>> {
        context.catalog.use_relation(self.parent.header.id, false).await?;
        let (keys, txn) = (self.entry_keys(values)?, context.txn().projected(Some(existence())));
        // The statement's snapshot may have the removed row in a region that it has left since. Without regions, the
        // transaction has written all of the keys, so the snapshot makes no difference.
        if self.parent.homing.is_some() {
            txn.renew_snapshot().await?;
        }
        let mut exists = Vec::with_capacity(keys.len());
        while exists.len() < keys.len() {
            let entries = get_some_anywhere(&self.parent, &keys[exists.len()..], &txn, &context.env).await?;
            exists.extend(entries.iter().map(Option::is_some));
        }
        Ok(exists)
    }

    /// Returns for each element of `values` whether a parent row with those values exists, and keeps other transactions
    /// from removing those values.
    pub(super) async fn find_parents(&self, values: &[&Values], context: &ExecContext) -> Result<Vec<bool>> {
        context.catalog.use_relation(self.parent.header.id, false).await?;
        let keys = self.entry_keys(values)?;
        let txn = context.txn().projected(Some(existence()));
        if self.parent.locality.is_global {
            let exists = txn.find_rows(&keys, None).await?;
            // SERIALIZABLE validates all of its reads. A parent that seems to be missing may be newer than the
            // snapshot, which only a lock reveals.
            let is_serializable = txn.isolation() == Isolation::Serializable;
            if !exists.contains(&false) && (is_serializable || txn.rely_on_rows(owners::FOREIGN_KEYS, &keys).await?) {
                return Ok(exists);
            }
        }
        if self.parent.homing.is_none() && self.key.referenced_index == self.parent.primary_index().id {
            return txn.find_rows(&keys, Some(PARENT_LOCK)).await;
        }
        Box::pin(self.locate_and_lock_parents(&keys, &txn, &context.env)).await
    }

    /// Implements [`Self::find_parents`] if the keys of the entries, `keys`, do not tell where the rows are stored:
    /// reads the entries, and then locks them and their rows.
    ///
    /// The lock on the entry protects the constraint. The row is locked so that `FOR UPDATE` keeps out new children,
    /// as in PostgreSQL. It comes first, because that is the order in which the parent's writers lock the two.
    ///
    /// Under READ COMMITTED, a parent may have been inserted, or have got another region or primary key, since the
    /// snapshot. It is missing only if a new snapshot has it in no region.
    async fn locate_and_lock_parents(&self, keys: &[Key], txn: &Transaction, env: &Environment) -> Result<Vec<bool>> {
        let (codec, mut exists) = (IndexCodec::new(&self.parent, self.referenced_index()?), vec![false; keys.len()]);
        let keys_per_parent = if self.key.referenced_index == self.parent.primary_index().id { 1 } else { 2 };
        let mut wanted: Vec<usize> = (0..keys.len()).collect();
        for attempt in 0..SEARCHES_MAX {
            let searched: Vec<Key> = wanted.iter().map(|at| keys[*at].clone()).collect();
            // The positions in `keys` of the parents that were found, and the keys to lock for each.
            let (mut found, mut locked, mut done) = (Vec::new(), Vec::new(), 0);
            while done < searched.len() {
                for entry in get_some_anywhere(&self.parent, &searched[done..], txn, env).await? {
                    if let Some((key, value)) = entry {
                        locked.extend([codec.primary_key(&key, &value)?, key].into_iter().take(keys_per_parent));
                        found.push(wanted[done]);
                    }
                    done += 1;
                }
            }
            // For each of `locked`, whether it exists and still belongs to the row that was found.
            let mut are_current = Vec::with_capacity(locked.len());
            while are_current.len() < locked.len() {
                for row in txn.lock_some(&locked[are_current.len()..], PARENT_LOCK, Wait::Block).await? {
                    let at = are_current.len();
                    are_current.push(match row {
                        Some(it) if at % keys_per_parent == 1 => {
                            codec.primary_key(&it.key, &it.value)? == locked[at - 1]
                        }
                        row => row.is_some(),
                    });
                }
            }
            for (parent, are_current) in found.iter().zip(are_current.chunks(keys_per_parent)) {
                exists[*parent] = !are_current.contains(&false);
            }
            if attempt > 0 {
                wanted = found;
            }
            wanted.retain(|parent| !exists[*parent]);
            if wanted.is_empty() || txn.isolation() != Isolation::ReadCommitted {
                return Ok(exists);
            }
            txn.renew_snapshot().await?;
        }
        Err(error!(SERIALIZATION_FAILURE, "could not serialize access due to concurrent moves of a referenced row"))
    }

    fn referenced_index(&self) -> Result<&Index> {
        let index = self.parent.index(self.key.referenced_index);
        index.ok_or_else(|| SqlError::internal(format!("{} refers to no index", self.key.name)))
    }

    /// Returns for each element of `values` the key of its parent's entry in the referenced index. If the parent is
    /// homed by row, these are regionless keys, unless the foreign key includes its region column.
    pub(super) fn entry_keys(&self, values: &[&Values]) -> Result<Vec<Key>> {
        let invalid = || SqlError::internal(format!("{} refers to no unique index", self.key.name));
        let index = self.referenced_index()?;
        let (codec, order) =
            (IndexCodec::new(&self.parent, index), leading_columns(index, &self.key.referenced_columns));
        let mut keys = Vec::with_capacity(values.len());
        for values in values {
            let ordered: Vec<_> = order.iter().map(|at| values[*at].clone()).collect();
            let key = codec.unique_key(&ordered)?.ok_or_else(invalid)?;
            keys.push(codec.region_in(&ordered).map(|region| in_region(&key, region)).unwrap_or(key));
        }
        Ok(keys)
    }

    /// Reads, and optionally locks, the child with a primary index key. Returns whether it exists and has `values`.
    pub(super) async fn refers_to(
        &self,
        key: Key,
        values: &Values,
        lock: Option<Strength>,
        context: &ExecContext,
    ) -> Result<bool> {
        let mut rows = match lock {
            Some(strength) => context.txn().lock_in_order(vec![key], KeyLock::Present(strength), Wait::Block).await?,
            None => context.txn().get_some(&[key], Wait::Block).await?,
        };
        let Some(row) = rows.pop().flatten() else { return Ok(false) };
        let row = row_decoder(&self.child, &context.env)?(&row.key, &row.value)?;
        Ok(self.child_values(&row, &context.env)?.as_ref() == Some(values))
    }

    /// Begins a search for the children that refer to any of `wanted`. Returns `None` if that is empty. With a
    /// `series`, the values must be higher than those of its earlier searches.
    ///
    /// The transaction must have removed or locked the parents' entries in the referenced index. Otherwise another
    /// transaction could add a child after the search. Under READ COMMITTED, this takes a new snapshot.
    pub(super) async fn search_children<'a>(
        &'a self,
        wanted: &'a BTreeSet<&'a Values>,
        series: Option<&'a mut SearchSeries>,
        context: &ExecContext,
    ) -> Result<Option<ChildSearch<'a>>> {
        if wanted.is_empty() {
            return Ok(None);
        }
        context.catalog.use_relation(self.child.header.id, false).await?;
        let guards_max = if series.is_some() { 1 } else { GUARDS_MAX };
        let Some(series) = series.filter(|_| self.child_index().is_none()) else {
            return Ok(Some(ChildSearch::Scan(self.scan_children(Some(wanted), guards_max, context).await?)));
        };
        let children = match &mut series.children {
            Some(children) => children,
            none => none.insert(Box::pin(self.sort_children(context)).await?),
        };
        Ok(Some(ChildSearch::Merge { children, wanted: wanted.iter().copied().collect() }))
    }

    /// Returns the primary index keys of all children, each under its values in sortable form.
    async fn sort_children(&self, context: &ExecContext) -> Result<Box<Sorted>> {
        let mut scan = self.scan_children(None, 1, context).await?;
        let (mut sorter, mut sort_key) = (Sorter::new(&context.env), ChargedBytes::new(&context.memory));
        loop {
            let page = scan.next_page(usize::MAX, context).await?;
            if page.is_empty() {
                return sorter.finish().await.map(Box::new);
            }
            for (key, values) in page {
                set_sort_key(&values, &mut sort_key)?;
                sorter.push(&sort_key, key.as_bytes())?;
                sorter.flush().await?;
            }
        }
    }

    /// Begins a scan for the children that refer to any of `wanted`, or for all.
    async fn scan_children<'a>(
        &'a self,
        wanted: Option<&'a BTreeSet<&'a Values>>,
        guards_max: usize,
        context: &ExecContext,
    ) -> Result<Box<ChildScan<'a>>> {
        let (position, spans) = self.child_spans(wanted, &context.env)?;
        let id = ScanTally::id_of(&self.child, position, wanted.and(self.child_index()).is_none());
        context.catalog.catalog().count_scans(id, ScanCount { scans: spans.len() as u64, rows: 0 });
        protect_search(&spans, guards_max, self.parent.locality.is_global, context).await?;
        let columns: Vec<usize> = self.columns.iter().map(|pair| pair.child).collect();
        let decoder = index_codec(&self.child, position).decoder(&columns, &context.memory)?;
        let txn = context.txn().projected(Some(decoder.projection()?));
        let (scan, memory) = (SpanScan::new(spans.into(), false, None), context.memory.reserve());
        Ok(Box::new(ChildScan { reference: self, wanted, position, counted_as: id, scan, memory, decoder, txn }))
    }

    /// Returns the position of the child's index that narrows a search most, and the positions in `columns` of its
    /// usable first keys. Returns `None` if no index starts with a usable column of the foreign key.
    fn child_index(&self) -> Option<(usize, Vec<usize>)> {
        let table = &*self.child;
        let is_usable = |index: &Index| {
            let covers_key = self.key.columns.iter().all(|column| table.covers(index, *column));
            index.state == IndexState::Public && index.predicate.is_none() && covers_key
        };
        let prefix = |index: &Index| -> Vec<_> {
            let leading = leading_columns(index, &self.key.columns).into_iter();
            leading.take_while(|at| self.columns[*at].is_searchable()).collect()
        };
        // `max_by_key` returns the last of equally good indexes. Reverse them to prefer the primary index.
        let candidates = table.indexes.iter().enumerate().rev().filter(|(_, index)| is_usable(index));
        let best = candidates.map(|(position, index)| (position, prefix(index))).max_by_key(|(_, prefix)| prefix.len());
        best.filter(|(_, prefix)| !prefix.is_empty())
    }

    /// Returns the position of the child's index to search for `wanted`, and the sorted spans to search in it. They may
    /// contain other rows too, so the caller must compare the values.
    fn child_spans(&self, wanted: Option<&BTreeSet<&Values>>, env: &Environment) -> Result<(usize, Vec<KeySpan>)> {
        let table = &*self.child;
        let Some(((position, prefix), wanted)) = self.child_index().zip(wanted) else {
            return Ok((0, vec![storage_span(table.header.id, table.primary_index().storage)]));
        };
        let mut spans = Vec::new();
        for values in wanted {
            let to_child = |at: &usize| {
                convert(&values[*at], self.columns[*at].parent_type, self.columns[*at].child_type, env).ok()
            };
            // Skip a parent value that cannot be cast to the child column's type, because no child can refer to it.
            if let Some(prefix) = prefix.iter().map(to_child).collect::<Option<Vec<_>>>() {
                let codec = index_codec(table, position);
                match (codec.span(&prefix, Unbounded, Unbounded)?, codec.region_in(&prefix)) {
                    (Some(span), Some(region)) => spans.push(span_in_region(&span, region)),
                    (Some(span), None) if table.homing.is_some() => {
                        spans.extend(regions(table).map(|region| span_in_region(&span, region)));
                    }
                    (span, _) => spans.extend(span),
                }
            }
        }
        spans.sort_by(|left, right| left.start.cmp(&right.start));
        spans.dedup();
        Ok((position, spans))
    }

    /// Returns the error for a child whose parent does not exist.
    pub(super) fn missing_parent(&self, values: &Values, env: &Environment) -> SqlError {
        let key = self.describe(&self.child, |pair| pair.child, values, env);
        self.invalid_child(format!("Key {key}is not present in table \"{}\".", self.parent.header.name), env)
    }

    pub(super) fn invalid_child(&self, detail: String, env: &Environment) -> SqlError {
        let (child, name) = (&self.child.header.name, &self.key.name);
        let error = error!(
            FOREIGN_KEY_VIOLATION,
            "insert or update on table \"{child}\" violates foreign key constraint \"{name}\""
        );
        self.with_fields(error.with_detail(detail), env)
    }

    /// Returns the error for a parent that was removed although it has a child.
    pub(super) fn still_referenced(&self, values: &Values, env: &Environment) -> SqlError {
        let (parent, child, name) = (&self.parent.header.name, &self.child.header.name, &self.key.name);
        let key = self.describe(&self.parent, |pair| pair.parent, values, env);
        let error = error!(
            FOREIGN_KEY_VIOLATION,
            "update or delete on table \"{parent}\" violates foreign key constraint \"{name}\" on table \"{child}\""
        );
        self.with_fields(error.with_detail(format!("Key {key}is still referenced from table \"{child}\".")), env)
    }

    fn with_fields(&self, error: SqlError, env: &Environment) -> SqlError {
        with_table(error, &self.child, env).with(|fields| fields.constraint = Some(self.key.name.clone()))
    }

    /// Formats a key for an error's detail as `(a, b)=(1, 2)` and a trailing space, with the column names of `table`.
    /// Returns an empty string if the user may not read `table`, so that the error does not reveal its data.
    fn describe(
        &self,
        table: &Table,
        position: fn(&ColumnPair) -> usize,
        values: &Values,
        env: &Environment,
    ) -> String {
        if !may_read(table, env) {
            return String::new();
        }
        let names: Vec<_> = self.columns.iter().map(|pair| table.columns[position(pair)].name.as_str()).collect();
        let values: Vec<_> =
            self.columns.iter().zip(values).map(|(pair, it)| show(it, pair.parent_type, env)).collect();
        format!("({})=({}) ", names.join(", "), values.join(", "))
    }
}

/// Returns the key of the parent's entry in the referenced index, for each of the `rows` of `child` that has a parent.
pub fn parent_keys(child: &Arc<Table>, key: &ForeignKey, rows: &[Vec<Datum>], env: &Environment) -> Result<Vec<Key>> {
    let reference = Reference::new(child, key, &env.snapshot)?;
    let values = rows.iter().filter_map(|row| reference.child_values(row, env).transpose());
    let values = values.collect::<Result<Vec<_>>>()?;
    reference.entry_keys(&values.iter().collect::<Vec<_>>())
}

/// The searches for the consecutive chunks of values of one foreign key. Each gets only one guard.
#[derive(Default)]
pub(super) struct SearchSeries {
    /// The children that have not been passed yet, if they have no usable index. Their table is read only once.
    children: Option<Box<Sorted>>,
}

/// A search for the children of some parents.
pub(super) enum ChildSearch<'a> {
    Scan(Box<ChildScan<'a>>),
    /// Merges the sorted children of a [`SearchSeries`] with the values that remain.
    Merge {
        children: &'a mut Sorted,
        wanted: VecDeque<&'a Values>,
    },
}

impl ChildSearch<'_> {
    /// Returns the primary index keys of further children, each with its values. There are none only at the end. After
    /// `limit` children, the search cannot continue.
    pub(super) async fn next_page(&mut self, limit: usize, context: &ExecContext) -> Result<Vec<(Key, Values)>> {
        let (children, wanted) = match self {
            Self::Scan(scan) => return scan.next_page(limit, context).await,
            Self::Merge { children, wanted } => (children, wanted),
        };
        let (mut found, mut bytes, mut sort_key) = (Vec::new(), 0, ChargedBytes::new(&context.memory));
        while let Some(values) = wanted.front().copied() {
            set_sort_key(values, &mut sort_key)?;
            while let Some((other, key)) = children.peek().filter(|(other, _)| *other <= &*sort_key) {
                if found.len() == limit.min(PAGE_ROWS as usize) || bytes >= PAGE_BYTES as usize {
                    return Ok(found);
                }
                if other == &*sort_key {
                    bytes += key.len();
                    found.push((Key::new(key.to_vec()), values.clone()));
                }
                children.advance().await?;
            }
            wanted.pop_front();
        }
        Ok(found)
    }
}

/// Replaces the contents of `key` with bytes that sort like `values`.
fn set_sort_key(values: &[Datum], key: &mut ChargedBytes) -> Result<()> {
    key.clear();
    values.iter().try_for_each(|value| write_sort_key(value, false, false, key))
}

/// Reads an index of the child table.
pub(super) struct ChildScan<'a> {
    reference: &'a Reference,
    /// `None` if all children are wanted.
    wanted: Option<&'a BTreeSet<&'a Values>>,
    /// The position of the child's index, and what remains to be read of it.
    position: usize,
    scan: SpanScan,
    /// See [`ScanTally::id_of`].
    counted_as: Oid,
    /// The memory of the entries that were read ahead.
    memory: Reservation,
    decoder: RowDecoder,
    txn: Transaction,
}

impl ChildScan<'_> {
    /// Implements [`ChildSearch::next_page`].
    async fn next_page(&mut self, limit: usize, context: &ExecContext) -> Result<Vec<(Key, Values)>> {
        let (reference, mut found) = (self.reference, Vec::new());
        let codec = index_codec(&reference.child, self.position);
        let mut row = vec![Datum::Null; reference.child.columns.len()];
        while found.is_empty() && !self.scan.is_done() {
            let spare = context.memory.spare_bytes().saturating_add(self.memory.bytes());
            let limits = ChunkLimits {
                rows_max: PAGE_ROWS,
                span_rows_max: 0,
                bytes_max: PAGE_BYTES,
                ahead_bytes: PAGE_BYTES.min(spare as u64 / 4),
                is_restartable: false,
            };
            let Some(ScanOutput::Rows(rows)) = self.txn.next_chunk(&mut self.scan, limits, Wait::Block).await? else {
                break;
            };
            self.memory.resize_exactly(self.scan.memory_bytes() as usize)?;
            context.catalog.catalog().count_scans(self.counted_as, ScanCount { scans: 0, rows: rows.count() });
            for (key, value) in rows.entries() {
                self.decoder
                    .decode(&key, &value, &context.memory, |at, value| row[reference.columns[at].child] = value)?;
                let is_wanted = |values: &Values| self.wanted.is_none_or(|wanted| wanted.contains(values));
                let Some(values) = reference.child_values(&row, &context.env)?.filter(is_wanted) else { continue };
                found.push((codec.primary_key(&key, &value)?.detached(), values));
                if found.len() == limit {
                    return Ok(found);
                }
            }
            context.env.work.yield_after_batch().await;
        }
        Ok(found)
    }
}

impl ColumnPair {
    /// Returns whether an index on the child column can be searched for a parent value. That requires that at most one
    /// child value matches it. For example, several `bigint` values are cast to the same `double precision` value.
    fn is_searchable(&self) -> bool {
        let is_integer = matches!(self.child_type.base, BaseType::Int2 | BaseType::Int4 | BaseType::Int8);
        let is_integer_to_numeric = is_integer && self.parent_type.base == BaseType::Numeric;
        is_integer_to_numeric || have_same_representation(self.child_type, self.parent_type)
    }
}

/// Returns whether the two types represent a value by the same `Datum`, as `integer` and `bigint` do.
fn have_same_representation(left: Type, right: Type) -> bool {
    let (left, right) = (left.without_modifier(), right.without_modifier());
    left == right || is_noop_cast(left, right) || is_noop_cast(right, left)
}

fn convert(value: &Datum, from: Type, to: Type, env: &Environment) -> Result<Datum> {
    if have_same_representation(from, to) {
        Ok(value.clone())
    } else {
        cast(value.clone(), from, to.without_modifier(), false, env)
    }
}

/// Returns the position in `columns` of each key column of `index`, up to the first that is not among them. For an
/// index on `(b, a, c)` and the columns `[a, b]`, the result is `[1, 0]`.
fn leading_columns(index: &Index, columns: &[ColumnId]) -> Vec<usize> {
    let place = |part: &KeyPart| columns.iter().position(|column| *part == KeyPart::Column(*column));
    index.keys.iter().map_while(|key| place(&key.part)).collect()
}

/// Makes sure that a search of the sorted `spans` cannot miss a child that was committed after the snapshot.
/// `is_global` says that the writers of children do not lock the parent.
async fn protect_search(spans: &[KeySpan], guards_max: usize, is_global: bool, context: &ExecContext) -> Result<()> {
    let txn = context.txn();
    match txn.isolation() {
        Isolation::Serializable => return Ok(()),
        Isolation::ReadCommitted if !is_global => return txn.renew_snapshot().await,
        Isolation::ReadCommitted => txn.renew_snapshot().await?,
        Isolation::Snapshot => {}
    }
    let read = txn.read_timestamp().await.ok_or_else(|| SqlError::internal("a write has no snapshot"))?;
    for group in spans.chunks(spans.len().div_ceil(guards_max).max(1)) {
        txn.guard(owners::FOREIGN_KEYS, group[0].hull(&group[group.len() - 1]), read).await?;
    }
    Ok(())
}
