//! The tables of `pg_catalog` that describe relations, with their columns, indexes and constraints.

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::definitions::{self, BTREE, Constraint, PG_CLASS, PG_NAMESPACE};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{
    AclKind, ColumnAnnotations, ColumnDefault, ColumnId, Deferral, Index, IndexState, KeyPart, ReferentialAction,
    Relation, ReplicaIdentity, StorageParameters, Table, collation_oid, role_oid,
};
use flotilla_sql_types::value::Datum;

use super::built_in::{HEAP, alignment, collation, is_by_value, operator_class, storage};
use super::dependencies::default_id;
use super::objects::{Attribute, Class, access_list, indexes, relations, sequences, user_tables, vector, views};
use super::types::{StandardDomain, row_type};
use super::{Row, SYSTEM_COLUMNS, collect_rows, extend_rows, push_row, user_types};

/// The OIDs of the catalogs whose rows are the same in all databases.
const SHARED_CATALOGS: [u32; 11] = [1213, 1214, 1260, 1261, 1262, 2396, 2964, 3592, 6000, 6100, 6243];

pub(super) fn pg_class(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    classes.iter().map(|class| class_row(*class, env)).collect()
}

/// Returns `pg_class.reloptions`, which is NULL if no option is set.
/// Returns the value of a column such as `pg_class.reloptions`. The options of a table's locality are not among them,
/// because `pg_dump` would write them into a `CREATE TABLE` that PostgreSQL rejects.
fn parameters(parameters: &StorageParameters) -> Datum {
    let elements: Vec<_> = parameters.own().map(|(name, value)| Datum::from(format!("{name}={value}"))).collect();
    if elements.is_empty() { Datum::Null } else { Datum::array(elements) }
}

/// Returns `pg_class.relpersistence`.
fn persistence(class: Class<'_>) -> &'static str {
    match class {
        _ if class.schema().is_temporary() => "t",
        Class::Stored(Relation::Table(table) | Relation::Index(table, _)) if table.annotations.is_unlogged => "u",
        Class::Stored(Relation::Sequence(sequence)) if sequence.is_unlogged => "u",
        _ => "p",
    }
}

/// Returns `pg_class.relreplident`.
fn replica_identity(class: Class<'_>) -> &'static str {
    match class.table().map(|table| table.annotations.replica_identity) {
        Some(ReplicaIdentity::Default) => "d",
        Some(ReplicaIdentity::Full) => "f",
        Some(ReplicaIdentity::Index) => "i",
        Some(ReplicaIdentity::Nothing) | None => "n",
    }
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
        reltype: row_type(class), relisshared: SHARED_CATALOGS.contains(&class.id().0),
        relkind: class.kind(), relnatts: class.attributes(env)?.last().map_or(0, |last| last.number),
        reltuples: -1.0, relpersistence: persistence(class), relispopulated: true,
        relreplident: replica_identity(class),
    };
    let Class::Stored(relation) = class else { return Ok(row) };
    row.extend(match relation {
        Relation::Table(table) => row! {
            relam: HEAP, relfilenode: table.primary_index().storage.short(), relchecks: table.checks.len() as i64,
            relhasindex: table.visible_indexes().next().is_some(), relhastriggers: has_triggers(table, env),
            relacl: access_list(&table.header, AclKind::Table), reloptions: parameters(&table.annotations.parameters),
            relnatts: number(table.next_column_id) - 1,
        },
        Relation::View(view) => row! {
            relhasrules: true, relacl: access_list(&view.header, AclKind::Table), reloptions: parameters(&view.options),
        },
        Relation::Sequence(sequence) => {
            row! { relfilenode: sequence.storage.short(), relacl: access_list(&sequence.header, AclKind::Sequence) }
        }
        Relation::Index(_, index) => {
            let options = parameters(&index.annotations.parameters);
            row! { relam: BTREE, relfilenode: index.storage.short(), reloptions: options }
        }
    });
    row.extend(super::statistics::class_size(relation, env).unwrap_or_default());
    Ok(row)
}

/// PostgreSQL enforces foreign keys with triggers, so psql looks for them only on tables that report triggers.
fn has_triggers(table: &Table, env: &Environment) -> bool {
    !table.foreign_keys.is_empty() || env.snapshot.foreign_keys_to(table.header.id).next().is_some()
}

/// Lists one internal trigger for each table whose foreign keys are disabled. It has the OID of its table.
pub(super) fn pg_trigger(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let rows = user_tables(classes).filter_map(|table| {
        let (id, name) = (table.header.id, definitions::disabled_trigger(table, env)?);
        // The bits of `tgtype` stand for FOR EACH ROW, INSERT, DELETE and UPDATE.
        Some(row! { oid: id, tgrelid: id, tgname: name, tgtype: 0b1_1101, tgenabled: "D", tgisinternal: true })
    });
    Ok(rows.collect())
}

pub(super) fn pg_attribute(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for class in classes.iter().copied() {
        for attribute in class.attributes(env)? {
            let mut row = attribute_row(class, &attribute, env);
            let domain = StandardDomain::of_column(class, attribute.ty);
            row.extend(domain.map(|domain| row! { atttypid: domain.oid, atttypmod: -1 }).unwrap_or_default());
            push_row(&mut rows, row, env)?;
        }
        extend_rows(&mut rows, class.table().into_iter().flat_map(dropped_attributes), env)?;
        for (number, (name, ty)) in (1_i32..).zip(SYSTEM_COLUMNS).filter(|_| matches!(class.kind(), "r" | "S")) {
            let row = row! {
                attrelid: class.id(), attname: *name, attnum: -number, atttypid: ty.oid(), atttypmod: -1,
                attlen: ty.base.info().length, attbyval: is_by_value(*ty), attalign: alignment(*ty), attstorage: "p",
                attnotnull: true, attcacheoff: -1, attislocal: true,
            };
            push_row(&mut rows, row, env)?;
        }
    }
    Ok(rows)
}

/// Returns the rows of the columns that were dropped. `pg_dump` fails if there are gaps in the numbers.
fn dropped_attributes(table: &Table) -> impl Iterator<Item = Row> {
    (1..table.next_column_id.0).map(ColumnId).filter(|id| table.position(*id).is_err()).map(|id| {
        row! {
            attrelid: table.header.id, attname: format!("........pg.dropped.{}........", id.0), attnum: number(id),
            atttypmod: -1, attlen: -1, attalign: "i", attstorage: "x", attcacheoff: -1, attisdropped: true,
            attislocal: true,
        }
    })
}

/// Returns the values of `pg_attribute` that differ from those for the column's type.
fn annotation_values(annotations: &ColumnAnnotations) -> Row {
    let mut row = row! { attoptions: parameters(&annotations.parameters) };
    row.extend(annotations.collation.iter().flat_map(|name| row! { attcollation: collation_oid(name) }));
    row.extend(annotations.statistics_target.iter().flat_map(|target| row! { attstattarget: i32::from(*target) }));
    row.extend(annotations.storage.iter().flat_map(|code| row! { attstorage: code.to_string() }));
    row.extend(annotations.compression.iter().flat_map(|code| row! { attcompression: code.to_string() }));
    row
}

fn attribute_row(class: Class<'_>, attribute: &Attribute<'_>, env: &Environment) -> Row {
    let (ty, declared) = (attribute.ty, attribute.declared());
    let mut row = row! {
        attrelid: class.id(), attname: attribute.name.as_str(), attnum: attribute.number, atttypid: declared.oid(),
        atttypmod: declared.modifier(), attlen: if ty.is_array { -1 } else { ty.base.info().length },
        attndims: i32::from(declared.domain.map_or(ty.is_array, |used| used.is_array)), attbyval: is_by_value(ty),
        attalign: alignment(ty), attstorage: storage(ty), attcollation: user_types::collation_of(declared, env),
        attnotnull: attribute.not_null(), attstattarget: -1, attcacheoff: -1, attislocal: true,
    };
    if let (Class::Stored(relation), Ok(number)) = (class, u16::try_from(attribute.number))
        && class.kind() != "i"
        && let Some(acl) = relation.header().grants.columns.get(&ColumnId(number))
    {
        row.extend(row! { attacl: acl.to_datum() });
    }
    let key = match class {
        Class::Stored(Relation::Index(_, index)) => (1..).zip(&index.keys).find(|(at, _)| *at == attribute.number),
        _ => None,
    };
    let annotations = attribute.stored.map(|(_, column)| &column.annotations).or(key.map(|(_, key)| &key.annotations));
    row.extend(annotations.into_iter().flat_map(annotation_values));
    if let Class::Stored(Relation::View(view)) = class
        && let Some((_, column)) = (1..).zip(&view.columns).find(|(at, _)| *at == attribute.number)
    {
        row.extend(column.collation.iter().flat_map(|name| row! { attcollation: collation_oid(name) }));
    }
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
                let id = table.header.id;
                let row = row! { oid: default_id(id, column.id), adrelid: id, adnum: number(column.id), adbin: sql };
                push_row(&mut rows, row, env)?;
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
    let collations = index.keys.iter().zip(&types).map(|(key, ty)| {
        let column = if let KeyPart::Column(id) = key.part { table.column(id).ok() } else { None };
        let name = key.annotations.collation.as_ref().or(column.and_then(|it| it.annotations.collation.as_ref()));
        name.map_or(collation(*ty), |name| collation_oid(name))
    });
    let options = index.keys.iter().map(|key| i32::from(key.descending) | i32::from(key.nulls_first) << 1);
    let predicate = index.predicate.as_ref().map(|expr| definitions::expression(expr, table, env)).transpose()?;
    Ok(row! {
        indexrelid: index.id, indrelid: table.header.id, indnkeyatts: index.keys.len() as i64,
        indnatts: (index.keys.len() + index.include.len()) as i64, indisunique: index.unique,
        indnullsnotdistinct: index.nulls_not_distinct, indisprimary: index.id == table.primary_index().id,
        indimmediate: true, indisvalid: index.state == IndexState::Public, indisready: true, indislive: true,
        indkey: vector(columns), indcollation: vector(collations),
        indisclustered: index.annotations.is_clustered, indisreplident: index.annotations.is_replica_identity,
        indclass: vector(classes), indoption: vector(options), indpred: predicate,
        indexprs: (!expressions.is_empty()).then(|| expressions.join(", ")),
    })
}

pub(super) fn pg_constraint(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let rows_of = |table| Constraint::all(table).map(move |constraint| constraint_row(table, constraint, env));
    let mut rows = Vec::new();
    for row in user_tables(classes).flat_map(rows_of) {
        push_row(&mut rows, row?, env)?;
    }
    Ok(rows)
}

fn constraint_row(table: &Table, constraint: Constraint<'_>, env: &Environment) -> Result<Row> {
    let mut row = row! {
        oid: constraint.id(), conname: constraint.name(), connamespace: table.header.parent, conrelid: table.header.id,
        conkey: numbers(&constraint.columns()), convalidated: constraint.is_validated(), conislocal: true,
        condeferrable: constraint.deferral() != Deferral::NotDeferrable,
        condeferred: constraint.deferral() == Deferral::InitiallyDeferred,
        connoinherit: !matches!(constraint, Constraint::Check(check) if !check.no_inherit), confupdtype: " ", confdeltype: " ",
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

/// The comments on schemas count as rows about `pg_namespace`.
pub(super) fn pg_description(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let namespace = classes.iter().filter(|class| class.id() == PG_NAMESPACE);
    let schemas = namespace.flat_map(|_| env.snapshot.children(env.database)).map(|id| (PG_NAMESPACE, id));
    let installed = classes.iter().filter(|class| class.id() == definitions::PG_EXTENSION);
    let extensions =
        installed.flat_map(|class| env.snapshot.extensions(env.database).map(|it| (class.id(), it.header.id)));
    let published = classes.iter().filter(|class| class.id() == definitions::PG_PUBLICATION);
    let publications =
        published.flat_map(|class| env.snapshot.publications(env.database).map(|it| (class.id(), it.header.id)));
    let schemas = schemas.chain(extensions).chain(publications);
    let objects = schemas.chain(relations(classes).map(|relation| (PG_CLASS, relation.id())));
    let of_objects = objects.filter_map(|(catalog, id)| {
        Some(row! { objoid: id, classoid: catalog, description: definitions::comment(id, env)?.1 })
    });
    let of_columns = relations(classes).flat_map(|relation| {
        definitions::column_comments(relation).into_iter().map(move |(number, comment)| {
            row! { objoid: relation.id(), classoid: PG_CLASS, objsubid: number, description: comment }
        })
    });
    let of_constraints = user_tables(classes).flat_map(Constraint::all).filter_map(|constraint| {
        Some(row! { objoid: constraint.id(), classoid: definitions::PG_CONSTRAINT, description: constraint.comment()? })
    });
    collect_rows(of_objects.chain(of_columns).chain(of_constraints), env)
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

/// The system views are not defined in SQL, so their definitions are NULL.
pub(super) fn pg_views(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let rows = classes.iter().filter(|class| class.kind() == "v").map(|class| {
        let definition = views(&[*class]).next().map(|view| env.session()?.view_definition(view, env)).transpose()?;
        Ok(row! {
            schemaname: env.schema_name(class.schema()), viewname: class.name(), viewowner: class.owner(),
            definition: definition,
        })
    });
    rows.collect()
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
