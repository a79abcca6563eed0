//! Reads the deparser's text back before a definition is stored, so that a mistake in it fails that statement, and not
//! a later write or restore.
//!
//! The syntax trees cannot be compared, because PostgreSQL's form adds casts and rewrites `IN`, `BETWEEN` and
//! comparisons of rows. This module compares the results of binding, by their hashes (see `digest`).

use std::sync::Arc;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::parse::{Ast, Parsed, parse_query, reserve_query};
use flotilla_sql_types::error::{Result, SqlError, SqlState};
use flotilla_sql_types::schema::{DeclaredType, StoredExpr, Table, View};
use flotilla_system::auth::ROOT;
use flotilla_types::ClusterVersion;

use super::digest::{Digester, without_modifier};
use super::{reads_field_names, write_view};
use crate::bind::bind_with_lists;
use crate::bind::stored::{bind_stored, is_invalid_definition};
use crate::plan::{Expr, ExprKind, Node, Plan, Var};

fn changed_meaning() -> SqlError {
    SqlError::unsupported("a definition that cannot be written back as SQL with the same meaning")
        .with_hint("Write it in another way, for example with explicit casts and columns.")
}

/// Converts an error from reading text back, unless it reports a limit.
fn unreadable(error: SqlError) -> SqlError {
    if is_invalid_definition(&error) && !error.state.code().starts_with("54") {
        return changed_meaning().with_detail(format!("Reading it back fails: {error}."));
    }
    error.with(|fields| fields.offset = None)
}

/// Checks the literals that the text casts to an array of a domain. The original may lack that cast, so a value that
/// violates the domain would fail only in the stored form.
fn check_array_literals(copy: Node<'_>, env: &Environment) -> Result<()> {
    for node in copy.descendants() {
        if let Node::Expr(expr) = node
            && let ExprKind::Domain { input, domain } = &expr.kind
            && domain.used.is_array
            && matches!(without_modifier(input).kind, ExprKind::Constant(_))
        {
            expr.evaluate_on_row(&[], env)?;
        }
    }
    Ok(())
}

/// Returns whether the original form may be read back where PostgreSQL's has failed with `error`. It is also shorter.
pub(super) fn may_depend_on_form(error: &SqlError) -> bool {
    [SqlState::FEATURE_NOT_SUPPORTED, SqlState::OUT_OF_MEMORY].contains(&error.state)
        || error.state.code().starts_with("54")
}

/// Returns a new view with the first [`Form`](super::Form) whose text is read back with the same meaning. Fails with
/// SQLSTATE 0A000 if there is none.
pub fn check_view(view: View, env: &Environment) -> Result<Arc<View>> {
    let mut view = Arc::new(view);
    let error = match read_view_back(&view, env) {
        Err(error) if may_depend_on_form(&error) => error,
        result => return result.map(|()| view),
    };
    Arc::make_mut(&mut view).keeps_form = true;
    read_view_back(&view, env)?;
    if env.session()?.cluster_version() < ClusterVersion::V0_2 {
        return Err(error.with_hint("Create this view after `flotilla version finalize`."));
    }
    Ok(view)
}

/// Checks that the definition in a dump of a view is one query, with the same columns and the same plan.
fn read_view_back(view: &Arc<View>, caller: &Environment) -> Result<()> {
    // The definition can name types in schemas that the view's owner may not use.
    let env = caller.for_stored_text(&[]).with(|env| env.user = ROOT.into());
    let digest = |plan: &Plan, columns: &[Var]| Digester::new(true, &env).query(plan, columns);
    let (text, original) = write_view(view, &env, digest)?;
    let _text_memory = env.memory.reserve_bytes(text.len())?;
    // Each constant now has a cast, so the whole tree of a long list would be several times as large as the original.
    let (lists, _memory) = reserve_query(&text, &env.memory)?;
    let statements = parse_query(&text, &lists, &env.memory).map_err(unreadable)?;
    let [Parsed { ast: Ast::Postgres(query), as_of: None, .. }] = &statements[..] else {
        return Err(changed_meaning());
    };
    let copy = bind_with_lists(query, &lists, None, None, &env).map_err(unreadable)?;
    // The checks of a domain can call any function, so they must not run as root.
    check_array_literals(Node::Plan(&copy.plan), caller)?;
    let output = copy.output.as_deref().unwrap_or_default();
    let columns = view.columns.iter().map(|column| (&column.name, column.ty.without_modifier()));
    let is_same = columns.eq(output.iter().map(|column| (&column.name, column.ty.without_modifier())))
        && original == digest(&copy.plan, &output.iter().map(|column| column.var).collect::<Vec<_>>())?;
    if is_same { Ok(()) } else { Err(changed_meaning()) }
}

/// Checks that `stored`, as a value of the type `declared`, is bound to the same tree as `original`.
pub(super) fn check_expression(
    stored: &StoredExpr,
    original: &Expr,
    table: &Table,
    declared: DeclaredType,
    env: &Environment,
) -> Result<()> {
    let mut memory = env.memory.reserve();
    let copy = bind_stored(stored, table, declared.ty, env, &mut memory).map_err(unreadable)?;
    check_array_literals(Node::Expr(&copy), env)?;
    let digest = |expr: &Expr| Digester::new(reads_field_names(original), env).expr(expr);
    let expected = digest(original)?;
    let is_same = match &copy.kind {
        _ if digest(&copy)? == expected => true,
        // An array literal is written with the domain of its column, which checks the value anyway.
        ExprKind::Domain { input, domain } => Some(domain.used) == declared.domain && digest(input)? == expected,
        // The text casts a domain to its underlying type without the modifier, which the copy then applies again.
        ExprKind::Cast { .. } => digest(without_modifier(&copy))? == expected,
        _ => false,
    };
    if is_same { Ok(()) } else { Err(changed_meaning()) }
}
