//! The tables of `pg_catalog` that describe relations, with their columns, indexes and constraints.

use futures::future::try_join_all;

use super::Row;
use super::built_in::{BTREE, HEAP, alignment, collation, is_by_value, operator_class, storage};
use super::objects::{Attribute, Class, access_list, indexes, relations, sequences, user_tables, vector, views};
use crate::catalog::sequence_state;
use crate::context::{Environment, Transaction};
use crate::error::Result;
use crate::functions::definitions::{self, Constraint, PG_CLASS, PG_NAMESPACE};
use crate::schema::{
    ColumnDefault, ColumnId, Deferral, Index, IndexState, KeyPart, Privilege, ReferentialAction, Relation, Sequence,
    Table, ViewOptions, role_oid,
};
use crate::value::Datum;

pub(super) fn pg_class(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    classes.iter().map(|class| class_row(*class, env)).collect()
}

/// Returns `pg_class.reloptions`, which is NULL if no option is set.
fn view_options(mut options: ViewOptions) -> Datum {
    let texts = options.by_name().into_iter().filter_map(|(name, value)| Some(format!("{name}={}", (*value)?)));
    let elements: Vec<_> = texts.map(Datum::from).collect();
    if elements.is_empty() { Datum::Null } else { Datum::array(elements) }
}

/// Like [`view_options`], for a table. `pg_dump` repeats them in its `CREATE TABLE`.
fn table_options(table: &Table) -> Result<Datum> {
    let options = [
        ("locality", table.locality.is_global.then_some("global")),
        ("home_region", table.locality.home.as_deref()),
        ("region_column", region_column(table)?),
    ];
    let texts = options.into_iter().filter_map(|(name, value)| Some(format!("{name}={}", value?)));
    let elements: Vec<_> = texts.map(Datum::from).collect();
    Ok(if elements.is_empty() { Datum::Null } else { Datum::array(elements) })
}

fn region_column(table: &Table) -> Result<Option<&str>> {
    table.region_column().map(|id| Ok(table.column(id)?.name.as_str())).transpose()
}

/// Returns the localities of the tables, if their database has regions. PostgreSQL has no such view.
pub(super) fn flotilla_localities(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let Some(regions) = env.snapshot.regions_of(env.database) else { return Ok(Vec::new()) };
    let row = |table: &Table| {
        let home = table.locality.home.as_deref().unwrap_or_else(|| regions.default_home());
        let (locality, home) = match table.homing {
            Some(_) => ("by row", None),
            None => (if table.locality.is_global { "global" } else { "regional" }, Some(home)),
        };
        Ok(row! {
            relid: table.header.id, schemaname: env.schema_name(table.header.parent),
            tablename: table.header.name.as_str(), locality: locality, home_region: home,
            region_column: region_column(table)?,
        })
    };
    user_tables(classes).map(row).collect()
}

fn class_row(class: Class<'_>, env: &Environment) -> Result<Row> {
    let mut row = row! {
        oid: class.id(), relname: class.name(), relnamespace: class.schema(), relowner: role_oid(class.owner()),
        relkind: class.kind(), relnatts: class.attributes(env)?.last().map_or(0, |last| last.number),
        reltuples: -1.0, relpersistence: "p", relispopulated: true,
        relreplident: if class.table().is_some() { "d" } else { "n" },
    };
    let Class::Stored(relation) = class else { return Ok(row) };
    row.extend(match relation {
        Relation::Table(table) => row! {
            relam: HEAP, relfilenode: table.primary_index().storage.0, relchecks: table.checks.len() as i64,
            relhasindex: table.visible_indexes().next().is_some(), relhastriggers: has_triggers(table, env),
            relacl: access_list(&table.header, "arwdDxt"), reloptions: table_options(table)?,
        },
        Relation::View(view) => row! {
            relhasrules: true, relacl: access_list(&view.header, "arwdDxt"), reloptions: view_options(view.options),
        },
        Relation::Sequence(sequence) => {
            row! { relfilenode: sequence.storage.0, relacl: access_list(&sequence.header, "rwU") }
        }
        Relation::Index(_, index) => row! { relam: BTREE, relfilenode: index.storage.0 },
    });
    row.extend(super::statistics::class_size(relation, env).unwrap_or_default());
    Ok(row)
}

/// PostgreSQL enforces foreign keys with triggers, so psql looks for them only on tables that report triggers.
fn has_triggers(table: &Table, env: &Environment) -> bool {
    !table.foreign_keys.is_empty() || env.snapshot.foreign_keys_to(table.header.id).next().is_some()
}

pub(super) fn pg_attribute(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for class in classes.iter().copied() {
        for attribute in class.attributes(env)? {
            rows.push(attribute_row(class, &attribute));
        }
    }
    Ok(rows)
}

fn attribute_row(class: Class<'_>, attribute: &Attribute<'_>) -> Row {
    let ty = attribute.ty;
    let mut row = row! {
        attrelid: class.id(), attname: attribute.name.as_str(), attnum: attribute.number, atttypid: ty.oid(),
        atttypmod: ty.modifier, attlen: if ty.is_array { -1 } else { ty.base.info().length },
        attndims: i32::from(ty.is_array), attbyval: is_by_value(ty), attalign: alignment(ty), attstorage: storage(ty),
        attcollation: collation(ty), attnotnull: attribute.not_null(), attstattarget: -1, attcacheoff: -1,
        attislocal: true,
    };
    row.extend(match attribute.default() {
        None => Row::new(),
        Some(ColumnDefault::Expression(_)) => row! { atthasdef: true },
        Some(ColumnDefault::Generated(_)) => row! { atthasdef: true, attgenerated: "s" },
        Some(ColumnDefault::Identity { always, .. }) => row! { attidentity: if *always { "a" } else { "d" } },
    });
    row
}

pub(super) fn pg_attrdef(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for table in user_tables(classes) {
        for (_, column) in table.visible_columns() {
            if let Some(ColumnDefault::Expression(expr) | ColumnDefault::Generated(expr)) = &column.default {
                let sql = definitions::expression(expr, table, env)?;
                rows.push(row! { adrelid: table.header.id, adnum: number(column.id), adbin: sql });
            }
        }
    }
    Ok(rows)
}

fn number(column: ColumnId) -> i32 {
    column.0.into()
}

fn numbers(columns: &[ColumnId]) -> Datum {
    if columns.is_empty() { Datum::Null } else { Datum::array(columns.iter().map(|id| number(*id).into()).collect()) }
}

pub(super) fn pg_index(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    indexes(classes).map(|(table, index)| index_row(table, index, env)).collect()
}

fn index_row(table: &Table, index: &Index, env: &Environment) -> Result<Row> {
    let (mut types, mut expressions) = (Vec::new(), Vec::new());
    for key in &index.keys {
        match &key.part {
            KeyPart::Column(id) => types.push(table.column(*id)?.ty),
            KeyPart::Expression(expr, ty) => {
                types.push(*ty);
                expressions.push(definitions::expression(expr, table, env)?);
            }
        }
    }
    let columns = definitions::index_parts(index).map(|part| match part {
        KeyPart::Column(id) => number(id),
        KeyPart::Expression(..) => 0,
    });
    let classes = index.keys.iter().zip(&types).map(|(key, ty)| operator_class(*ty, key.operator_class.as_deref()));
    let options = index.keys.iter().map(|key| i32::from(key.descending) | i32::from(key.nulls_first) << 1);
    let predicate = index.predicate.as_ref().map(|expr| definitions::expression(expr, table, env)).transpose()?;
    Ok(row! {
        indexrelid: index.id, indrelid: table.header.id, indnkeyatts: index.keys.len() as i64,
        indnatts: (index.keys.len() + index.include.len()) as i64, indisunique: index.unique,
        indnullsnotdistinct: index.nulls_not_distinct, indisprimary: index.id == table.primary_index().id,
        indimmediate: true, indisvalid: index.state == IndexState::Public, indisready: true, indislive: true,
        indkey: vector(columns), indcollation: vector(types.iter().map(|ty| collation(*ty))),
        indclass: vector(classes), indoption: vector(options), indpred: predicate,
        indexprs: (!expressions.is_empty()).then(|| expressions.join(", ")),
    })
}

pub(super) fn pg_constraint(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let rows_of = |table| Constraint::all(table).map(move |constraint| constraint_row(table, constraint, env));
    user_tables(classes).flat_map(rows_of).collect()
}

fn constraint_row(table: &Table, constraint: Constraint<'_>, env: &Environment) -> Result<Row> {
    let mut row = row! {
        oid: constraint.id(), conname: constraint.name(), connamespace: table.header.parent, conrelid: table.header.id,
        conkey: numbers(&constraint.columns()), convalidated: constraint.is_validated(), conislocal: true,
        condeferrable: constraint.deferral() != Deferral::NotDeferrable,
        condeferred: constraint.deferral() == Deferral::InitiallyDeferred,
        connoinherit: !matches!(constraint, Constraint::Check(_)), confupdtype: " ", confdeltype: " ",
        confmatchtype: " ",
    };
    row.extend(match constraint {
        Constraint::PrimaryKey(index) => row! { contype: "p", conindid: index.id },
        Constraint::Unique(index) => row! { contype: "u", conindid: index.id },
        Constraint::Check(check) => row! { contype: "c", conbin: definitions::expression(&check.expr, table, env)? },
        Constraint::ForeignKey(key) => row! {
            contype: "f", conindid: key.referenced_index, confrelid: key.referenced_table,
            confkey: numbers(&key.referenced_columns), confupdtype: action_code(key.on_update),
            confdeltype: action_code(key.on_delete), confmatchtype: if key.match_full { "f" } else { "s" },
        },
    });
    Ok(row)
}

const fn action_code(action: ReferentialAction) -> &'static str {
    match action {
        ReferentialAction::NoAction => "a",
        ReferentialAction::Restrict => "r",
        ReferentialAction::Cascade => "c",
        ReferentialAction::SetNull => "n",
        ReferentialAction::SetDefault => "d",
    }
}

pub(super) fn pg_sequence(classes: &[Class<'_>], _: &Environment) -> Result<Vec<Row>> {
    let rows = sequences(classes).map(|sequence| {
        row! {
            seqrelid: sequence.header.id, seqtypid: sequence.ty.oid(), seqstart: sequence.start,
            seqincrement: sequence.increment, seqmax: sequence.max, seqmin: sequence.min, seqcache: sequence.cache,
            seqcycle: sequence.cycle,
        }
    });
    Ok(rows.collect())
}

/// Lists only the dependencies of sequences on the columns that own them.
pub(super) fn pg_depend(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let rows = sequences(classes).filter_map(|sequence| {
        let owner = sequence.owned_by?;
        Some(row! {
            classid: PG_CLASS, objid: sequence.header.id, refclassid: PG_CLASS, refobjid: owner.table,
            refobjsubid: number(owner.column), deptype: if env.snapshot.is_identity(sequence) { "i" } else { "a" },
        })
    });
    Ok(rows.collect())
}

/// The comments on schemas count as rows about `pg_namespace`.
pub(super) fn pg_description(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let namespace = classes.iter().filter(|class| class.id() == PG_NAMESPACE);
    let schemas = namespace.flat_map(|_| env.snapshot.children(env.database)).map(|id| (PG_NAMESPACE, id));
    let objects = schemas.chain(relations(classes).map(|relation| (PG_CLASS, relation.id())));
    let of_objects = objects.filter_map(|(catalog, id)| {
        Some(row! { objoid: id, classoid: catalog, description: definitions::comment(id, env)?.1 })
    });
    let of_columns = user_tables(classes).flat_map(|table| {
        table.visible_columns().filter_map(|(_, column)| {
            let comment = column.comment.as_deref()?;
            Some(
                row! { objoid: table.header.id, classoid: PG_CLASS, objsubid: number(column.id), description: comment },
            )
        })
    });
    Ok(of_objects.chain(of_columns).collect())
}

pub(super) fn pg_tables(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let rows = classes.iter().copied().filter(|class| class.kind() == "r").map(|class| {
        row! {
            schemaname: env.schema_name(class.schema()), tablename: class.name(), tableowner: class.owner(),
            hasindexes: class.table().is_some_and(|table| table.visible_indexes().next().is_some()),
            hastriggers: class.table().is_some_and(|table| has_triggers(table, env)),
        }
    });
    Ok(rows.collect())
}

/// The counters are NULL. ORMs use this view only to find a table's OID.
pub(super) fn pg_statio_all_tables(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let rows = classes.iter().copied().filter(|class| class.kind() == "r").map(|class| {
        row! { relid: class.id(), schemaname: env.schema_name(class.schema()), relname: class.name(), }
    });
    Ok(rows.collect())
}

pub(super) fn pg_views(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let rows = views(classes).map(|view| {
        row! {
            schemaname: env.schema_name(view.header.parent), viewname: view.header.name.as_str(),
            viewowner: view.header.owner.as_str(), definition: definitions::view(view),
        }
    });
    Ok(rows.collect())
}

pub(super) fn pg_indexes(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let rows = indexes(classes).map(|(table, index)| {
        Ok(row! {
            schemaname: env.schema_name(table.header.parent), tablename: table.header.name.as_str(),
            indexname: index.name.as_str(), indexdef: definitions::index(table, index, false, env)?,
        })
    });
    rows.collect()
}

/// `last_value` is NULL, because the counter is not part of the descriptor.
pub(super) fn pg_sequences(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let rows = sequences(classes).map(|sequence| {
        row! {
            schemaname: env.schema_name(sequence.header.parent), sequencename: sequence.header.name.as_str(),
            sequenceowner: sequence.header.owner.as_str(), data_type: sequence.ty.oid(), start_value: sequence.start,
            min_value: sequence.min, max_value: sequence.max, increment_by: sequence.increment, cycle: sequence.cycle,
            cache_size: sequence.cache,
        }
    });
    Ok(rows.collect())
}

/// Returns `last_value` for each row of [`pg_sequences`].
pub(super) async fn last_values(classes: &[Class<'_>], env: &Environment, txn: &Transaction) -> Result<Vec<Datum>> {
    const CONCURRENT_READS: usize = 32;
    let (all, mut values): (Vec<_>, _) = (sequences(classes).collect(), Vec::new());
    for chunk in all.chunks(CONCURRENT_READS) {
        let reads: Vec<_> = chunk.iter().map(|sequence| last_value(sequence, env, txn)).collect();
        values.extend(try_join_all(reads).await?);
    }
    Ok(values)
}

/// As in PostgreSQL, the value is NULL before the first `nextval`, and for a user who may not read it.
async fn last_value(sequence: &Sequence, env: &Environment, txn: &Transaction) -> Result<Datum> {
    let may = |privilege| env.has_privilege(&env.user, &sequence.header, privilege);
    if !may(Privilege::Select) && !may(Privilege::Usage) {
        return Ok(Datum::Null);
    }
    let (value, is_called) = sequence_state(txn.router(), sequence, txn.deadline()).await?;
    Ok(is_called.then_some(value).into())
}
