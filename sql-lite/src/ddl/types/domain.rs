//! `CREATE DOMAIN` and `ALTER DOMAIN`.
//!
//! A new constraint is validated like one of a table: the statement locks and scans each table that has a column of the
//! domain, and no transaction can then commit a write to it with the old constraints. The statement first locks the
//! domain against the schema changes that add such a column. If one commits all the same, `catalog::dependencies` finds
//! the conflict.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_sql_exec::catalog::{LockMode, computed_types};
use flotilla_sql_functions::context::Environment;
use flotilla_sql_planner::bind::{bind_standalone, parse_stored, to_stored};
use flotilla_sql_planner::introspection::{check_collation, resolve_type};
use flotilla_sql_planner::plan::{Expr, ExprKind};
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{
    Check, Column, Descriptor, Domain, Fragment, Header, Oid, Privilege, StoredExpr, Table, TypeDefinition, UserType,
};
use flotilla_sql_types::value::{Category, Datum, Type};
use pg_query::NodeEnum;
use pg_query::protobuf::{AlterDomainStmt, ConstrType, Constraint, CreateDomainStmt, ObjectType};

use super::{name_parts, new_header, put_type, resolve_owned};
use crate::ddl::editor::Editor;
use crate::ddl::tree::{self, nodes, required};
use crate::ddl::{names, table};

/// Maximum number of domains that are based on each other.
const NESTING_MAX: usize = 100;

// The parser's values of `AlterDomainStmt::subtype`.
const CHANGE_DEFAULT: &str = "T";
const DROP_NOT_NULL: &str = "N";
const SET_NOT_NULL: &str = "O";
const ADD_CONSTRAINT: &str = "C";
const DROP_CONSTRAINT: &str = "X";
const VALIDATE_CONSTRAINT: &str = "V";

/// Runs `CREATE DOMAIN`.
pub(in crate::ddl) async fn create(editor: &mut Editor<'_>, statement: &CreateDomainStmt) -> Result<()> {
    let (header, _) = new_header(editor, &statement.domainname, 0).await?;
    let base = resolve_type(required(&statement.type_name)?, editor.env())?;
    if matches!(Type::new(base.ty.base).category(), Category::Pseudo | Category::Unknown) {
        return Err(error!(DATATYPE_MISMATCH, "\"{}\" is not a valid base type for a domain", base.ty));
    }
    base.user_type().into_iter().try_for_each(|id| editor.check_privilege(id, Privilege::Usage))?;
    let domain_of = |id: Oid| editor.snapshot().user_type(id)?.domain();
    let parent = base.domain.and_then(|used| domain_of(used.id));
    if std::iter::successors(parent, |domain| domain_of(domain.base.domain?.id)).count() >= NESTING_MAX {
        return Err(error!(PROGRAM_LIMIT_EXCEEDED, "domains can be nested at most {NESTING_MAX} levels deep"));
    }
    // As in PostgreSQL, the default is copied, and does not follow later changes of the base domain.
    let default = parent.filter(|_| base.domain.is_some_and(|used| !used.is_array)).and_then(|it| it.default.clone());
    let collation = parent.and_then(|parent| parent.collation.clone());
    let mut domain = Domain { base, collation, default, not_null: false, checks: Vec::new() };
    if let Some(clause) = &statement.coll_clause {
        check_collation(&clause.collname, editor.env())?;
        if Type::new(base.ty.base).category() != Category::String {
            let name = base.without_modifier().name(editor.env());
            return Err(error!(DATATYPE_MISMATCH, "collations are not supported by type {name}"));
        }
        domain.collation = tree::strings(&clause.collname).last().map(|name| (*name).to_owned());
    }
    let (mut has_default, mut not_null) = (false, None);
    for constraint in nodes!(statement.constraints, Constraint)? {
        match constraint.contype() {
            ConstrType::ConstrDefault if std::mem::replace(&mut has_default, true) => {
                return Err(error!(SYNTAX_ERROR, "multiple default expressions"));
            }
            ConstrType::ConstrDefault => {
                domain.default = bind_default(editor, &header, &domain, tree::child(&constraint.raw_expr)?)?;
            }
            kind @ (ConstrType::ConstrNull | ConstrType::ConstrNotnull) => {
                domain.not_null = kind == ConstrType::ConstrNotnull;
                if not_null.replace(domain.not_null) == Some(!domain.not_null) {
                    return Err(error!(SYNTAX_ERROR, "conflicting NULL/NOT NULL constraints"));
                }
            }
            _ => {
                let check = new_check(editor, &header, &domain, constraint).await?;
                domain.checks.push(check);
            }
        }
    }
    put_type(editor, header, TypeDefinition::Domain(domain))
}

/// Resolves the name of a domain that the user owns.
fn owned_domain(editor: &Editor<'_>, parts: &[&str]) -> Result<(Header, Domain)> {
    match resolve_owned(editor, parts, ObjectType::ObjectDomain)? {
        UserType { header, definition: TypeDefinition::Domain(domain) } => Ok((header, domain)),
        other => Err(SqlError::internal(format!("{} is no domain", other.header.name))),
    }
}

/// Runs the forms of `ALTER DOMAIN` that change the default or the constraints.
pub(in crate::ddl) async fn alter(editor: &mut Editor<'_>, statement: &AlterDomainStmt) -> Result<()> {
    let (header, mut domain) = owned_domain(editor, &tree::strings(&statement.type_name))?;
    let position = |domain: &Domain| constraint_position(&header, domain, &statement.name, "of");
    match (statement.subtype.as_str(), tree::child(&statement.def).ok()) {
        (CHANGE_DEFAULT, None) => domain.default = None,
        (CHANGE_DEFAULT, Some(ast)) => domain.default = bind_default(editor, &header, &domain, ast)?,
        (DROP_NOT_NULL, _) => domain.not_null = false,
        (SET_NOT_NULL, _) if domain.not_null => return Ok(()),
        (SET_NOT_NULL, _) => {
            check_not_computed(editor, &header)?;
            validate(editor, header.id, None).await?;
            domain.not_null = true;
        }
        (ADD_CONSTRAINT, Some(NodeEnum::Constraint(constraint))) => {
            check_not_computed(editor, &header)?;
            let check = new_check(editor, &header, &domain, constraint).await?;
            if check.validated {
                validate_check(editor, header.id, &domain, &check).await?;
            }
            domain.checks.push(check);
        }
        (DROP_CONSTRAINT, _) => match position(&domain) {
            Ok(position) => drop(domain.checks.remove(position)),
            Err(error) => return editor.skip_or_fail(statement.missing_ok, error),
        },
        (VALIDATE_CONSTRAINT, _) => {
            let position = position(&domain)?;
            validate_check(editor, header.id, &domain, &domain.checks[position]).await?;
            domain.checks[position].validated = true;
        }
        _ => return Err(tree::malformed()),
    }
    put_type(editor, header, TypeDefinition::Domain(domain))
}

/// Returns the position of a check. PostgreSQL's message has the `preposition` "of" or "for".
fn constraint_position(header: &Header, domain: &Domain, name: &str, preposition: &str) -> Result<usize> {
    domain.checks.iter().position(|check| check.name == name).ok_or_else(|| {
        error!(UNDEFINED_OBJECT, "constraint \"{name}\" {preposition} domain \"{}\" does not exist", header.name)
    })
}

fn check_constraint_unused(header: &Header, domain: &Domain, name: &str) -> Result<()> {
    if domain.checks.iter().any(|check| check.name == name) {
        return Err(error!(DUPLICATE_OBJECT, "constraint \"{name}\" for domain \"{}\" already exists", header.name));
    }
    Ok(())
}

pub(in crate::ddl) fn rename_constraint(editor: &mut Editor<'_>, name: &NodeEnum, old: &str, new: &str) -> Result<()> {
    let (header, mut domain) = owned_domain(editor, &name_parts(name)?)?;
    let position = constraint_position(&header, &domain, old, "for")?;
    check_constraint_unused(&header, &domain, new)?;
    new.clone_into(&mut domain.checks[position].name);
    put_type(editor, header, TypeDefinition::Domain(domain))
}

/// Runs `COMMENT ON CONSTRAINT ... ON DOMAIN`. `object` is a list of the domain's name and the constraint's.
pub(in crate::ddl) fn comment_on_constraint(
    editor: &mut Editor<'_>,
    object: &NodeEnum,
    comment: Option<String>,
) -> Result<()> {
    let NodeEnum::List(list) = object else { return Err(tree::malformed()) };
    let [name, constraint] = &list.items[..] else { return Err(tree::malformed()) };
    let (header, mut domain) = owned_domain(editor, &name_parts(required(&name.node)?)?)?;
    let position = constraint_position(&header, &domain, &name_parts(required(&constraint.node)?)?.concat(), "for")?;
    domain.checks[position].comment = comment;
    put_type(editor, header, TypeDefinition::Domain(domain))
}

/// Removes the check `id` of a domain, because something that it refers to is dropped.
pub(in crate::ddl) fn remove_constraint(editor: &mut Editor<'_>, descriptor: &UserType, id: Oid) -> Result<()> {
    let UserType { header, mut definition } = descriptor.clone();
    if let TypeDefinition::Domain(domain) = &mut definition {
        domain.checks.retain(|check| check.id != id);
    }
    put_type(editor, header, definition)
}

/// Returns the stored form of a `DEFAULT` clause, or `None` for `DEFAULT NULL`.
fn bind_default(editor: &Editor<'_>, header: &Header, domain: &Domain, ast: &NodeEnum) -> Result<Option<StoredExpr>> {
    let (table, env) = (domain.as_table(), editor.env());
    let expr = table::bind_assignment(env, &table, ast, domain.base.ty, "DEFAULT expressions", |found| {
        let (name, ty, found) = (&header.name, domain.base.without_modifier().name(env), found.name(env));
        error!(DATATYPE_MISMATCH, "column \"{name}\" is of type {ty} but default expression is of type {found}")
            .with_hint("You will need to rewrite or cast the expression.")
    })?;
    let stored = to_stored(ast, &table, domain.base, env)?;
    if stored.columns().next().is_some() {
        return Err(error!(FEATURE_NOT_SUPPORTED, "cannot use column reference in DEFAULT expression"));
    }
    Ok((!matches!(expr.kind, ExprKind::Constant(Datum::Null))).then_some(stored))
}

fn bind_check(env: &Environment, table: &Table, ast: &NodeEnum) -> Result<Expr> {
    bind_standalone(ast, Some(table), Some(Type::BOOL), "check constraints", env)
}

async fn new_check(editor: &Editor<'_>, header: &Header, domain: &Domain, constraint: &Constraint) -> Result<Check> {
    let impossible = |what: &str| Err(error!(SYNTAX_ERROR, "{what} constraints not possible for domains"));
    match constraint.contype() {
        ConstrType::ConstrCheck if constraint.is_no_inherit => {
            return Err(error!(INVALID_OBJECT_DEFINITION, "check constraints for domains cannot be marked NO INHERIT"));
        }
        ConstrType::ConstrCheck => {}
        ConstrType::ConstrUnique => return impossible("unique"),
        ConstrType::ConstrPrimary => return impossible("primary key"),
        ConstrType::ConstrForeign => return impossible("foreign key"),
        _ => return Err(SqlError::unsupported("this kind of constraint in a domain")),
    }
    let table = domain.as_table();
    let ast = tree::child(&constraint.raw_expr)?;
    bind_check(editor.env(), &table, ast)?;
    let mut expr = to_stored(ast, &table, Type::BOOL, editor.env())?;
    for fragment in expr.0.iter_mut().filter(|fragment| matches!(fragment, Fragment::Column(_))) {
        *fragment = Fragment::Sql("VALUE".to_owned());
    }
    let is_taken = |name: &str| {
        domain.checks.iter().any(|check| check.name == name)
            || !editor.snapshot().objects_with_constraint(header.parent, name).is_empty()
    };
    let name = match constraint.conname.as_str() {
        "" => names::first_unused(&Table { header: header.clone(), ..table }, &[], "check", is_taken),
        name => check_constraint_unused(header, domain, name).map(|()| name.to_owned())?,
    };
    Ok(Check {
        id: editor.allocate_oid().await?,
        name,
        expr,
        validated: !constraint.skip_validation,
        no_inherit: false,
        comment: None,
    })
}

/// Fails if an index or a generated column casts to the domain. With a further constraint, that expression could fail
/// for a stored row, which then could not be updated or deleted.
fn check_not_computed(editor: &Editor<'_>, domain: &Header) -> Result<()> {
    // A cast to another domain applies this one too, if that is its base type or a check casts to it.
    let (mut domains, mut pending, snapshot) = (BTreeSet::new(), vec![domain.id], editor.snapshot());
    while let Some(id) = pending.pop() {
        if domains.insert(id) {
            let types = snapshot.dependents(id).filter(|dependent| matches!(dependent, Descriptor::Type(_)));
            pending.extend(types.map(|dependent| dependent.header().id));
        }
    }
    let dependents = domains.iter().flat_map(|domain| snapshot.dependents(*domain));
    for table in dependents.filter_map(|dependent| snapshot.table(dependent.header().id)) {
        if !computed_types(table).is_disjoint(&domains) {
            let (domain, table) = (&domain.name, &table.header.name);
            let user = format!("an index or a generated column of table \"{table}\"");
            return Err(error!(
                FEATURE_NOT_SUPPORTED,
                "cannot constrain domain \"{domain}\" because {user} casts to it"
            )
            .with_hint("Drop that index or column, and create it again afterwards."));
        }
    }
    Ok(())
}

async fn validate_check(editor: &Editor<'_>, id: Oid, domain: &Domain, check: &Check) -> Result<()> {
    let table = domain.as_table();
    let parsed = parse_stored(&check.expr, &table, editor.env())?;
    let expr = bind_check(&parsed.env, &table, &parsed.ast)?;
    validate(editor, id, Some(&expr)).await
}

/// Checks that no stored value of the domain `id` violates `check`, or is NULL if that is `None`.
async fn validate(editor: &Editor<'_>, id: Oid, check: Option<&Expr>) -> Result<()> {
    let (domains, env) = (with_derived(editor, id), editor.env());
    for domain in domains.keys() {
        editor.lock(*domain, LockMode::AccessExclusive).await?;
    }
    // `Some(true)` for a column with arrays of the domain, `Some(false)` for one with single values, and else `None`.
    let has_elements = |column: &Column| column.domain.and_then(|used| Some(*domains.get(&used.id)? || used.is_array));
    let dependents = domains.keys().flat_map(|domain| editor.snapshot().dependents(*domain));
    let ids: BTreeSet<Oid> = dependents.map(|dependent| dependent.header().id).collect();
    for table in ids.into_iter().filter_map(|id| editor.snapshot().table(id)) {
        let columns = table.columns.iter().enumerate();
        let columns: Vec<_> = columns.filter_map(|(at, column)| Some((at, has_elements(column)?))).collect();
        let check_row = |row: &[Datum]| {
            for (position, has_elements) in &columns {
                let values = match &row[*position] {
                    Datum::Array(array) if *has_elements => &array.elements[..],
                    _ if *has_elements => &[],
                    value => std::slice::from_ref(value),
                };
                for value in values {
                    let result =
                        check.map(|expr| expr.evaluate_on_row(std::slice::from_ref(value), env)).transpose()?;
                    if result.map_or(value.is_null(), |result| matches!(result, Datum::Bool(false))) {
                        return Err(violation(editor, table, &table.columns[*position], check.is_some()));
                    }
                }
            }
            Ok(())
        };
        if !columns.is_empty() {
            let ids = columns.iter().map(|(position, _)| table.columns[*position].id).collect();
            table::validate_columns(editor, table, &ids, &check_row).await?;
        }
    }
    Ok(())
}

/// Returns the domain `id` and those that are based on it, each with whether its values are arrays of `id`.
fn with_derived(editor: &Editor<'_>, id: Oid) -> BTreeMap<Oid, bool> {
    let (mut found, mut pending) = (BTreeMap::new(), vec![(id, false)]);
    while let Some((id, is_array)) = pending.pop() {
        found.insert(id, is_array);
        pending.extend(editor.snapshot().dependents(id).filter_map(|dependent| {
            let Descriptor::Type(derived) = dependent else { return None };
            let base = derived.domain()?.base.domain.filter(|base| base.id == id)?;
            Some((derived.header.id, is_array || base.is_array))
        }));
    }
    found
}

fn violation(editor: &Editor<'_>, table: &Table, column: &Column, is_check: bool) -> SqlError {
    let subject = format!("column \"{}\" of table \"{}\"", column.name, table.header.name);
    let error = match is_check {
        true => error!(CHECK_VIOLATION, "{subject} contains values that violate the new constraint"),
        false => error!(NOT_NULL_VIOLATION, "{subject} contains null values"),
    };
    error.with(|fields| {
        fields.schema = editor.env().schema_name(table.header.parent).map(str::to_owned);
        (fields.table, fields.column) = (Some(table.header.name.clone()), Some(column.name.clone()));
    })
}
