//! The catalogs of publications, replication slots and streams.

use flotilla_sql_functions::context::{Environment, SessionTable};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{Actions, role_oid};
use flotilla_sql_types::value::Datum;

use super::cluster::session_rows;
use super::{Row, collect_rows};

pub(super) fn pg_publication(env: &Environment) -> Result<Vec<Row>> {
    let rows = env.snapshot.publications(env.database).map(|publication| {
        let (header, Actions { insert, update, delete, truncate }) = (&publication.header, publication.actions);
        row! {
            oid: header.id, pubname: header.name.as_str(), pubowner: role_oid(&header.owner),
            puballtables: publication.members.is_none(), pubinsert: insert, pubupdate: update, pubdelete: delete,
            pubtruncate: truncate,
        }
    });
    collect_rows(rows, env)
}

pub(super) fn pg_publication_rel(env: &Environment) -> Result<Vec<Row>> {
    let rows = env.snapshot.publications(env.database).flat_map(|publication| {
        let members = publication.members.iter().flatten().filter(|(table, _)| env.snapshot.table(**table).is_some());
        members.map(|(table, id)| row! { oid: *id, prpubid: publication.header.id, prrelid: *table })
    });
    collect_rows(rows, env)
}

pub(super) fn pg_publication_tables(env: &Environment) -> Result<Vec<Row>> {
    let rows = env.snapshot.publications(env.database).flat_map(|publication| {
        publication.tables(&env.snapshot).into_iter().map(|table| {
            let names = table.visible_columns().map(|(_, column)| column.name.as_str().into());
            row! {
                pubname: publication.header.name.as_str(), schemaname: env.schema_name(table.header.parent),
                tablename: table.header.name.as_str(), attnames: Datum::array(names.collect()),
            }
        })
    });
    collect_rows(rows, env)
}

pub(super) fn pg_replication_slots(env: &Environment) -> Result<Vec<Row>> {
    let columns =
        "slot_name plugin slot_type datoid database active active_pid restart_lsn confirmed_flush_lsn wal_status";
    session_rows(SessionTable::Slots, columns, env)
}

pub(super) fn pg_stat_replication(env: &Environment) -> Result<Vec<Row>> {
    let columns = "pid usesysid usename application_name client_addr client_port backend_start state sync_priority \
        sync_state sent_lsn write_lsn flush_lsn replay_lsn reply_time";
    session_rows(SessionTable::Streams, columns, env)
}
