//! Writes expressions and queries as SQL, in the form of PostgreSQL 15's `pg_get_expr` and `pg_get_viewdef`.
//!
//! That form means the same in Flotilla and PostgreSQL: names are qualified, `*` is expanded, constants have their
//! types, and operands have the casts that choose the same operator again. `pg_dump` copies the text into dumps, so it
//! matches PostgreSQL's including the parentheses and line breaks.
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

mod call;
mod expr;
mod from;
mod operator;
mod query;
mod range_table;
mod text;
mod trace;

use std::sync::Arc;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::parse::{parse_one, reserve_memory};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{DeclaredType, StoredExpr, Table, View};
use pg_query::NodeEnum;

use self::query::OutputNames;
use self::range_table::QueryLevel;
use self::text::Text;
pub(super) use self::trace::{Columns, Trace};
use super::{Binder, ast};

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
    /// The `FROM` clauses of the enclosing queries. The innermost comes last.
    levels: Vec<QueryLevel>,
    out: Text,
    /// Whether `out` is only going to be compared with another text.
    is_comparing: bool,
}

/// Returns the stored form of an expression that [`bind_standalone`](super::bind_standalone) has accepted for `table`
/// as a value of type `ty`. Binding the result yields the same expression under any session settings.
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
    let DeclaredType { ty, domain } = declared;
    let mut binder = Binder { trace: Some(Trace::default()), ..Binder::new(None, env) };
    binder.enter_table(Some((table, alias)))?;
    binder.standalone(node, Some(ty), "stored expressions")?;
    let (trace, out) = (binder.trace.take().unwrap_or_default(), Text::new(EXPRESSION_BYTES_MAX, env));
    let purpose = Purpose::Stored(table);
    let mut deparser =
        Deparser { binder: &mut binder, trace: &trace, purpose, levels: Vec::new(), out, is_comparing: false };
    if domain.is_some_and(|domain| domain.is_array) && matches!(node, NodeEnum::AConst(_)) {
        deparser.cast(node.into(), declared, Casts::Hidden)?;
    } else {
        deparser.converted(node.into(), ty, Casts::Hidden)?;
    }
    Ok(deparser.out.into_stored())
}

/// Returns the result of `pg_get_viewdef`. Fails with SQLSTATE 54000 if it is longer than 16 MiB.
pub fn view_definition(view: &Arc<View>, env: &Environment) -> Result<String> {
    let _memory = reserve_memory(&view.query, &env.memory)?;
    let node = parse_one(&view.query)?;
    let NodeEnum::SelectStmt(select) = &node else { return Err(ast::malformed()) };
    let mut binder = Binder { trace: Some(Trace::default()), ..Binder::new(None, env) };
    binder.relations.enter_view(view);
    binder.subquery(&node).map_err(|error| error.with(|fields| fields.offset = None))?;

    let (trace, out) = (binder.trace.take().unwrap_or_default(), Text::new(VIEW_BYTES_MAX, env));
    let mut deparser = Deparser {
        binder: &mut binder,
        trace: &trace,
        purpose: Purpose::View,
        levels: Vec::new(),
        out,
        is_comparing: false,
    };
    deparser.query(select, OutputNames { of_view: &view.columns, are_visible: true }, &[])?;
    deparser.text(";")?;
    Ok(deparser.out.into_string())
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
