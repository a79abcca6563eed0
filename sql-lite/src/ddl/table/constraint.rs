//! Primary keys, unique constraints, checks and foreign keys.

use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_planner::bind::{bind_standalone, to_stored};
use flotilla_sql_types::error::{Result, SqlError, SqlState, error};
use flotilla_sql_types::schema::{
    Check, ColumnDefault, ColumnId, Deferral, ForeignKey, Index, IndexAnnotations, IndexState, Oid, Privilege,
    ReferentialAction, Relation, Table,
};
use flotilla_sql_types::value::{CastContext, Type, cast_context};
use flotilla_types::Isolation;
use pg_query::protobuf::{self, AtAlterConstraint, ColumnDef, ConstrType, Constraint};
use pg_query::{Node, NodeEnum};

use super::parameters::{self, Owner};
use super::{column, index, rewrite};
use crate::ddl::editor::Editor;
use crate::ddl::names;
use crate::ddl::tree::{self, nodes, required};

/// Returns the table constraints that are written as part of a column's definition.
pub(super) fn of_column(definition: &ColumnDef) -> Result<Vec<Constraint>> {
    use ConstrType::{ConstrAttrDeferrable, ConstrAttrDeferred, ConstrAttrImmediate, ConstrAttrNotDeferrable};
    let name = vec![Node { node: Some(NodeEnum::String(protobuf::String { sval: definition.colname.clone() })) }];
    let mut constraints: Vec<Constraint> = Vec::new();
    // The parser makes `DEFERRABLE` and its relatives separate entries, which apply to the entry before them.
    let mut is_after_key = false;
    for constraint in nodes!(definition.constraints, Constraint)? {
        let (kind, mut constraint) = (constraint.contype(), (**constraint).clone());
        match kind {
            ConstrAttrDeferrable | ConstrAttrNotDeferrable | ConstrAttrDeferred | ConstrAttrImmediate => {
                let misplaced = || error!(SYNTAX_ERROR, "misplaced DEFERRABLE clause").at(constraint.location);
                let key = constraints.last_mut().filter(|_| is_after_key).ok_or_else(misplaced)?;
                key.deferrable |= matches!(kind, ConstrAttrDeferrable | ConstrAttrDeferred);
                key.initdeferred |= kind == ConstrAttrDeferred;
                continue;
            }
            ConstrType::ConstrAttrNotEnforced => return Err(SqlError::unsupported("NOT ENFORCED")),
            ConstrType::ConstrPrimary | ConstrType::ConstrUnique => constraint.keys.clone_from(&name),
            ConstrType::ConstrForeign => constraint.fk_attrs.clone_from(&name),
            ConstrType::ConstrCheck => {}
            _ => {
                is_after_key = false;
                continue;
            }
        }
        is_after_key = kind != ConstrType::ConstrCheck;
        constraints.push(constraint);
    }
    Ok(constraints)
}

/// Adds constraints that one statement defines together. Foreign keys come last, since they may refer to the others.
pub(super) async fn add_all(editor: &mut Editor<'_>, table: Oid, mut constraints: Vec<Constraint>) -> Result<()> {
    let order =
        [ConstrType::ConstrCheck, ConstrType::ConstrPrimary, ConstrType::ConstrUnique, ConstrType::ConstrForeign];
    constraints.sort_by_key(|constraint| order.iter().position(|kind| *kind == constraint.contype()));
    for (at, constraint) in constraints.iter().enumerate() {
        if !constraints[..at].iter().any(|earlier| makes_redundant(earlier, constraint)) {
            add(editor, table, constraint).await?;
        }
        editor.env().work.yield_after_batch().await;
    }
    Ok(())
}

/// Returns whether `later` is an unnamed unique constraint that would have the same index as `earlier`.
fn makes_redundant(earlier: &Constraint, later: &Constraint) -> bool {
    later.contype() == ConstrType::ConstrUnique
        && later.conname.is_empty()
        && (&earlier.keys, &earlier.including) == (&later.keys, &later.including)
        && (earlier.nulls_not_distinct, earlier.deferrable) == (later.nulls_not_distinct, later.deferrable)
}

/// Adds a constraint, and checks the existing rows unless it is `NOT VALID`.
pub(super) async fn add(editor: &mut Editor<'_>, id: Oid, constraint: &Constraint) -> Result<()> {
    let table = editor.table(id)?;
    match constraint.contype() {
        ConstrType::ConstrPrimary | ConstrType::ConstrUnique => return add_key(editor, &table, constraint).await,
        ConstrType::ConstrCheck | ConstrType::ConstrForeign => {}
        ConstrType::ConstrExclusion => return Err(SqlError::unsupported("an exclusion constraint")),
        _ => return Err(SqlError::unsupported("NOT NULL as a table constraint")),
    }
    tree::reject(&[(!constraint.is_enforced, "NOT ENFORCED")])?;
    names::check_constraint_unused(&table, &constraint.conname)?;
    let oid = editor.allocate_oid_in(id).await?;
    if constraint.contype() == ConstrType::ConstrCheck {
        let check = define_check(editor, &table, oid, constraint)?;
        editor.edit_table(id, |table| table.checks.push(check))?;
    } else {
        let key = define_foreign_key(editor, &table, oid, constraint)?;
        editor.edit_table(id, |table| table.foreign_keys.push(key))?;
    }
    if constraint.skip_validation && editor.new_table != Some(id) { Ok(()) } else { validate(editor, id, oid).await }
}

/// Checks the existing rows against a check or a foreign key, and marks it as valid.
pub(super) async fn validate(editor: &mut Editor<'_>, table: Oid, constraint: Oid) -> Result<()> {
    let is_committed = !editor.context.catalog.has_changed(table);
    let is_enforced = is_committed && editor.txn().isolation() == Isolation::ReadCommitted;
    let table = editor.edit_table(table, |table| {
        table.checks.iter_mut().for_each(|check| check.validated |= check.id == constraint);
        table.foreign_keys.iter_mut().for_each(|key| key.validated |= key.id == constraint);
    })?;
    rewrite::validate_constraint(editor, &table, constraint, is_enforced).await
}

/// Returns the name that the statement gives a check or a foreign key, or else a generated one.
fn name(editor: &Editor<'_>, table: &Table, constraint: &Constraint, columns: &[&str], label: &str) -> String {
    match constraint.conname.as_str() {
        "" => names::for_constraint(editor.snapshot(), table, columns, label),
        name => name.to_owned(),
    }
}

fn define_check(editor: &Editor<'_>, table: &Table, id: Oid, constraint: &Constraint) -> Result<Check> {
    let ast = tree::child(&constraint.raw_expr)?;
    bind_standalone(ast, Some(table), Some(Type::BOOL), "check constraints", editor.env())?;
    let expr = to_stored(ast, table, Type::BOOL, editor.env())?;
    let used: BTreeSet<ColumnId> = expr.columns().collect();
    let only = used.first().filter(|_| used.len() == 1).map(|id| table.column(*id)).transpose()?;
    let name = name(editor, table, constraint, only.map(|column| &*column.name).as_slice(), "check");
    Ok(Check { id, name, expr, validated: false, no_inherit: constraint.is_no_inherit, comment: None })
}

/// Resolves a list of columns. `place` says in an error where they were named.
fn column_ids(table: &Table, names: &[&str], place: &str) -> Result<Vec<ColumnId>> {
    let resolve = |name: &&str| {
        let id = table.position_by_name(name).map(|position| table.columns[position].id);
        id.ok_or_else(|| error!(UNDEFINED_COLUMN, "column \"{name}\" {place} does not exist"))
    };
    names.iter().map(resolve).collect()
}

pub(super) fn check_has_no_primary_key(table: &Table) -> Result<()> {
    if table.has_primary_key() {
        let name = &table.header.name;
        return Err(error!(INVALID_TABLE_DEFINITION, "multiple primary keys for table \"{name}\" are not allowed"));
    }
    Ok(())
}

async fn add_key(editor: &mut Editor<'_>, table: &Arc<Table>, constraint: &Constraint) -> Result<()> {
    tree::reject(&[
        (constraint.deferrable, "a deferrable unique constraint"),
        (constraint.without_overlaps, "WITHOUT OVERLAPS"),
        (!["", "pg_default"].contains(&&*constraint.indexspace), "a tablespace"),
    ])?;
    let parameters = parameters::define(Owner::Index, &constraint.options)?;
    let is_primary = constraint.contype() == ConstrType::ConstrPrimary;
    if is_primary {
        check_has_no_primary_key(table)?;
    }
    if !constraint.indexname.is_empty() {
        return adopt_index(editor, table, constraint, is_primary).await;
    }
    // The index takes a name in the schema.
    editor.check_privilege(table.header.parent, Privilege::Create)?;
    let (keys, include) = (tree::strings(&constraint.keys), tree::strings(&constraint.including));
    let columns = column_ids(table, &keys, "named in key")?;
    if let Some(at) = (0..keys.len()).find(|at| keys[..*at].contains(&keys[*at])) {
        let kind = if is_primary { "primary key" } else { "unique" };
        return Err(error!(DUPLICATE_COLUMN, "column \"{}\" appears twice in {kind} constraint", keys[at]));
    }
    let name = match constraint.conname.as_str() {
        "" if is_primary => names::for_relation(editor.snapshot(), table, &[], "pkey"),
        "" => names::for_relation(editor.snapshot(), table, &[&keys[..], &include].concat(), "key"),
        name => name.to_owned(),
    };
    names::check_relation_unused(editor.snapshot(), table.header.parent, &name)?;
    names::check_constraint_unused(table, &name)?;
    // A rewrite replaces the storage of the primary index, unless the table is new.
    let storage =
        if is_primary { table.primary_index().storage } else { editor.allocate_storage(table.header.id).await? };
    let index = index::new_index(
        editor.allocate_oid_in(table.header.id).await?,
        storage,
        columns.into_iter().map(index::ascending).collect(),
    );
    let index = Index {
        name,
        include: column_ids(table, &include, "named in key")?,
        unique: true,
        nulls_not_distinct: constraint.nulls_not_distinct,
        constraint: Some(editor.allocate_oid_in(table.header.id).await?),
        annotations: IndexAnnotations { parameters, ..IndexAnnotations::default() },
        ..index
    };
    index::check_keys(table, &index)?;
    if is_primary {
        set_primary_key(editor, table, index).await
    } else {
        rewrite::add_index(editor, table.header.id, index).await
    }
}

/// Adds a primary key or a unique constraint with `USING INDEX`. The index takes the name of the constraint.
async fn adopt_index(editor: &mut Editor<'_>, table: &Table, constraint: &Constraint, is_primary: bool) -> Result<()> {
    tree::reject(&[(editor.new_table == Some(table.header.id), "USING INDEX in CREATE TABLE")])?;
    let mut index = adoptable_index(editor, table, &constraint.indexname)?;
    if !constraint.conname.is_empty() && constraint.conname != index.name {
        names::check_relation_unused(editor.snapshot(), table.header.parent, &constraint.conname)?;
        index.name.clone_from(&constraint.conname);
    }
    names::check_constraint_unused(table, &index.name)?;
    index.constraint = Some(editor.allocate_oid_in(table.header.id).await?);
    if is_primary {
        set_primary_key(editor, table, index).await
    } else {
        editor.edit_index(table.header.id, index.id, |stored| *stored = index.clone())
    }
}

/// Returns the index called `name`, if it is what the definition of a constraint would have created.
fn adoptable_index(editor: &Editor<'_>, table: &Table, name: &str) -> Result<Index> {
    let relation = editor.snapshot().lookup(table.header.parent, name).and_then(|id| editor.snapshot().relation(id));
    let (owner, index) = match relation {
        Some(Relation::Index(owner, index)) => (owner.header.id, index),
        Some(_) => return Err(error!(WRONG_OBJECT_TYPE, "\"{name}\" is not an index")),
        None => return Err(error!(UNDEFINED_OBJECT, "index \"{name}\" does not exist")),
    };
    let (state, kind) = (SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE, SqlState::WRONG_OBJECT_TYPE);
    let is_plain = index.keys.iter().cloned().eq(index.key_columns().map(index::ascending));
    let problems = [
        (index.constraint.is_some(), state, "is already associated with a constraint"),
        (owner != table.header.id, state, "belongs to another table"),
        (index.state != IndexState::Public, state, "is still being built"),
        (!index.unique, kind, "is not unique"),
        (index.predicate.is_some(), kind, "is partial"),
        (!is_plain, kind, "contains expressions, or does not have the default order"),
    ];
    match problems.into_iter().find(|(applies, ..)| *applies) {
        Some((_, state, problem)) => Err(SqlError::new(state, format!("index \"{name}\" {problem}"))),
        None => Ok(index.clone()),
    }
}

/// Rewrites a table that has no primary key, with `index` as its primary index.
pub(super) async fn set_primary_key(editor: &mut Editor<'_>, table: &Table, index: Index) -> Result<()> {
    let mut new = table.clone();
    new.indexes.retain(|other| other.id != index.id);
    new.columns.retain(|column| column.id != ColumnId::ROW_ID);
    new.columns.iter_mut().for_each(|column| column.not_null |= index.key_columns().any(|key| key == column.id));
    new.indexes[0] = index;
    rewrite::rewrite(editor, table, new, &[]).await
}

/// Replaces the primary key by a hidden row id.
pub(in crate::ddl) async fn drop_primary_key(editor: &mut Editor<'_>, table: &Arc<Table>) -> Result<()> {
    let mut new = Table::clone(table);
    new.columns.insert(0, column::row_id_column());
    new.indexes[0] = index::row_id_index(editor.allocate_oid_in(table.header.id).await?, table.primary_index().storage);
    rewrite::rewrite(editor, table, new, &[]).await
}

fn define_foreign_key(editor: &Editor<'_>, table: &Table, id: Oid, constraint: &Constraint) -> Result<ForeignKey> {
    const PLACE: &str = "referenced in foreign key constraint";
    tree::reject(&[
        (constraint.fk_with_period || constraint.pk_with_period, "a foreign key with PERIOD"),
        (!constraint.fk_del_set_cols.is_empty(), "a column list in ON DELETE"),
    ])?;
    let parent = editor.named_table(required(&constraint.pktable)?)?;
    let (env, descriptor) = (editor.env(), editor.descriptor(parent.header.id)?);
    let check_privilege =
        |columns| env.check_column_privileges(&env.user, &descriptor, Privilege::References, &columns);
    // A denial precedes the errors that describe the table.
    check_privilege(BTreeSet::new())?;
    check_persistence(table, &parent)?;
    let names = tree::strings(&constraint.fk_attrs);
    let columns = column_ids(table, &names, PLACE)?;
    let (index, referenced_columns) =
        referenced_key(&parent, column_ids(&parent, &tree::strings(&constraint.pk_attrs), PLACE)?)?;
    check_privilege(referenced_columns.iter().copied().collect())?;
    if columns.len() != referenced_columns.len() {
        return Err(error!(
            INVALID_FOREIGN_KEY,
            "number of referencing and referenced columns for foreign key disagree"
        ));
    }
    let key = ForeignKey {
        id,
        name: name(editor, table, constraint, &names, "fkey"),
        columns,
        referenced_table: parent.header.id,
        referenced_columns,
        referenced_index: index,
        match_full: constraint.fk_matchtype == "f",
        on_delete: action(&constraint.fk_del_action),
        on_update: action(&constraint.fk_upd_action),
        deferral: deferral(constraint.deferrable, constraint.initdeferred),
        validated: false,
        comment: None,
    };
    check_actions(table, &key)?;
    check_key_types(table, &parent, &key, editor.env()).map(|()| key)
}

/// Checks that the rows of `parent` last as long as those of `child`, and that the same sessions see both.
fn check_persistence(child: &Table, parent: &Table) -> Result<()> {
    let [child_is_temporary, parent_is_temporary] = [child, parent].map(|table| table.header.id.is_temporary());
    let (kind, allowed) = match (child_is_temporary, child.annotations.is_unlogged) {
        (true, _) if !parent_is_temporary => ("temporary", "temporary"),
        (false, true) if parent_is_temporary => ("unlogged", "permanent or unlogged"),
        (false, false) if parent_is_temporary || parent.annotations.is_unlogged => ("permanent", "permanent"),
        _ => return Ok(()),
    };
    Err(error!(INVALID_TABLE_DEFINITION, "constraints on {kind} tables may reference only {allowed} tables"))
}

const fn deferral(is_deferrable: bool, is_initially_deferred: bool) -> Deferral {
    match (is_deferrable, is_initially_deferred) {
        (_, true) => Deferral::InitiallyDeferred,
        (true, false) => Deferral::InitiallyImmediate,
        (false, false) => Deferral::NotDeferrable,
    }
}

/// Runs `ALTER CONSTRAINT`, which changes when the foreign key `id` is checked.
pub(super) fn alter(editor: &mut Editor<'_>, table: &Table, id: Oid, change: &AtAlterConstraint) -> Result<()> {
    tree::reject(&[
        (change.alter_enforceability, "a change of whether a constraint is enforced"),
        (change.alter_inheritability, "a change of whether a constraint is inherited"),
    ])?;
    let Some(position) = table.foreign_keys.iter().position(|key| key.id == id) else {
        let subject = format!("constraint \"{}\" of relation \"{}\"", change.conname, table.header.name);
        return Err(error!(WRONG_OBJECT_TYPE, "{subject} is not a foreign key constraint"));
    };
    check_no_pending(editor, table, &table.foreign_keys[position])?;
    let deferral = deferral(change.deferrable, change.initdeferred);
    editor.edit_table(table.header.id, |table| table.foreign_keys[position].deferral = deferral).map(drop)
}

/// Runs `ENABLE TRIGGER ALL` or `DISABLE TRIGGER ALL`, which decide whether changes of `table` check the foreign keys
/// from and to it, and run their actions. As in PostgreSQL, enabling them does not check the existing rows.
pub(super) fn set_enabled(editor: &mut Editor<'_>, table: &Table, is_enabled: bool) -> Result<()> {
    let mut keys = editor.snapshot().foreign_keys_around(table);
    if !keys.is_empty() {
        editor.check_admin(&format!("enable or disable the foreign keys of table \"{}\"", table.header.name))?;
    }
    if is_enabled {
        keys.clear();
    }
    if keys != table.disabled_keys {
        editor.edit_table(table.header.id, |table| table.disabled_keys = keys)?;
    }
    Ok(())
}

/// Fails if checks of `key` wait for the commit. They hold values of the types that its columns have now.
pub(super) fn check_no_pending(editor: &Editor<'_>, altered: &Table, key: &ForeignKey) -> Result<()> {
    if editor.context.deferred.has_pending(key.id) {
        let (table, key) = (&altered.header.name, &key.name);
        return Err(error!(OBJECT_IN_USE, "cannot ALTER TABLE \"{table}\" because it has pending checks of \"{key}\"")
            .with_hint("Run SET CONSTRAINTS ALL IMMEDIATE first."));
    }
    Ok(())
}

fn action(code: &str) -> ReferentialAction {
    match code {
        "r" => ReferentialAction::Restrict,
        "c" => ReferentialAction::Cascade,
        "n" => ReferentialAction::SetNull,
        "d" => ReferentialAction::SetDefault,
        _ => ReferentialAction::NoAction,
    }
}

/// Finds the unique index on `columns`, or the primary key if there are none, and returns it with its columns.
fn referenced_key(parent: &Table, columns: Vec<ColumnId>) -> Result<(Oid, Vec<ColumnId>)> {
    let name = &parent.header.name;
    if columns.is_empty() {
        let index = parent.has_primary_key().then(|| parent.primary_index());
        let index =
            index.ok_or_else(|| error!(UNDEFINED_OBJECT, "there is no primary key for referenced table \"{name}\""))?;
        return Ok((index.id, index.key_columns().collect()));
    }
    let wanted: BTreeSet<ColumnId> = columns.iter().copied().collect();
    if wanted.len() < columns.len() {
        return Err(error!(INVALID_FOREIGN_KEY, "foreign key referenced-columns list must not contain duplicates"));
    }
    let fits = |index: &&Index| {
        let is_total = index.unique && index.predicate.is_none() && index.state == IndexState::Public;
        is_total && index.keys.len() == wanted.len() && index.key_columns().collect::<BTreeSet<_>>() == wanted
    };
    let index = parent.visible_indexes().find(fits).ok_or_else(|| {
        error!(INVALID_FOREIGN_KEY, "there is no unique constraint matching given keys for referenced table \"{name}\"")
    })?;
    Ok((index.id, columns))
}

/// Rejects the actions that would assign to a generated column.
fn check_actions(table: &Table, key: &ForeignKey) -> Result<()> {
    use ReferentialAction::{Cascade, SetDefault, SetNull};
    let clause = match (key.on_update, key.on_delete) {
        (Cascade | SetNull | SetDefault, _) => "ON UPDATE",
        (_, SetNull | SetDefault) => "ON DELETE",
        _ => return Ok(()),
    };
    let mut columns = table.columns.iter().filter(|column| key.columns.contains(&column.id));
    if columns.any(|column| matches!(column.default, Some(ColumnDefault::Generated(_)))) {
        return Err(error!(
            SYNTAX_ERROR,
            "invalid {clause} action for foreign key constraint containing generated column"
        ));
    }
    Ok(())
}

/// Checks that the columns of a foreign key can be compared with those that they refer to.
pub(super) fn check_key_types(table: &Table, parent: &Table, key: &ForeignKey, env: &Environment) -> Result<()> {
    for (column, referenced) in key.columns.iter().zip(&key.referenced_columns) {
        let (column, referenced) = (table.column(*column)?, parent.column(*referenced)?);
        let (from, to) = (column.ty.without_modifier(), referenced.ty.without_modifier());
        let are_integers = from.is_integer() && to.is_integer();
        if from != to && !are_integers && cast_context(from, to) != Some(CastContext::Implicit) {
            let (left, right, from, to) = (&column.name, &referenced.name, from.name(env), to.name(env));
            return Err(error!(DATATYPE_MISMATCH, "foreign key constraint \"{}\" cannot be implemented", key.name)
                .with_detail(format!(
                    "Key columns \"{left}\" and \"{right}\" are of incompatible types: {from} and {to}."
                )));
        }
    }
    Ok(())
}
