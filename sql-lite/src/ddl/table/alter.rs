//! `ALTER TABLE`, except for renames. The subcommands run one after the other, each with its own scan if it needs one.
//! Only the type changes run together, because each `USING` clause must see the original row, and so do the changes of
//! storage parameters.

use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_sql_exec::catalog::LockMode;
use flotilla_sql_functions::functions::Volatility;
use flotilla_sql_functions::parse::parse_expr;
use flotilla_sql_planner::bind::{ParsedExpr, bind_domain, bind_standalone, bind_table, parse_stored, to_stored};
use flotilla_sql_planner::introspection::resolve_type;
use flotilla_sql_planner::plan::{Expr, ExprKind, Var};
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{
    Check, Column, ColumnAnnotations, ColumnDefault, ColumnId, DeclaredType, Descriptor, ForeignKey, Fragment, Index,
    KeyPart, Oid, Relation, StoredExpr, Table, quote_identifier,
};
use flotilla_sql_types::value::{BaseType, DefaultFormatIn, Type, is_noop_cast, to_text};
use flotilla_types::Isolation;
use pg_query::protobuf::{AlterTableCmd, AlterTableStmt, AlterTableType, ColumnDef};
use pg_query::{Node, NodeEnum};

use super::parameters::{self, Owner};
use super::{annotations, column, constraint, homing, index, locality, rewrite};
use crate::ddl::drop::{self, Object};
use crate::ddl::editor::Editor;
use crate::ddl::tree::{self, nodes, required};
use crate::ddl::{names, privileges, sequence, view};

pub(in crate::ddl) async fn alter(editor: &mut Editor<'_>, statement: &AlterTableStmt) -> Result<String> {
    let (name, tag) = (required(&statement.relation)?, format!("ALTER {}", tree::object_keyword(statement.objtype())));
    let Some(id) = editor.altered_relation(name, statement.objtype(), statement.missing_ok)? else { return Ok(tag) };
    let mut commands: Vec<_> = nodes!(statement.cmds, AlterTableCmd)?.into_iter().map(Box::as_ref).collect();
    commands.sort_by_key(|command| phase(command));
    let mode = commands.iter().map(|command| lock_mode(command, editor.txn().isolation())).max();
    editor.lock(id, mode.ok_or_else(tree::malformed)?).await?;
    let changes_type = |command: &AlterTableCmd| command.subtype() == AlterTableType::AtAlterColumnType;
    for group in commands.chunk_by(|a, b| (changes_type(a) && changes_type(b)) || (sets_options(a) && sets_options(b)))
    {
        let command = group[0];
        match command.subtype() {
            AlterTableType::AtAlterColumnType => change_types(editor, &*editor.named_table(name)?, group).await?,
            AlterTableType::AtChangeOwner => privileges::set_owner(editor, id, required(&command.newowner)?).await?,
            AlterTableType::AtAttachPartition | AlterTableType::AtDetachPartition => {
                return Err(SqlError::unsupported("table partitioning"));
            }
            AlterTableType::AtColumnDefault if matches!(editor.snapshot().relation(id), Some(Relation::View(_))) => {
                return Err(SqlError::unsupported("a default for a column of a view"));
            }
            _ if sets_options(command) => Box::pin(change_options(editor, id, group)).await?,
            kind if annotations::handles(kind) => annotations::apply(editor, id, command)?,
            _ => apply(editor, &editor.named_table(name)?, command).await?,
        }
        editor.env().work.yield_after_batch().await;
    }
    Ok(tag)
}

fn sets_options(command: &AlterTableCmd) -> bool {
    matches!(command.subtype(), AlterTableType::AtSetRelOptions | AlterTableType::AtResetRelOptions)
}

/// Runs the subcommands `SET (...)` and `RESET (...)` of a relation.
async fn change_options(editor: &mut Editor<'_>, id: Oid, commands: &[&AlterTableCmd]) -> Result<()> {
    let mut of_table = Vec::new();
    for command in commands {
        let NodeEnum::List(list) = tree::child(&command.def)? else { return Err(tree::malformed()) };
        let resets = command.subtype() == AlterTableType::AtResetRelOptions;
        match editor.snapshot().clone().relation(id).ok_or_else(tree::malformed)? {
            Relation::View(old) => view::alter_options(editor, old, &list.items, resets)?,
            Relation::Table(old) => {
                let new = parameters::change(Owner::Table, &old.annotations.parameters, &list.items, resets)?;
                if new != old.annotations.parameters {
                    editor.edit_table(id, |table| table.annotations.parameters = new)?;
                }
                of_table.push((&list.items[..], resets));
            }
            Relation::Index(table, old) => {
                let new = parameters::change(Owner::Index, &old.annotations.parameters, &list.items, resets)?;
                editor.edit_index(table.header.id, id, |index| index.annotations.parameters = new)?;
            }
            Relation::Sequence(sequence) => {
                return Err(error!(WRONG_OBJECT_TYPE, "cannot set options for relation \"{}\"", sequence.header.name));
            }
        }
    }
    locality::apply(editor, id, &of_table).await
}

/// Returns the lock that a subcommand needs. Taking the strongest one first avoids upgrades, which can deadlock.
fn lock_mode(command: &AlterTableCmd, isolation: Isolation) -> LockMode {
    use AlterTableType as Kind;
    match (command.subtype(), tree::child(&command.def).ok()) {
        (Kind::AtSetRelOptions | Kind::AtResetRelOptions, Some(NodeEnum::List(list)))
            if locality::needs_exclusive_lock(&list.items) =>
        {
            LockMode::AccessExclusive
        }
        (Kind::AtChangeOwner | Kind::AtSetRelOptions | Kind::AtResetRelOptions, _) => LockMode::ShareUpdateExclusive,
        (Kind::AtSetStatistics | Kind::AtSetOptions | Kind::AtResetOptions, _)
        | (Kind::AtClusterOn | Kind::AtDropCluster, _) => LockMode::ShareUpdateExclusive,
        (Kind::AtValidateConstraint, _) if isolation == Isolation::ReadCommitted => LockMode::ShareUpdateExclusive,
        (Kind::AtValidateConstraint | Kind::AtEnableTrigAll | Kind::AtDisableTrigAll, _)
        | (Kind::AtEnableTrigUser | Kind::AtDisableTrigUser, _) => LockMode::ShareRowExclusive,
        (Kind::AtAddConstraint, Some(NodeEnum::Constraint(added))) if added.pktable.is_some() => {
            LockMode::ShareRowExclusive
        }
        _ => LockMode::AccessExclusive,
    }
}

/// Orders the subcommands as PostgreSQL does: what is dropped goes first, and constraints can use new columns.
fn phase(command: &AlterTableCmd) -> u8 {
    use AlterTableType as Kind;
    match (command.subtype(), tree::child(&command.def).ok()) {
        (Kind::AtDropColumn | Kind::AtDropConstraint | Kind::AtDropNotNull | Kind::AtDropIdentity, _)
        | (Kind::AtDropExpression, _)
        | (Kind::AtColumnDefault, None) => 0,
        (Kind::AtAlterColumnType, _) => 1,
        (Kind::AtAddColumn, _) => 2,
        (Kind::AtSetNotNull, _) => 3,
        (_, Some(NodeEnum::Constraint(constraint))) if constraint.pktable.is_some() => 5,
        (Kind::AtValidateConstraint, _) => 6,
        (Kind::AtSetRelOptions | Kind::AtResetRelOptions, _) => 7,
        (Kind::AtEnableTrigAll | Kind::AtDisableTrigAll, _) => 8,
        (kind, _) if annotations::handles(kind) => 8,
        _ => 4,
    }
}

async fn apply(editor: &mut Editor<'_>, table: &Arc<Table>, command: &AlterTableCmd) -> Result<()> {
    use AlterTableType as Kind;
    let (id, cascades) = (table.header.id, tree::cascades(command.behavior()));
    let position = || column::position(table, &command.name);
    match (command.subtype(), tree::child(&command.def).ok()) {
        (Kind::AtAddColumn, Some(NodeEnum::ColumnDef(definition))) => {
            match column::check_column_name(table, &definition.colname) {
                Ok(()) => add_column(editor, table, definition).await,
                Err(error) => editor.skip_or_fail(command.missing_ok, error),
            }
        }
        (Kind::AtDropColumn, _) => match position() {
            Ok(position) => drop::objects(editor, vec![Object::Column(id, table.columns[position].id)], cascades).await,
            Err(error) => editor.skip_or_fail(command.missing_ok, error),
        },
        (Kind::AtColumnDefault, ast) => set_default(editor, table, position()?, ast),
        (Kind::AtSetNotNull, _) => set_not_null(editor, table, position()?).await,
        (Kind::AtDropNotNull, _) => drop_not_null(editor, table, position()?),
        (Kind::AtAddIdentity, Some(NodeEnum::Constraint(identity))) => {
            let position = position()?;
            check_can_become_identity(table, &table.columns[position])?;
            let default = column::identity(editor, table, position, identity).await?;
            store_default(editor, id, position, Some(default))
        }
        (Kind::AtSetIdentity, Some(NodeEnum::List(options))) => {
            set_identity(editor, table, position()?, &options.items).await
        }
        (Kind::AtDropIdentity, _) => match identity_of(table, position()?) {
            Ok((sequence, _)) => {
                store_default(editor, id, position()?, None)?;
                drop::objects(editor, vec![Object::Descriptor(sequence)], false).await
            }
            Err(error) => editor.skip_or_fail(command.missing_ok, error),
        },
        (Kind::AtDropExpression, _) => drop_expression(editor, table, position()?, command.missing_ok),
        (Kind::AtAlterConstraint, Some(NodeEnum::AtalterConstraint(change))) => {
            constraint::alter(editor, table, find_constraint(table, &change.conname)?, change)
        }
        (Kind::AtAddConstraint, Some(NodeEnum::Constraint(added))) => constraint::add(editor, id, added).await,
        (Kind::AtDropConstraint, _) => match find_constraint(table, &command.name) {
            Ok(constraint) => drop::objects(editor, vec![Object::part_of(table, constraint)], cascades).await,
            Err(error) => editor.skip_or_fail(command.missing_ok, error),
        },
        (Kind::AtValidateConstraint, _) => validate_constraint(editor, table, &command.name).await,
        (kind @ (Kind::AtEnableTrigAll | Kind::AtDisableTrigAll), _) => {
            constraint::set_enabled(editor, table, kind == Kind::AtEnableTrigAll)
        }
        (other, _) => Err(SqlError::unsupported(format!("ALTER TABLE with {}", tree::keywords(&other, "At")))),
    }
}

fn find_constraint(table: &Table, name: &str) -> Result<Oid> {
    names::find_constraint(table, name).ok_or_else(|| {
        error!(UNDEFINED_OBJECT, "constraint \"{name}\" of relation \"{}\" does not exist", table.header.name)
    })
}

async fn validate_constraint(editor: &mut Editor<'_>, table: &Table, name: &str) -> Result<()> {
    let id = find_constraint(table, name)?;
    if table.index(id).is_some() {
        let subject = format!("constraint \"{name}\" of relation \"{}\"", table.header.name);
        return Err(error!(WRONG_OBJECT_TYPE, "{subject} is not a foreign key or check constraint"));
    }
    constraint::validate(editor, table.header.id, id).await
}

/// Names a column in a message.
fn subject(table: &Table, column: &Column) -> String {
    format!("column \"{}\" of relation \"{}\"", column.name, table.header.name)
}

/// Adds a column. The rows are rewritten only if they do not all get the same value.
async fn add_column(editor: &mut Editor<'_>, old: &Table, definition: &ColumnDef) -> Result<()> {
    let id = old.header.id;
    let position = column::declare(editor, id, definition)?;
    column::define(editor, id, position, definition).await?;
    let table = editor.table(id)?;
    let (column, default) =
        (&table.columns[position], bind_table(&table, editor.env())?.defaults.swap_remove(position));
    if matches!(column.default, Some(ColumnDefault::Generated(_) | ColumnDefault::Identity { .. }))
        || column::volatility(&default) == Volatility::Volatile
    {
        rewrite::rewrite(editor, old, Table::clone(&table), &[]).await?;
    } else {
        let value = editor.context.evaluate_on_row(&default, &[]).await?;
        if !value.is_null() {
            let text = to_text(&value, column.ty, &DefaultFormatIn(editor.env()))?;
            editor.edit_table(id, |table| table.columns[position].missing_value = Some(text))?;
            if column::volatility(&default) == Volatility::Stable && rewrite::records_history(editor, &table) {
                editor.edit_table(id, |table| table.history.computed_defaults += 1)?;
            }
        } else if column.not_null {
            rewrite::validate_rows(editor, &table).await?;
        }
        // The new value is an error only if there is a row to get it.
        if let Some(used) = column.domain
            && bind_domain(used, editor.env())?.check(&value, editor.env()).is_err()
        {
            rewrite::validate_domains(editor, &editor.table(id)?, &BTreeSet::from([column.id])).await?;
        }
    }
    constraint::add_all(editor, id, constraint::of_column(definition)?).await
}

fn store_default(editor: &mut Editor<'_>, id: Oid, position: usize, default: Option<ColumnDefault>) -> Result<()> {
    editor.edit_table(id, |table| table.columns[position].default = default).map(|_| ())
}

fn set_default(editor: &mut Editor<'_>, table: &Table, position: usize, ast: Option<&NodeEnum>) -> Result<()> {
    let column = &table.columns[position];
    let kind = match column.default {
        Some(ColumnDefault::Identity { .. }) => "an identity",
        Some(ColumnDefault::Generated(_)) => "a generated",
        _ => {
            let default = ast.map(|ast| column::bind_default(editor, table, position, ast)).transpose()?;
            return store_default(editor, table.header.id, position, default.flatten());
        }
    };
    Err(error!(SYNTAX_ERROR, "{} is {kind} column", subject(table, column)))
}

/// Turns a generated column into an ordinary one, which keeps its values.
fn drop_expression(editor: &mut Editor<'_>, table: &Table, position: usize, if_exists: bool) -> Result<()> {
    let column = &table.columns[position];
    if matches!(column.default, Some(ColumnDefault::Generated(_))) {
        return store_default(editor, table.header.id, position, None);
    }
    let subject = subject(table, column);
    editor
        .skip_or_fail(if_exists, error!(OBJECT_NOT_IN_PREREQUISITE_STATE, "{subject} is not a stored generated column"))
}

async fn set_not_null(editor: &mut Editor<'_>, table: &Table, position: usize) -> Result<()> {
    if table.columns[position].not_null {
        return Ok(());
    }
    let table = editor.edit_table(table.header.id, |table| table.columns[position].not_null = true)?;
    rewrite::validate_rows(editor, &table).await
}

fn drop_not_null(editor: &mut Editor<'_>, table: &Table, position: usize) -> Result<()> {
    let column = &table.columns[position];
    if matches!(column.default, Some(ColumnDefault::Identity { .. })) {
        return Err(error!(SYNTAX_ERROR, "{} is an identity column", subject(table, column)));
    }
    if table.primary_index().key_columns().any(|key| key == column.id) {
        return Err(error!(INVALID_TABLE_DEFINITION, "column \"{}\" is in a primary key", column.name));
    }
    let identities = table.indexes.iter().filter(|index| index.annotations.is_replica_identity);
    if identities.flat_map(Index::key_columns).any(|key| key == column.id) {
        return Err(error!(
            INVALID_TABLE_DEFINITION,
            "column \"{}\" is in index used as replica identity", column.name
        ));
    }
    homing::check_is_not_region_column(table, column.id, "allow NULL in")?;
    editor.edit_table(table.header.id, |table| table.columns[position].not_null = false).map(|_| ())
}

fn check_can_become_identity(table: &Table, column: &Column) -> Result<()> {
    let problem = match column.default {
        _ if !column.not_null => "must be declared NOT NULL before identity can be added",
        Some(ColumnDefault::Identity { .. }) => "is already an identity column",
        Some(_) => "already has a default value",
        None => return Ok(()),
    };
    Err(error!(OBJECT_NOT_IN_PREREQUISITE_STATE, "{} {problem}", subject(table, column)))
}

/// Returns the sequence of an identity column, and whether it is `GENERATED ALWAYS`.
fn identity_of(table: &Table, position: usize) -> Result<(Oid, bool)> {
    match &table.columns[position] {
        Column { default: Some(ColumnDefault::Identity { sequence, always }), .. } => Ok((*sequence, *always)),
        column => Err(error!(OBJECT_NOT_IN_PREREQUISITE_STATE, "{} is not an identity column", subject(table, column))),
    }
}

async fn set_identity(editor: &mut Editor<'_>, table: &Table, position: usize, options: &[Node]) -> Result<()> {
    let (sequence, mut always) = identity_of(table, position)?;
    let mut options = tree::options(options)?;
    if let Some(at) = options.iter().position(|option| option.defname == "generated") {
        // The parser gives the character code of `attidentity`.
        always = tree::option_text(options.remove(at))? == b'a'.to_string();
    }
    sequence::change(editor, sequence, None, &options).await?;
    store_default(editor, table.header.id, position, Some(ColumnDefault::Identity { sequence, always }))
}

/// Changes the types of columns. The rows are rewritten unless the stored values and index entries stay valid.
async fn change_types(editor: &mut Editor<'_>, old: &Table, commands: &[&AlterTableCmd]) -> Result<()> {
    let (mut typed, mut conversions, mut changed, mut rewrites) = (old.clone(), Vec::new(), BTreeSet::new(), false);
    let (mut gains_domain, mut retyped) = (false, BTreeSet::new());
    for command in commands {
        let NodeEnum::ColumnDef(definition) = tree::child(&command.def)? else { return Err(tree::malformed()) };
        let position = column::position(old, &command.name)?;
        let declared = resolve_type(required(&definition.type_name)?, editor.env())?;
        let (column, ty) = (&old.columns[position], declared.ty);
        if !changed.insert(column.id) {
            return Err(error!(FEATURE_NOT_SUPPORTED, "cannot alter type of column \"{}\" twice", column.name));
        }
        column::check_type(&column.name, ty)?;
        if old.region_column() == Some(column.id) {
            homing::check_type(&column.name, ty)?;
        }
        let is_generated = matches!(column.default, Some(ColumnDefault::Generated(_)));
        if is_generated && definition.raw_default.is_some() {
            let message = "cannot specify USING when altering type of generated column";
            return Err(error!(INVALID_COLUMN_DEFINITION, "{message} \"{}\"", column.name));
        }
        let conversion = bind_conversion(editor, old, column, declared, definition)?;
        check_type_is_free(editor, old, column)?;
        if let Some(ColumnDefault::Identity { sequence, .. }) = column.default {
            column::check_identity_type(declared)?;
            sequence::change(editor, sequence, Some(ty), &[]).await?;
        }
        // The value for older rows is stored as text, which another type may read differently.
        let changes_missing_value = column.missing_value.is_some() && column.ty.base != ty.base;
        rewrites |= changes_missing_value || !preserves(&conversion, Var(position));
        // The expression of a generated column may have another result without the old type's rounding.
        rewrites |= is_generated && ty != column.ty;
        // Only a rewrite tells a replication stream whether the text of a value has changed.
        let bases = [column.ty.base, ty.base];
        retyped.extend((bases[0] != bases[1]).then_some(column.id));
        rewrites |= bases[0] != bases[1]
            && bases.iter().any(|base| base.is_reg() || matches!(base, BaseType::Float4 | BaseType::Cidr))
            && editor.snapshot().publications(editor.env().database).any(|publication| publication.contains(old));
        (typed.columns[position].ty, typed.columns[position].domain) = (ty, declared.domain);
        gains_domain |= declared.domain.is_some() && declared.domain != column.domain;
        let collation = column::collation(editor, definition, ty)?;
        typed.columns[position].annotations =
            ColumnAnnotations { collation, storage: None, compression: None, ..column.annotations.clone() };
        conversions.push((column.id, conversion));
    }
    // The other table of a foreign key may have pending checks, or be about to validate the key or to change its type.
    let others: BTreeSet<Oid> = (keys_on(editor, old, &changed).into_iter())
        .flat_map(|(child, key)| [child, key.referenced_table])
        .filter(|id| *id != old.header.id)
        .collect();
    for id in others {
        editor.lock(id, LockMode::AccessExclusive).await?;
        editor.context.catalog.touch(id);
    }
    let new = rebind_expressions(editor, &typed, &changed)?;
    rewrites |=
        old.indexes.iter().flat_map(Index::expressions).flat_map(StoredExpr::columns).any(|id| changed.contains(&id));
    if rewrites {
        rewrite::rewrite(editor, old, new, &conversions).await?;
    } else {
        let new = editor.put_table(new);
        // A domain can have a collation too.
        let collations = |table: &Table| {
            Vec::from_iter(table.columns.iter().map(|it| (it.annotations.collation.clone(), it.domain)))
        };
        // The same text calls other operators for another type. A new length or precision does not matter.
        let is_retyped = |id: ColumnId| retyped.contains(&id);
        let is_affected = |check: &Check| {
            check.expr.columns().any(is_retyped)
                || (check.expr.0.contains(&Fragment::Row) && changed.iter().copied().any(is_retyped))
        };
        if new.checks != old.checks
            || new.checks.iter().any(is_affected)
            || (!new.checks.is_empty() && collations(&new) != collations(old))
        {
            rewrite::validate_rows(editor, &new).await?;
        }
        if gains_domain {
            rewrite::validate_domains(editor, &new, &changed).await?;
        }
    }

    let are_integers = |table: &Table, columns: &[ColumnId]| {
        columns.iter().all(|id| table.column(*id).is_ok_and(|column| column.ty.is_integer()))
    };
    let were_integers = are_integers(old, &Vec::from_iter(retyped.iter().copied()));
    for (child, key) in keys_on(editor, &*editor.table(old.header.id)?, &changed) {
        let (child, parent) = (editor.table(child)?, editor.table(key.referenced_table)?);
        constraint::check_no_pending(editor, old, &key)?;
        constraint::check_key_types(&child, &parent, &key, editor.env())?;
        // Keys of different types are converted for the comparison. Only among integers does that change no value.
        let compares_as_before = retyped.is_empty()
            || (were_integers && are_integers(&child, &key.columns) && are_integers(&parent, &key.referenced_columns));
        if key.validated && (rewrites || !compares_as_before) {
            rewrite::validate_foreign_key(editor, &child, &key).await?;
        }
    }
    Ok(())
}

/// Returns the foreign keys from and to one of the `columns` of `table`, each with the table that has it.
fn keys_on(editor: &Editor<'_>, table: &Table, columns: &BTreeSet<ColumnId>) -> Vec<(Oid, ForeignKey)> {
    let has_any = |used: &[ColumnId]| used.iter().any(|id| columns.contains(id));
    let outgoing = table.foreign_keys.iter().filter(|key| has_any(&key.columns));
    let incoming =
        editor.snapshot().foreign_keys_to(table.header.id).filter(|(_, key)| has_any(&key.referenced_columns));
    let incoming = incoming.map(|(child, key)| (child.header.id, key.clone()));
    outgoing.map(|key| (table.header.id, key.clone())).chain(incoming).collect()
}

/// Binds the `USING` clause, or else the cast of the column.
fn bind_conversion(
    editor: &Editor<'_>,
    table: &Table,
    column: &Column,
    declared: DeclaredType,
    definition: &ColumnDef,
) -> Result<Expr> {
    let (name, ty, plain) = (&column.name, declared.name(editor.env()), declared.without_modifier().name(editor.env()));
    let (ast, subject, hint) = match tree::child(&definition.raw_default) {
        Ok(using) => (using.clone(), "result of USING clause for column", "add an explicit cast".to_owned()),
        Err(_) => (parse_expr(&quote_identifier(name))?, "column", format!("specify \"USING {name}::{ty}\"")),
    };
    column::bind_assignment(editor.env(), table, &ast, declared.ty, "transform expressions", |_| {
        error!(DATATYPE_MISMATCH, "{subject} \"{name}\" cannot be cast automatically to type {plain}")
            .with_hint(format!("You might need to {hint}."))
    })
}

/// Returns whether `expr` always has the same `Datum` as `column`.
fn preserves(expr: &Expr, column: Var) -> bool {
    match &expr.kind {
        ExprKind::Var(var) => *var == column,
        ExprKind::Cast { input, .. } => is_noop_cast(input.ty, expr.ty) && preserves(input, column),
        _ => false,
    }
}

fn check_type_is_free(editor: &Editor<'_>, table: &Table, column: &Column) -> Result<()> {
    if column::generated_inputs(table).any(|(_, input)| input == column.id) {
        return Err(error!(FEATURE_NOT_SUPPORTED, "cannot alter type of a column used by a generated column"));
    }
    for descriptor in editor.snapshot().dependents(table.header.id) {
        if let Descriptor::View(view) = descriptor
            && view.sources.iter().any(|source| source.relation == table.header.id && source.used.contains(&column.id))
        {
            return Err(error!(FEATURE_NOT_SUPPORTED, "cannot alter type of a column used by a view or rule")
                .with_detail(format!("View {} depends on column \"{}\".", view.header.name, column.name)));
        }
    }
    Ok(())
}

/// Returns `typed` with its expressions bound again, after the columns in `changed` have got new types.
fn rebind_expressions(editor: &Editor<'_>, typed: &Table, changed: &BTreeSet<ColumnId>) -> Result<Table> {
    let mut new = typed.clone();
    let parse = |expr: &StoredExpr| parse_stored(expr, typed, editor.env());
    let depends = |expr: &StoredExpr| expr.columns().any(|used| changed.contains(&used));
    for Column { name, ty, domain, default, .. } in new.columns.iter_mut().filter(|column| changed.contains(&column.id))
    {
        let Some(ColumnDefault::Expression(expr) | ColumnDefault::Generated(expr)) = default else { continue };
        let ParsedExpr { ast, env, .. } = &parse(expr)?;
        let bound = column::bind_assignment(env, typed, ast, *ty, "DEFAULT expressions", |_| {
            let ty = DeclaredType { ty: ty.without_modifier(), domain: *domain }.name(editor.env());
            error!(DATATYPE_MISMATCH, "default for column \"{name}\" cannot be cast automatically to type {ty}")
        })?;
        *expr = to_stored(ast, typed, *ty, env)?;
        if matches!(default, Some(ColumnDefault::Generated(_))) {
            column::check_generation(&bound)?;
        }
    }
    for check in new.checks.iter_mut().filter(|check| depends(&check.expr)) {
        let ParsedExpr { ast, env, .. } = &parse(&check.expr)?;
        bind_standalone(ast, Some(typed), Some(Type::BOOL), "check constraints", env)?;
        check.expr = to_stored(ast, typed, Type::BOOL, env)?;
    }
    for index in &mut new.indexes {
        for key in &mut index.keys {
            if let KeyPart::Expression(expr, _) = &key.part
                && depends(expr)
            {
                let ParsedExpr { ast, env, .. } = &parse(expr)?;
                let ty = index::bind_immutable(ast, typed, false, env)?.ty;
                key.part = KeyPart::Expression(to_stored(ast, typed, ty, env)?, ty);
            }
        }
        if let Some(predicate) = index.predicate.as_mut().filter(|predicate| depends(predicate)) {
            let ParsedExpr { ast, env, .. } = &parse(predicate)?;
            index::bind_immutable(ast, typed, true, env)?;
            *predicate = to_stored(ast, typed, Type::BOOL, env)?;
        }
        index::check_keys(typed, index)?;
    }
    Ok(new)
}
