//! The sizes of relations and databases: the bytes of their committed keys and values, without old versions, replicas
//! or compression.
//!
//! A gateway has no statistics of ranges, so it reads them. For an index with many ranges, it reads a sample and
//! extrapolates.

use flotilla_kv::{ScanMeter, ScanRequest, yield_now};
use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::definitions::TABLESPACES;
use flotilla_sql_planner::introspection::VirtualTable;
use flotilla_sql_types::codec::storage_span;
use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::schema::{Descriptor, Oid, Privilege, Relation};
use flotilla_sql_types::value::Datum;
use flotilla_types::{KeySpan, Row};

use crate::transaction::Transaction;

/// Maximum number of ranges that are read for one index.
const SAMPLED_RANGES_MAX: usize = 4;
const CHUNK_BYTES: u64 = 1 << 20;

/// Returns the size of the relation with OID `id`, or NULL if there is none. `data` counts what the relation itself
/// stores, and `indexes` the secondary indexes of a table.
pub async fn relation_size(
    id: &Datum,
    data: bool,
    indexes: bool,
    env: &Environment,
    txn: &Transaction,
) -> Result<Datum> {
    let id = oid(id)?;
    match env.relation(id) {
        Some(relation) => total_size(spans(relation, data, indexes), txn).await,
        None => Ok(VirtualTable::by_id(id).map(|_| 0_i64).into()),
    }
}

/// Returns the size of a database that is given by its name or its OID. Needs the privilege to connect to it,
/// or `pg_read_all_stats`.
pub async fn database_size(database: &Datum, env: &Environment, txn: &Transaction) -> Result<Datum> {
    let id = match database {
        Datum::Text(name) => {
            let missing = || error!(INVALID_CATALOG_NAME, "database \"{name}\" does not exist");
            env.snapshot.lookup(Oid::NONE, name).ok_or_else(missing)?
        }
        id => oid(id)?,
    };
    let Some(descriptor @ Descriptor::Database(_)) = env.snapshot.get(id) else { return Ok(Datum::Null) };
    if !env.is_member(&env.user, flotilla_system::auth::READ_ALL_STATS) {
        env.check_privilege(&env.user, descriptor, Privilege::Connect)?;
    }
    // Indexes are relations too.
    let relations = env.snapshot.children(id).flat_map(|schema| env.snapshot.children(schema));
    let spans: Vec<_> =
        relations.filter_map(|id| env.snapshot.relation(id)).flat_map(|found| spans(found, true, false)).collect();
    total_size(spans, txn).await
}

/// Returns the size of a tablespace that is given by its name or its OID. All databases are in the default one.
pub async fn tablespace_size(tablespace: &Datum, env: &Environment, txn: &Transaction) -> Result<Datum> {
    let position =
        TABLESPACES.iter().position(|(id, name)| [Datum::from(*id), Datum::from(*name)].contains(tablespace));
    let position = match (position, tablespace) {
        (Some(position), _) => position,
        (None, Datum::Text(name)) => return Err(error!(UNDEFINED_OBJECT, "tablespace \"{name}\" does not exist")),
        (None, _) => return Ok(Datum::Null),
    };
    let databases: Vec<Oid> = env.snapshot.children(Oid::NONE).filter(|_| position == 0).collect();
    let mut total = 0;
    for database in databases {
        total += database_size(&database.into(), env, txn).await?.as_int()?;
    }
    Ok(total.into())
}

fn oid(value: &Datum) -> Result<Oid> {
    Ok(Oid(u32::try_from(value.as_int()?).unwrap_or(0)))
}

/// Returns the spans to count. The primary index holds the rows, so it counts as its table's data and not as an index.
fn spans(relation: Relation<'_>, data: bool, indexes: bool) -> Vec<KeySpan> {
    let storage = match relation {
        Relation::Table(table) => {
            let counted = table.indexes.iter().enumerate().filter(|(at, _)| if *at == 0 { data } else { indexes });
            counted.map(|(_, index)| index.storage).collect()
        }
        Relation::Index(table, index) if data && index.id != table.primary_index().id => vec![index.storage],
        Relation::Sequence(sequence) if data => vec![sequence.storage],
        _ => Vec::new(),
    };
    storage.into_iter().map(|storage| storage_span(relation.header().id, storage)).collect()
}

async fn total_size(spans: Vec<KeySpan>, txn: &Transaction) -> Result<Datum> {
    let mut total = 0;
    for span in spans {
        let ranges = txn.router().ranges(&span, txn.deadline()).await?;
        let step = ranges.len().div_ceil(SAMPLED_RANGES_MAX).max(1);
        let sample: Vec<_> = ranges.iter().step_by(step).filter_map(|range| range.span.intersection(&span)).collect();
        let mut bytes = 0;
        for part in &sample {
            bytes += read_size(part.clone(), txn).await?;
        }
        total += bytes * ranges.len() as u64 / sample.len().max(1) as u64;
    }
    Ok(total.cast_signed().into())
}

/// Reads outside the transaction, so that a size function causes no conflict with the writers of `span`.
async fn read_size(mut span: KeySpan, txn: &Transaction) -> Result<u64> {
    let (mut bytes, mut at, mut meter) = (0, None, ScanMeter::default());
    while span.start < span.end {
        let request = ScanRequest { span: span.clone(), reverse: false, rows_max: 0, bytes_max: CHUNK_BYTES, at };
        let chunk = txn.router().in_class(meter.class()).scan(request, txn.deadline()).await?;
        let chunk_bytes = chunk.rows.iter().map(Row::size_bytes).sum::<u64>();
        meter.add(chunk.rows.len() as u64, chunk_bytes);
        bytes += chunk_bytes;
        (span.start, at) = (chunk.resume.unwrap_or_else(|| span.end.clone()), Some(chunk.timestamp));
        yield_now().await;
    }
    Ok(bytes)
}
