//! The definition of columns: their types, defaults, identities and generation expressions.

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::Volatility;
use flotilla_sql_planner::bind::{bind_standalone, to_stored};
use flotilla_sql_planner::introspection::resolve_type;
use flotilla_sql_planner::plan::{self, Expr, ExprKind};
use flotilla_sql_types::error::{Result, SqlError, SqlState, error};
use flotilla_sql_types::schema::{
    Column, ColumnAnnotations, ColumnDefault, ColumnId, DeclaredType, Fragment, Oid, StoredExpr, Table,
};
use flotilla_sql_types::value::{BaseType, Datum, Type};
use pg_query::NodeEnum;
use pg_query::protobuf::{ColumnDef, ConstrType, Constraint, TypeName};

use super::annotations;
use crate::ddl::editor::Editor;
use crate::ddl::sequence;
use crate::ddl::tree::{self, nodes, required};

/// Maximum number of columns that a table has ever had, as in PostgreSQL.
const COLUMNS_MAX: u16 = 1600;
const SYSTEM_COLUMNS: [&str; 6] = ["tableoid", "ctid", "xmin", "xmax", "cmin", "cmax"];

pub(super) fn row_id_column() -> Column {
    Column { not_null: true, ..Column::new(ColumnId::ROW_ID, "rowid", Type::INT8.into()) }
}

/// Returns the position of the column that a statement names.
pub(in crate::ddl) fn position(table: &Table, name: &str) -> Result<usize> {
    let missing = || error!(UNDEFINED_COLUMN, "column \"{name}\" of relation \"{}\" does not exist", table.header.name);
    table.position_by_name(name).ok_or_else(missing)
}

/// Checks that a column of `table` may be given this name.
pub(in crate::ddl) fn check_column_name(table: &Table, name: &str) -> Result<()> {
    if SYSTEM_COLUMNS.contains(&name) {
        return Err(error!(DUPLICATE_COLUMN, "column name \"{name}\" conflicts with a system column name"));
    }
    if table.position_by_name(name).is_some() {
        return Err(error!(DUPLICATE_COLUMN, "column \"{name}\" of relation \"{}\" already exists", table.header.name));
    }
    Ok(())
}

pub(super) fn check_type(name: &str, ty: Type) -> Result<()> {
    if matches!(ty.base, BaseType::Record | BaseType::Void | BaseType::Unknown | BaseType::AnyArray) {
        return Err(error!(INVALID_TABLE_DEFINITION, "column \"{name}\" has pseudo-type {ty}"));
    }
    if ty.is_absent() {
        return Err(ty.unsupported());
    }
    if matches!(Type::new(ty.base), Type::REGCONFIG | Type::REGDICTIONARY) {
        return Err(SqlError::unsupported(format_args!("a column of the type {ty}")));
    }
    Ok(())
}

/// Adds a nullable column without a default, and returns its position.
pub(super) fn append(editor: &mut Editor<'_>, id: Oid, name: &str, ty: DeclaredType) -> Result<usize> {
    let table = editor.table(id)?;
    if editor.new_table == Some(id) && table.position_by_name(name).is_some() {
        return Err(error!(DUPLICATE_COLUMN, "column \"{name}\" specified more than once"));
    }
    check_column_name(&table, name)?;
    check_type(name, ty.ty)?;
    if table.next_column_id.0 > COLUMNS_MAX {
        return Err(error!(TOO_MANY_COLUMNS, "tables can have at most {COLUMNS_MAX} columns"));
    }
    editor.edit_table(id, |table| {
        table.columns.push(Column::new(table.next_column_id, name, ty));
        table.next_column_id.0 += 1;
    })?;
    Ok(table.columns.len())
}

/// Adds the column of `definition` with its name and type, and returns its position.
pub(super) fn declare(editor: &mut Editor<'_>, table: Oid, definition: &ColumnDef) -> Result<usize> {
    tree::reject(&[
        (!definition.storage_name.is_empty(), "STORAGE in the definition of a column"),
        (!definition.fdwoptions.is_empty(), "a foreign column option"),
    ])?;
    let name = required(&definition.type_name)?;
    let ty = serial_type(name)?.map_or_else(|| resolve_type(name, editor.env()), |ty| Ok(ty.into()))?;
    let position = append(editor, table, &definition.colname, ty)?;
    let ty = editor.table(table)?.columns[position].ty;
    let (collation, compression) =
        (collation(editor, definition, ty)?, annotations::compression(&definition.compression, ty)?);
    let annotations = ColumnAnnotations { collation, compression, ..ColumnAnnotations::default() };
    if annotations != ColumnAnnotations::default() {
        editor.edit_table(table, |table| table.columns[position].annotations = annotations)?;
    }
    Ok(position)
}

/// Returns the name in the `COLLATE` clause of a column that gets the type `ty`.
pub(super) fn collation(editor: &Editor<'_>, definition: &ColumnDef, ty: Type) -> Result<Option<String>> {
    let name = definition.coll_clause.as_ref().map_or(&[][..], |clause| &clause.collname);
    annotations::collation(name, ty, editor.env())
}

/// Returns the integer type for which `serial` or one of its variants stands.
fn serial_type(name: &TypeName) -> Result<Option<Type>> {
    let ty = match tree::strings(&name.names)[..] {
        ["smallserial" | "serial2"] => Type::INT2,
        ["serial" | "serial4"] => Type::INT4,
        ["bigserial" | "serial8"] => Type::INT8,
        _ => return Ok(None),
    };
    tree::reject(&[(!name.array_bounds.is_empty(), "an array of serial"), (!name.typmods.is_empty(), "serial(n)")])?;
    Ok(Some(ty))
}

/// Gives a declared column the default and the nullability of its definition. Does not look at existing rows.
pub(super) async fn define(editor: &mut Editor<'_>, id: Oid, position: usize, definition: &ColumnDef) -> Result<()> {
    let table = editor.table(id)?;
    let conflict = |what: &str| {
        error!(SYNTAX_ERROR, "{what} for column \"{}\" of table \"{}\"", definition.colname, table.header.name)
    };
    let (mut default, mut has_default, mut not_null, mut nullable) = (None, false, false, false);
    if serial_type(required(&definition.type_name)?)?.is_some() {
        let sequence = sequence::create_for_column(editor, &table, position, &[]).await?;
        let call = [Fragment::Sql("nextval(".to_owned()), Fragment::Relation(sequence), Fragment::Sql(")".to_owned())];
        (default, has_default, not_null) = (Some(ColumnDefault::Expression(StoredExpr(call.into()))), true, true);
    }
    for constraint in nodes!(definition.constraints, Constraint)? {
        let kind = constraint.contype();
        if matches!(kind, ConstrType::ConstrDefault | ConstrType::ConstrIdentity | ConstrType::ConstrGenerated)
            && std::mem::replace(&mut has_default, true)
        {
            return Err(conflict("multiple default values specified").at(constraint.location));
        }
        match kind {
            ConstrType::ConstrNull => nullable = true,
            ConstrType::ConstrNotnull => not_null = true,
            ConstrType::ConstrDefault => {
                default = bind_default(editor, &table, position, tree::child(&constraint.raw_expr)?)?;
            }
            ConstrType::ConstrIdentity => {
                (default, not_null) = (Some(identity(editor, &table, position, constraint).await?), true);
            }
            ConstrType::ConstrGenerated => default = Some(generated(editor, &table, position, constraint)?),
            _ => {}
        }
    }
    if nullable && not_null {
        return Err(conflict("conflicting NULL/NOT NULL declarations"));
    }
    let table = editor.edit_table(id, |table| {
        let column = &mut table.columns[position];
        (column.default, column.not_null) = (default, not_null);
    })?;
    check_generated_inputs(&table)
}

/// Returns the stored form of a `DEFAULT` clause, or `None` for `DEFAULT NULL`.
pub(super) fn bind_default(
    editor: &Editor<'_>,
    table: &Table,
    position: usize,
    ast: &NodeEnum,
) -> Result<Option<ColumnDefault>> {
    let column = &table.columns[position];
    let mismatch = |found: Type| {
        let (name, ty) = (&column.name, column.declared().without_modifier().name(editor.env()));
        let found = found.name(editor.env());
        error!(DATATYPE_MISMATCH, "column \"{name}\" is of type {ty} but default expression is of type {found}")
            .with_hint("You will need to rewrite or cast the expression.")
    };
    let expr = bind_assignment(editor.env(), table, ast, column.ty, "DEFAULT expressions", mismatch)?;
    let stored = to_stored(ast, table, column.declared(), editor.env())?;
    if stored.columns().next().is_some() {
        return Err(error!(FEATURE_NOT_SUPPORTED, "cannot use column reference in DEFAULT expression"));
    }
    // `DEFAULT NULL` overrides the default of a domain. PostgreSQL also keeps it if a length has to be applied to it.
    let has_length = column.ty.modifier >= 0 && column.ty.base != BaseType::Interval;
    let is_needed = column.domain.is_some() || has_length || !matches!(expr.kind, ExprKind::Constant(Datum::Null));
    Ok(is_needed.then_some(ColumnDefault::Expression(stored)))
}

/// Binds an expression whose value is assigned to a column of type `ty`. If there is no such cast, fails with the
/// result of `mismatch` for the type of the expression.
pub(in crate::ddl) fn bind_assignment(
    env: &Environment,
    table: &Table,
    ast: &NodeEnum,
    ty: Type,
    clause: &'static str,
    mismatch: impl FnOnce(Type) -> SqlError,
) -> Result<Expr> {
    let bind = |target| bind_standalone(ast, Some(table), target, clause, env);
    match bind(Some(ty)) {
        Err(error) if matches!(error.state, SqlState::DATATYPE_MISMATCH | SqlState::CANNOT_COERCE) => {
            Err(mismatch(bind(None)?.ty.without_modifier()))
        }
        result => result,
    }
}

/// Creates the sequence of an identity column, and returns the column's default.
pub(super) async fn identity(
    editor: &mut Editor<'_>,
    table: &Table,
    position: usize,
    constraint: &Constraint,
) -> Result<ColumnDefault> {
    check_identity_type(table.columns[position].declared())?;
    let sequence = sequence::create_for_column(editor, table, position, &constraint.options).await?;
    Ok(ColumnDefault::Identity { sequence, always: constraint.generated_when == "a" })
}

pub(super) fn check_identity_type(declared: DeclaredType) -> Result<()> {
    if declared.ty.is_integer() && declared.domain.is_none() {
        return Ok(());
    }
    Err(error!(INVALID_PARAMETER_VALUE, "identity column type must be smallint, integer, or bigint"))
}

pub(super) fn volatility(expr: &Expr) -> Volatility {
    plan::Node::Expr(expr).volatility()
}

fn generated(editor: &Editor<'_>, table: &Table, position: usize, constraint: &Constraint) -> Result<ColumnDefault> {
    tree::reject(&[(constraint.generated_kind != "s", "a virtual generated column")])?;
    let (ast, ty) = (tree::child(&constraint.raw_expr)?, table.columns[position].ty);
    let expr = bind_standalone(ast, Some(table), Some(ty), "column generation expressions", editor.env())?;
    check_generation(&expr)?;
    to_stored(ast, table, ty, editor.env()).map(ColumnDefault::Generated)
}

/// Checks the expression of a generated column, including its cast to the column's type.
pub(super) fn check_generation(expr: &Expr) -> Result<()> {
    if volatility(expr) != Volatility::Immutable {
        return Err(error!(INVALID_OBJECT_DEFINITION, "generation expression is not immutable"));
    }
    Ok(())
}

/// Returns each generated column with each column that it is computed from.
pub(super) fn generated_inputs(table: &Table) -> impl Iterator<Item = (&Column, ColumnId)> {
    let generated = table.columns.iter().filter_map(|column| match &column.default {
        Some(ColumnDefault::Generated(expr)) => Some((column, expr)),
        _ => None,
    });
    generated.flat_map(|(column, expr)| expr.columns().map(move |input| (column, input)))
}

fn check_generated_inputs(table: &Table) -> Result<()> {
    for (_, input) in generated_inputs(table) {
        if let Column { name, default: Some(ColumnDefault::Generated(_)), .. } = table.column(input)? {
            let message = format!("cannot use generated column \"{name}\" in column generation expression");
            return Err(error!(INVALID_OBJECT_DEFINITION, "{message}"));
        }
    }
    Ok(())
}
