//! Formats keys for people, with the names of the SQL objects to which they belong.
//!
//! The format is that of [`Key`]'s `Display`, which knows only ids, and which any key without a known object keeps:
//!
//! ```text
//!  /sql/16400@16409/)\x07    /sql/shop.public.orders@orders_pkey/7
//! ```

use std::time::Duration;

use flotilla_kv::{AsOf, TxnOptions};
use flotilla_sql_types::codec::{display_key, relation_of, relation_span, storage_of, storage_span};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{Descriptor, Index, Oid, Snapshot, Table, quote_identifier};
use flotilla_types::{Key, KeySpan, Wait};

use super::{AdvisoryKey, Catalog, keys, locks};

/// Time limit for each of the ways to read the catalog.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// The greatest age of a replica's copy of the catalog that is used while its range has no quorum.
const STALENESS_MAX: Duration = Duration::from_secs(7 * 86_400);
/// Maximum length of the values of a key, in characters.
const VALUES_CHARS_MAX: usize = 200;

/// The names of the SQL objects, as of some recent time. The default knows none.
#[derive(Clone, Default)]
pub struct KeyNames(Snapshot);

impl Catalog {
    /// Returns the names that the node has cached. This sends no request, so it may not know a new table.
    pub fn cached_names(&self) -> KeyNames {
        KeyNames(self.latest().map(|version| version.snapshot.clone()).unwrap_or_default())
    }

    /// Returns the current names. Without a quorum, returns the newest ones that a replica or the cache has.
    pub async fn names(&self) -> KeyNames {
        let (router, deadline) = (self.router(), || self.router().clock().mono() + READ_TIMEOUT);
        if let Some(Ok(snapshot)) = router.before(deadline(), Box::pin(self.current(deadline()))).await {
            return KeyNames(snapshot);
        }
        let stale = Box::pin(self.read_nearest_replica(deadline())).await;
        stale.ok().flatten().map_or_else(|| self.cached_names(), KeyNames)
    }

    /// Returns the descriptors that the nearest replica can serve by itself, unless the cached ones are newer.
    async fn read_nearest_replica(&self, deadline: Duration) -> Result<Option<Snapshot>> {
        let options = TxnOptions { as_of: Some(AsOf::MaxStaleness(STALENESS_MAX)), ..TxnOptions::default() };
        let mut txn = self.router().begin(options)?;
        txn.get(keys::state(), Wait::Block, deadline).await?;
        let is_newer = |at: &_| self.latest().is_none_or(|cached| cached.valid_until < *at);
        let Some(at) = txn.read_timestamp().filter(is_newer) else { return Ok(None) };
        Ok(Some(self.version_at(at, deadline).await?.snapshot.clone()))
    }
}

impl KeyNames {
    /// Returns the descriptors from which the names come.
    #[must_use]
    pub const fn snapshot(&self) -> &Snapshot {
        &self.0
    }

    /// Formats `key` with all its values. For a reader who may not see those, pass [`Key::without_row_values`].
    #[must_use]
    pub fn key(&self, key: &Key) -> String {
        self.sql_path(key).map_or_else(|| format!("{key:#}"), |path| printable(&format!("/sql/{path}")))
    }

    fn sql_path(&self, key: &Key) -> Option<String> {
        if let Some(object) = locks::object_of_key(key) {
            return Some(format!("{}/lock", self.name(object)?));
        }
        let id = relation_of(key)?;
        let Some(name) = self.name(id) else {
            let previous = Oid(id.0.checked_sub(1)?);
            return Some(format!("{}/Max", self.name(previous).filter(|_| relation_span(previous).end == *key)?));
        };
        let Some((_, storage)) = storage_of(key) else { return Some(name) };
        Some(match (self.0.get(id)?, self.index_of(key)) {
            (_, Some((table, index))) => {
                let values = display_key(table, index, key);
                let end = values.char_indices().nth(VALUES_CHARS_MAX).map(|(end, _)| end);
                index_name(&name, index) + &end.map_or_else(|| values.clone(), |end| format!("{}…", &values[..end]))
            }
            (Descriptor::Database(_), _) => match AdvisoryKey::of_stored(id, key) {
                Some(AdvisoryKey::One(key)) => format!("{name}/advisory/{key}"),
                Some(AdvisoryKey::Two(first, second)) => format!("{name}/advisory/{first}/{second}"),
                None => name,
            },
            (Descriptor::Sequence(_), _) => name,
            _ => {
                let mut indexes = self.0.table(id).into_iter().flat_map(|table| &table.indexes);
                let rest = key.as_bytes().strip_prefix(storage_span(id, storage).start.as_bytes()).unwrap_or_default();
                match indexes.find(|index| storage_span(id, index.storage).end == *key) {
                    Some(index) => format!("{}/Max", index_name(&name, index)),
                    // The storage of a dropped index, or the markers of rows that move between regions.
                    None if rest.is_empty() => format!("{name}@{}", storage.0),
                    None => format!("{name}@{}/{}", storage.0, rest.escape_ascii()),
                }
            }
        })
    }

    /// Returns the qualified name of an object.
    #[must_use]
    pub fn name(&self, id: Oid) -> Option<String> {
        self.0.get(id).map(|_| printable(&self.0.qualified_name(id)))
    }

    fn index_of(&self, key: &Key) -> Option<(&Table, &Index)> {
        let (id, storage) = storage_of(key)?;
        let table = self.0.table(id)?;
        Some((table, table.indexes.iter().find(|index| index.storage == storage)?))
    }

    /// Names the table or index that has `key`, for the text of an error.
    #[must_use]
    pub fn owner(&self, key: &Key) -> Option<String> {
        let id = locks::object_of_key(key).or_else(|| relation_of(key))?;
        if id == Oid::NONE {
            return Some("the catalog, probably because of a schema change".to_owned());
        }
        let descriptor = self.0.get(id)?;
        let relation = format!("{} \"{}\"", descriptor.kind(), descriptor.header().name);
        Some(match self.index_of(key).filter(|(table, index)| index.id != table.primary_index().id) {
            Some((_, index)) => format!("index \"{}\" of {relation}", index.name),
            None => relation,
        })
    }

    /// Returns the tables in key order, each with its name and its span.
    pub fn tables(&self) -> impl Iterator<Item = (String, KeySpan)> {
        let ids = self.0.descriptors().filter(|it| matches!(it, Descriptor::Table(_))).map(|it| it.header().id);
        ids.filter_map(|id| Some((self.name(id)?, relation_span(id))))
    }

    /// Returns the names of the tables and sequences that have keys in `span`. If that has only some of the indexes of
    /// a table, returns theirs.
    pub fn contents(&self, span: &KeySpan) -> impl Iterator<Item = String> {
        // A bound need not be a complete id.
        let candidates = self.0.descriptors_in(relation_of(&span.start).unwrap_or(Oid::NONE)..Oid(u32::MAX));
        candidates.take_while(|it| relation_span(it.header().id).start < span.end).flat_map(move |descriptor| {
            let id = descriptor.header().id;
            let (name, overlaps) =
                (self.name(id).unwrap_or_default(), |storage| storage_span(id, storage).overlaps(span));
            match descriptor {
                Descriptor::Table(table) if table.indexes.iter().all(|index| overlaps(index.storage)) => vec![name],
                Descriptor::Table(table) => {
                    let inside = table.indexes.iter().filter(|index| overlaps(index.storage));
                    inside.map(|index| printable(&index_name(&name, index))).collect()
                }
                Descriptor::Sequence(sequence) if overlaps(sequence.storage) => vec![name],
                _ => Vec::new(),
            }
        })
    }
}

/// The primary index of a table without a primary key has no name.
fn index_name(table: &str, index: &Index) -> String {
    format!("{table}@{}", if index.name.is_empty() { "rows".into() } else { quote_identifier(&index.name) })
}

/// Escapes control characters, with which the name of a table could forge output on an operator's terminal.
fn printable(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { c.escape_default().collect() } else { String::from(c) }).collect()
}
