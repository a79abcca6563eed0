//! The definition of indexes, and `CREATE INDEX`.

use flotilla_kv::TxnOptions;
use flotilla_sql_exec::catalog::LockMode;
use flotilla_sql_exec::exec::write::is_empty;
use flotilla_sql_exec::transaction::Transaction;
use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::Volatility;
use flotilla_sql_planner::bind::{bind_standalone, column_name, to_stored};
use flotilla_sql_planner::introspection::operator_class;
use flotilla_sql_planner::plan::{Expr, ExprKind};
use flotilla_sql_types::codec::check_key_type;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{
    Column, ColumnAnnotations, ColumnId, Index, IndexAnnotations, IndexKey, IndexState, KeyPart, Oid, Privilege,
    StorageId, StoredExpr, Table,
};
use flotilla_sql_types::value::{Category, Type};
use pg_query::NodeEnum;
use pg_query::protobuf::{IndexElem, IndexStmt, SortByDir, SortByNulls};

use super::parameters::{self, Owner};
use super::{annotations, column, rewrite};
use crate::ddl::editor::Editor;
use crate::ddl::tree::{self, nodes, required};
use crate::ddl::{TxnPosition, names};

/// Maximum number of columns of an index, as in PostgreSQL.
const INDEX_COLUMNS_MAX: usize = 32;

/// Returns an index without a name that is not unique.
pub(super) fn new_index(id: Oid, storage: StorageId, keys: Vec<IndexKey>) -> Index {
    Index {
        id,
        storage,
        name: String::new(),
        keys,
        include: Vec::new(),
        unique: false,
        nulls_not_distinct: false,
        predicate: None,
        constraint: None,
        state: IndexState::Public,
        comment: None,
        annotations: IndexAnnotations::default(),
    }
}

pub(super) fn ascending(column: ColumnId) -> IndexKey {
    let (part, annotations) = (KeyPart::Column(column), ColumnAnnotations::default());
    IndexKey { part, descending: false, nulls_first: false, operator_class: None, annotations }
}

/// Returns the primary index of a table without a primary key.
pub(super) fn row_id_index(id: Oid, storage: StorageId) -> Index {
    Index { unique: true, ..new_index(id, storage, vec![ascending(ColumnId::ROW_ID)]) }
}

pub(in crate::ddl) fn uses_column(index: &Index, column: ColumnId) -> bool {
    let computed = index.expressions().flat_map(StoredExpr::columns);
    index.key_columns().chain(index.include.iter().copied()).chain(computed).any(|used| used == column)
}

/// Checks the number and the types of the columns of an index.
pub(super) fn check_keys(table: &Table, index: &Index) -> Result<()> {
    if index.keys.len() + index.include.len() > INDEX_COLUMNS_MAX {
        return Err(error!(TOO_MANY_COLUMNS, "cannot use more than {INDEX_COLUMNS_MAX} columns in an index"));
    }
    for key in &index.keys {
        let ty = match key.part {
            KeyPart::Column(column) => table.column(column)?.ty,
            KeyPart::Expression(_, ty) => ty,
        };
        check_key_type(ty)?;
        let accepts = |class: &str| match ty.category() {
            Category::String => class.ends_with("_pattern_ops") || ["text_ops", "varchar_ops"].contains(&class),
            category => category == Category::Network && class == "cidr_ops",
        };
        if let Some(class) = key.operator_class.as_deref().filter(|class| !accepts(class)) {
            return Err(error!(DATATYPE_MISMATCH, "operator class \"{class}\" does not accept data type {ty}"));
        }
    }
    Ok(())
}

pub(in crate::ddl) async fn create_index(editor: &mut Editor<'_>, statement: &IndexStmt) -> Result<()> {
    if statement.concurrent {
        editor.require_own_transaction("CREATE INDEX CONCURRENTLY")?;
    }
    tree::reject(&[
        (statement.access_method != "btree", &format!("index access method \"{}\"", statement.access_method)),
        (!["", "pg_default"].contains(&&*statement.table_space), "a tablespace"),
    ])?;
    let table = editor.named_table(required(&statement.relation)?)?;
    editor.check_owner(table.header.id)?;
    editor.check_privilege(table.header.parent, Privilege::Create)?;
    let may_be_online = editor.position == TxnPosition::Only && !table.header.id.is_temporary();
    let is_online = may_be_online && (statement.concurrent || needs_job(editor, &table).await?);
    let mode = if is_online { LockMode::ShareUpdateExclusive } else { LockMode::Share };
    editor.lock(table.header.id, mode).await?;
    if let Err(error) = names::check_relation_unused(editor.snapshot(), table.header.parent, &statement.idxname) {
        return editor.skip_or_fail(statement.if_not_exists, error);
    }
    let (id, storage) =
        (editor.allocate_oid_in(table.header.id).await?, editor.allocate_storage(table.header.id).await?);
    let index = define(statement, &table, new_index(id, storage, Vec::new()), editor.env())?;
    if is_online {
        // The commit creates the job that builds the index. Open writers go on in their epoch.
        let edited = editor.edit_table(table.header.id, |table| {
            table.indexes.push(Index { state: IndexState::DeleteOnly, ..index });
            table.header.epochs.writers += 1;
        });
        return edited.map(drop);
    }
    rewrite::add_index(editor, table.header.id, index).await
}

/// Returns whether an online build would spare the writers a wait. If another transaction has locked them out in the
/// mode `SHARE`, it would not, and its job would have to wait for that transaction.
async fn needs_job(editor: &Editor<'_>, table: &Table) -> Result<bool> {
    Ok(may_have_rows(editor, table).await? && !editor.context.catalog.is_share_locked(table.header.id).await?)
}

/// Returns false if `table` is known to have no committed rows. Reads in a transaction of its own, so that writes to
/// the first row do not restart the statement.
async fn may_have_rows(editor: &Editor<'_>, table: &Table) -> Result<bool> {
    let txn = Transaction::begin(editor.txn().router(), TxnOptions::default())?;
    txn.set_limits(editor.txn().limits());
    txn.begin_statement().await?;
    Ok(!is_empty(&txn, table).await?)
}

/// Completes `index` from the statement.
fn define(statement: &IndexStmt, table: &Table, mut index: Index, env: &Environment) -> Result<Index> {
    let mut labels = Vec::new();
    index.annotations.parameters = parameters::define(Owner::Index, &statement.options)?;
    for element in nodes!(statement.index_params, IndexElem)? {
        let element = &without_inner_collation(element)?;
        let (part, label) = key_part(element, table, env)?;
        index.keys.push(key(element, part, table, env)?);
        labels.push(label);
    }
    for element in nodes!(statement.index_including_params, IndexElem)? {
        let is_ordered = element.ordering() != SortByDir::SortbyDefault
            || element.nulls_ordering() != SortByNulls::SortbyNullsDefault;
        tree::reject(&[
            (element.expr.is_some(), "an expression in INCLUDE"),
            (is_ordered || !element.opclass.is_empty() || !element.collation.is_empty(), "an option in INCLUDE"),
        ])?;
        index.include.push(named_column(table, &element.name)?.id);
        labels.push(element.name.clone());
    }
    if statement.where_clause.is_some() {
        let predicate = tree::child(&statement.where_clause)?;
        bind_immutable(predicate, table, true, env)?;
        index.predicate = Some(to_stored(predicate, table, Type::BOOL, env)?);
    }
    check_keys(table, &index)?;
    let name = match statement.idxname.as_str() {
        "" => {
            let labels = numbered(&labels);
            names::for_relation(&env.snapshot, table, &labels.iter().map(String::as_str).collect::<Vec<_>>(), "idx")
        }
        name => name.to_owned(),
    };
    Ok(Index { name, unique: statement.unique, nulls_not_distinct: statement.nulls_not_distinct, ..index })
}

/// Appends a number to each label that occurred before.
pub(super) fn numbered(labels: &[String]) -> Vec<String> {
    let number = |(at, label): (usize, &String)| match labels[..at].iter().filter(|other| *other == label).count() {
        0 => label.clone(),
        earlier => format!("{label}{earlier}"),
    };
    labels.iter().enumerate().map(number).collect()
}

fn named_column<'a>(table: &'a Table, name: &str) -> Result<&'a Column> {
    let position = table.position_by_name(name);
    position.map(|at| &table.columns[at]).ok_or_else(|| error!(UNDEFINED_COLUMN, "column \"{name}\" does not exist"))
}

/// Turns `(x COLLATE name)` into `(x) COLLATE name`, as PostgreSQL does.
fn without_inner_collation(element: &IndexElem) -> Result<IndexElem> {
    let mut element = element.clone();
    while let Ok(NodeEnum::CollateClause(clause)) = tree::child(&element.expr).cloned() {
        if element.collation.is_empty() {
            element.collation = clause.collname;
        }
        element.expr = Some(clause.arg.ok_or_else(tree::malformed)?);
    }
    Ok(element)
}

/// Returns the value of a key, and the word that stands for it in a generated name.
fn key_part(element: &IndexElem, table: &Table, env: &Environment) -> Result<(KeyPart, String)> {
    if element.expr.is_none() {
        return Ok((KeyPart::Column(named_column(table, &element.name)?.id), element.name.clone()));
    }
    let ast = tree::child(&element.expr)?;
    let expr = bind_immutable(ast, table, false, env)?;
    let part = match expr.kind {
        ExprKind::Var(var) => KeyPart::Column(table.columns[var.0].id),
        _ => KeyPart::Expression(to_stored(ast, table, expr.ty, env)?, expr.ty),
    };
    Ok((part, label(ast).to_owned()))
}

/// Returns the word that stands for an expression in the generated name of an index.
pub(super) fn label(ast: &NodeEnum) -> &str {
    Some(column_name(ast)).filter(|name| *name != "?column?").unwrap_or("expr")
}

/// Binds a key expression or the predicate of an index.
pub(super) fn bind_immutable(ast: &NodeEnum, table: &Table, is_predicate: bool, env: &Environment) -> Result<Expr> {
    let (target, clause, noun) = match is_predicate {
        true => (Some(Type::BOOL), "index predicates", "predicate"),
        false => (None, "index expressions", "expression"),
    };
    let expr = bind_standalone(ast, Some(table), target, clause, env)?;
    if column::volatility(&expr) != Volatility::Immutable {
        return Err(error!(INVALID_OBJECT_DEFINITION, "functions in index {noun} must be marked IMMUTABLE"));
    }
    Ok(expr)
}

fn key(element: &IndexElem, part: KeyPart, table: &Table, env: &Environment) -> Result<IndexKey> {
    tree::reject(&[(!element.opclassopts.is_empty(), "an operator class parameter")])?;
    let descending = element.ordering() == SortByDir::SortbyDesc;
    let nulls_first = match element.nulls_ordering() {
        SortByNulls::SortbyNullsFirst => true,
        SortByNulls::SortbyNullsLast => false,
        _ => descending,
    };
    let (ty, inherited) = match &part {
        KeyPart::Column(id) => table.column(*id).map(|column| (column.ty, column.annotations.collation.as_deref()))?,
        KeyPart::Expression(expr, ty) => {
            let columns = expr.columns().filter_map(|id| table.column(id).ok());
            (*ty, columns.filter_map(|column| column.annotations.collation.as_deref()).next())
        }
    };
    let operator_class = match tree::strings(&element.opclass).pop().map(|name| (name, operator_class(ty, Some(name))))
    {
        Some((name, 0)) => return Err(SqlError::unsupported(format!("operator class \"{name}\""))),
        Some((name, class)) if class != operator_class(ty, None) => Some(name.to_owned()),
        _ => None,
    };
    let collation = annotations::collation(&element.collation, ty, env)?;
    let collation = collation.filter(|name| name != inherited.unwrap_or("default"));
    let annotations = ColumnAnnotations { collation, ..ColumnAnnotations::default() };
    Ok(IndexKey { part, descending, nulls_first, operator_class, annotations })
}
