//! Writes expressions and queries as SQL, in the form of PostgreSQL 15's `pg_get_expr` and `pg_get_viewdef`.
//!
//! That form means the same in Flotilla and PostgreSQL: names are qualified, `*` is expanded, constants have their
//! types, and operands have the casts that choose the same operator again. `pg_dump` copies the text into dumps, so it
//! matches PostgreSQL's including the parentheses and line breaks. The few definitions whose meaning it would change
//! get another [`Form`].
//!
//! A plan has lost too much of the syntax for that, such as `CURRENT_DATE`, `COLLATE` and the order of joins. The
//! deparser therefore walks the syntax tree, and looks up in a [`Trace`] what the binder has resolved each node to.
//!
//! ```text
//!  syntax tree ──► binder ──► plan
//!       │            │ types, variables, overloads
//!       ▼            ▼
//!    deparser ◄─── trace
//! ```
//!
//! An expression of a table is deparsed once, and the result is what its descriptor stores. A view keeps its original
//! text, and is bound and deparsed whenever its definition is asked for, because a rename can require new aliases.
//!
//! A method of [`Deparser`] that is named after a piece of syntax, such as `join` or `window`, appends that syntax to
//! the output.
//!
//! | module | responsibility |
//! |---|---|
//! | `trace` | what the binder records for the deparser |
//! | `text` | the output, with its indentation and size limit |
//! | `range_table` | the aliases of the entries of `FROM` and of their columns |
//! | `query`, `from` | queries and their clauses |
//! | `expr`, `operator`, `call` | expressions |
//! | `verify`, `digest` | check that the text is read back as what it was written from |

mod call;
mod digest;
mod expr;
mod from;
mod operator;
mod query;
mod range_table;
mod text;
mod trace;
mod verify;

use std::sync::Arc;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::parse::{parse_one, reserve_memory};
use flotilla_sql_types::error::{Result, SqlError};
use flotilla_sql_types::schema::{DeclaredType, StoredExpr, Table, View, quote_identifier, quote_literal};
use flotilla_sql_types::value::{BaseType, FormatContext, Type};
use flotilla_types::ClusterVersion;
use pg_query::NodeEnum;

use self::query::OutputNames;
use self::range_table::QueryLevel;
use self::text::Text;
pub(super) use self::trace::{Columns, Trace};
pub use self::verify::check_view;
use super::columns::vars_of;
use super::stored::is_invalid_definition;
use super::{Binder, ast};
use crate::plan::{Expr, ExprKind, Node, Plan, Var};

/// Maximum length of a stored expression, in bytes. Nested `BETWEEN`s make the text grow exponentially.
const EXPRESSION_BYTES_MAX: usize = 1 << 20;
/// Maximum length of the definition of a view, in bytes.
const VIEW_BYTES_MAX: usize = 16 << 20;

/// What the text is for.
#[derive(Clone, Copy)]
enum Purpose<'a> {
    /// A descriptor, which refers to objects by id. `Var(i)` is the column at position `i` of the table.
    Stored(&'a Table),
    /// The definition of a view, with the names that objects have now.
    View,
}

/// How much the text differs from what the user has written.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    /// That of PostgreSQL, which is used wherever it is read back with the same meaning.
    Postgres,
    /// Names and literals are resolved, but casts, comparisons of rows, and keys stay as they were written. In a view,
    /// so do `BETWEEN` and the `IN` lists that have no array.
    Original,
}

/// Whether the implicit cast of a value is written. It is left out where the context applies it again anyway.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Casts {
    Shown,
    Hidden,
}

/// Writes one expression or view.
struct Deparser<'a, 'b> {
    /// The binder that has made the trace. It knows the variables, and the values of a view's literals.
    binder: &'a mut Binder<'b>,
    trace: &'a Trace,
    purpose: Purpose<'a>,
    form: Form,
    /// The `FROM` clauses of the enclosing queries. The innermost comes last.
    levels: Vec<QueryLevel>,
    out: Text,
    /// Whether `out` is only going to be compared with another text.
    is_comparing: bool,
    /// Whether a whole row is written as `t.*`, and not as `ROW(...)` with the columns that it has now.
    keeps_rows: bool,
}

/// Returns the stored form of an expression that [`bind_standalone`](super::bind_standalone) has accepted for `table`
/// as a value of type `ty`. Fails with SQLSTATE 0A000 unless binding the result yields the same expression.
pub fn to_stored(node: &NodeEnum, table: &Table, ty: impl Into<DeclaredType>, env: &Environment) -> Result<StoredExpr> {
    to_stored_with_alias(node, table, None, ty.into(), env)
}

/// Like [`to_stored`], for an expression that may refer to the table by an alias.
pub(super) fn to_stored_with_alias(
    node: &NodeEnum,
    table: &Table,
    alias: Option<&str>,
    declared: DeclaredType,
    env: &Environment,
) -> Result<StoredExpr> {
    let checked = |form: Form| -> Result<StoredExpr> {
        let (stored, original) = write_stored(node, table, alias, declared, form, env)?;
        verify::check_expression(&stored, &original, table, declared, env).map(|()| stored)
    };
    match checked(Form::Postgres) {
        Err(error) if verify::may_depend_on_form(&error) => checked(Form::Original),
        result => result,
    }
}

/// Returns the stored form, unchecked, and the bound form of an expression.
fn write_stored(
    node: &NodeEnum,
    table: &Table,
    alias: Option<&str>,
    declared: DeclaredType,
    form: Form,
    env: &Environment,
) -> Result<(StoredExpr, Expr)> {
    let DeclaredType { ty, domain } = declared;
    let mut binder = Binder { trace: Some(Trace::default()), ..Binder::new(None, env) };
    binder.enter_table(Some((table, alias)))?;
    let bound = binder.standalone(node, Some(ty), "stored expressions")?;
    let (trace, out) = (binder.trace.take().unwrap_or_default(), Text::new(EXPRESSION_BYTES_MAX, env));
    let purpose = Purpose::Stored(table);
    let keeps_rows = reads_field_names(&bound) && env.session()?.cluster_version() >= ClusterVersion::V0_2;
    let mut deparser = Deparser {
        binder: &mut binder,
        trace: &trace,
        purpose,
        form,
        levels: Vec::new(),
        out,
        is_comparing: false,
        keeps_rows,
    };
    if domain.is_some_and(|domain| domain.is_array) && matches!(node, NodeEnum::AConst(_)) {
        deparser.cast(node.into(), declared, Casts::Hidden)?;
    } else {
        deparser.converted(node.into(), ty, Casts::Hidden)?;
    }
    Ok((deparser.out.into_stored(), bound))
}

/// Returns whether an expression converts a record to JSON. No such function is immutable, so neither an index entry
/// nor a generated value depends on the names of columns.
fn reads_field_names(expr: &Expr) -> bool {
    Node::Expr(expr).descendants().any(|node| {
        let Node::Expr(Expr { kind: ExprKind::Call(call), ty }) = node else { return false };
        matches!(*ty, Type::JSON | Type::JSONB) && call.types.iter().any(|ty| ty.base == BaseType::Record)
    })
}

/// Returns the result of `pg_get_viewdef`.
pub fn view_definition(view: &Arc<View>, env: &Environment) -> Result<String> {
    match write_view(view, env, |_, _| Ok(())) {
        // One user's view must not make every dump of the database fail.
        Err(error) if is_invalid_definition(&error) => Ok(failing_definition(view, &error, env)),
        // The caller copies the text into a value.
        written => written.and_then(|(text, ())| env.reserve_temporary(text.len()).map(|()| text)),
    }
}

/// Returns a definition for a view that cannot be bound. It can be restored, has the same columns, and fails when it is
/// read, with a message that contains the view's text.
fn failing_definition(view: &View, error: &SqlError, env: &Environment) -> String {
    let columns = view
        .columns
        .iter()
        .map(|column| format!("NULL::{} AS {}", type_in_view(column.declared(), env), quote_identifier(&column.name)));
    let message = quote_literal(&format!("this view is invalid ({error}), so replace it: {}", view.query));
    let text = type_in_view(Type::TEXT.into(), env);
    format!(" SELECT {}\n  WHERE ({message}::{text})::boolean;", columns.collect::<Vec<_>>().join(",\n    "))
}

/// Returns the name of a built-in type in a cast.
fn built_in_type(ty: Type) -> String {
    match (ty.base, ty.modifier) {
        // `character` would mean `character(1)`.
        (BaseType::Bpchar, ..0) => if ty.is_array { "bpchar[]" } else { "bpchar" }.to_owned(),
        _ => ty.to_string(),
    }
}

/// Returns the name that means a type under the session's search path.
fn type_in_view(declared: DeclaredType, env: &Environment) -> String {
    if declared.user_type().is_some() { declared.name(env) } else { env.qualify_types(built_in_type(declared.ty)) }
}

/// Binds a view, passes its plan and its columns to `inspect`, and writes its query. Fails with SQLSTATE 54000 if that
/// is longer than 16 MiB.
fn write_view<T>(
    view: &Arc<View>,
    env: &Environment,
    inspect: impl FnOnce(&Plan, &[Var]) -> Result<T>,
) -> Result<(String, T)> {
    let _memory = reserve_memory(&view.query, &env.memory)?;
    let node = parse_one(&view.query)?;
    let NodeEnum::SelectStmt(select) = &node else { return Err(ast::malformed()) };
    let mut binder = Binder { trace: Some(Trace::default()), ..Binder::new(None, env) };
    binder.relations.enter_view(view);
    let (plan, columns) = binder.subquery(&node).map_err(|error| error.with(|fields| fields.offset = None))?;
    let inspected = inspect(&plan, &vars_of(&columns))?;

    let (trace, out) = (binder.trace.take().unwrap_or_default(), Text::new(VIEW_BYTES_MAX, env));
    let mut deparser = Deparser {
        binder: &mut binder,
        trace: &trace,
        purpose: Purpose::View,
        form: if view.keeps_form { Form::Original } else { Form::Postgres },
        levels: Vec::new(),
        out,
        is_comparing: false,
        keeps_rows: true,
    };
    deparser.query(select, OutputNames { of_view: &view.columns, are_visible: true }, &[])?;
    deparser.text(";")?;
    Ok((deparser.out.into_string(), inspected))
}

impl Deparser<'_, '_> {
    fn text(&mut self, text: &str) -> Result<()> {
        self.binder.env.add_work(text.len() + 1)?;
        self.out.push(text)
    }

    /// Writes `open`, whatever `write` writes, and `close`.
    fn enclosed(&mut self, open: &str, close: &str, write: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        self.text(open)?;
        write(self)?;
        self.text(close)
    }

    fn parenthesized_if(&mut self, condition: bool, write: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        if condition { self.enclosed("(", ")", write) } else { write(self) }
    }

    fn separated<T>(
        &mut self,
        items: impl IntoIterator<Item = T>,
        separator: &str,
        mut write: impl FnMut(&mut Self, T) -> Result<()>,
    ) -> Result<()> {
        for (position, item) in items.into_iter().enumerate() {
            if position > 0 {
                self.text(separator)?;
            }
            write(self, item)?;
        }
        Ok(())
    }
}
