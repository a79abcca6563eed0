//! Reads the deparser's text back before a definition is stored, so that a mistake in it fails that statement, and not
//! a later write or restore.
//!
//! The syntax trees cannot be compared, because PostgreSQL's form adds casts and rewrites `IN`, `BETWEEN` and
//! comparisons of rows. This module compares the results of binding.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::mem::discriminant;
use std::sync::Arc;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::function_id;
use flotilla_sql_functions::parse::{parse_one, reserve_memory};
use flotilla_sql_types::error::{Result, SqlError};
use flotilla_sql_types::schema::{Oid, StoredExpr, Table, View, ViewColumn, ViewSource};
use flotilla_sql_types::value::{BaseType, Datum, DefaultFormat, Type, to_text};
use flotilla_system::auth::ROOT;

use super::write_view;
use crate::bind::bind_view;
use crate::bind::stored::{bind_stored, is_invalid_definition};
use crate::plan::{Comparison, Expr, ExprKind, QuantifiedOp, Var};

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

/// Checks that the definition in a dump of a new view is one query, with the same columns and the same relations.
pub fn check_view(view: &Arc<View>, env: &Environment) -> Result<()> {
    // The definition can name types in schemas that the view's owner may not use.
    let env = Environment { user: ROOT.into(), ..env.for_stored_text(&[]) };
    let text = write_view(view, &env)?;
    let _memory = reserve_memory(&text, &env.memory)?;
    let copy = parse_one(&text).and_then(|query| bind_view(&query, &env)).map_err(unreadable)?;
    let column = |column: &ViewColumn| (column.name.clone(), column.ty.without_modifier());
    let relations = |sources: &[ViewSource]| -> BTreeSet<Oid> {
        sources.iter().filter(|source| source.is_read()).map(|source| source.relation).collect()
    };
    let is_same = view.columns.iter().map(column).eq(copy.columns.iter().map(column))
        && relations(&view.sources) == relations(&copy.sources);
    if is_same { Ok(()) } else { Err(changed_meaning()) }
}

/// Checks that `stored`, as a value of type `ty`, is bound to the same tree as `original`. See [`Digest`].
pub(super) fn check_expression(
    stored: &StoredExpr,
    original: &Expr,
    table: &Table,
    ty: Type,
    env: &Environment,
) -> Result<()> {
    let mut memory = env.memory.reserve();
    let copy = bind_stored(stored, table, ty, env, &mut memory).map_err(unreadable)?;
    let digest = |expr: &Expr| Digester { locals: BTreeMap::new(), env }.expr(expr);
    if digest(original)? == digest(&copy)? { Ok(()) } else { Err(changed_meaning()) }
}

/// A hash of the columns, constants, overloads and structure of an expression. It leaves out what the stored form may
/// change: casts, the nesting and order within `AND` and `OR`, the place of a negation, and whether a list is an array.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Digest {
    is_negated: bool,
    /// The sum of the hashes of the operands of an `OR`. Any other expression counts as an `OR` with one operand.
    sum: u64,
}

impl Digest {
    fn of(value: impl Hash) -> Self {
        let mut hasher = DefaultHasher::new();
        value.hash(&mut hasher);
        Self { is_negated: false, sum: hasher.finish() }
    }

    const fn negated_if(self, condition: bool) -> Self {
        Self { is_negated: self.is_negated != condition, ..self }
    }

    fn null() -> Self {
        Self::of(None::<String>)
    }

    fn constant(value: &Datum, ty: Type) -> Result<Self> {
        // PostgreSQL compares networks as `inet`, so the stored constant has that type.
        let ty = if ty.base == BaseType::Cidr { Type { base: BaseType::Inet, ..ty } } else { ty };
        Ok(if value.is_null() { Self::null() } else { Self::of(Some(to_text(value, ty, &DefaultFormat)?)) })
    }

    /// Returns the `AND` or the `OR` of `operands`.
    fn connective(is_and: bool, operands: &[Self]) -> Self {
        if let [only] = operands {
            return *only;
        }
        let terms = operands.iter().map(|operand| operand.negated_if(is_and));
        let hashes = terms.map(|term| if term.is_negated { Self::of(term).sum } else { term.sum });
        Self { is_negated: is_and, sum: hashes.fold(0, u64::wrapping_add) }
    }

    fn comparison(op: Comparison, left: Self, right: Self) -> Self {
        let is_negated = op == Comparison::NotEqual;
        Self::of((if is_negated { "=" } else { op.symbol() }, left, right)).negated_if(is_negated)
    }

    fn null_test(self) -> Self {
        Self::of(("IS NULL", self))
    }
}

struct Digester<'a> {
    /// The values of `Let`, which the stored form repeats.
    locals: BTreeMap<Var, Digest>,
    env: &'a Environment,
}

impl Digester<'_> {
    fn expr(&mut self, expr: &Expr) -> Result<Digest> {
        self.env.add_work(size_of::<Expr>())?;
        let expr = without_casts(expr);
        match &expr.kind {
            ExprKind::Constant(value) => Digest::constant(value, expr.ty),
            ExprKind::Var(var) => Ok(self.locals.get(var).copied().unwrap_or_else(|| Digest::of(var))),
            ExprKind::Let { var, value, body } => {
                let value = self.expr(value)?;
                self.locals.insert(*var, value);
                self.expr(body)
            }
            ExprKind::Quantified { op: QuantifiedOp::Compare(op), all, left, array } => {
                let left = self.expr(left)?;
                let tests = self.items(array, *all)?.into_iter().map(|item| Digest::comparison(*op, left, item));
                Ok(Digest::connective(*all, &tests.collect::<Vec<_>>()))
            }
            // The grammar makes a sign part of the number that follows it.
            _ => match is_signed_constant(expr).then(|| expr.evaluate_on_row(&[], self.env)) {
                Some(Ok(value)) => Digest::constant(&value, expr.ty),
                _ => self.operation(expr),
            },
        }
    }

    /// Returns the items of the array of `ANY` or `ALL`, or one digest for all of them if they are not known.
    fn items(&mut self, array: &Expr, all: bool) -> Result<Vec<Digest>> {
        let array = without_casts(array);
        match (&array.kind, array.ty.element()) {
            (ExprKind::Array(items), _) => items.iter().map(|item| self.expr(item)).collect(),
            (ExprKind::Constant(Datum::Array(items)), Some(ty)) => {
                items.elements.iter().map(|item| Digest::constant(item, ty)).collect()
            }
            _ => Ok(vec![Digest::of((all, self.expr(array)?))]),
        }
    }

    fn operation(&mut self, expr: &Expr) -> Result<Digest> {
        let operands = expr.operands().into_iter().map(|operand| self.expr(operand)).collect::<Result<Vec<_>>>()?;
        let with = |detail: Digest| Digest::of((discriminant(&expr.kind), detail, &operands));
        Ok(match (&expr.kind, &operands[..]) {
            (ExprKind::And(_), _) => Digest::connective(true, &operands),
            (ExprKind::Or(_), _) => Digest::connective(false, &operands),
            (ExprKind::Not(_), &[input]) => input.negated_if(true),
            (ExprKind::IsNull(_), &[input]) => input.null_test(),
            (ExprKind::IsDistinct { .. }, &[left, right]) if operands.contains(&Digest::null()) => {
                let input = if left == Digest::null() { right } else { left };
                input.null_test().negated_if(true)
            }
            (ExprKind::Compare { op, .. }, &[left, right]) => Digest::comparison(*op, left, right),
            (ExprKind::Call(call), _) => match (call.function.name, call.args.first().map(|arg| &arg.kind)) {
                // The field is written as a keyword, which loses its case.
                ("extract", Some(ExprKind::Constant(Datum::Text(field)))) => {
                    Digest::of((field.to_ascii_lowercase(), &operands[1..]))
                }
                // A whole row is stored as `ROW(...)`, without the names that its JSON form would have.
                (name, _) => {
                    let fields: Vec<_> = call.args.iter().filter(|_| name.contains("json")).map(field_names).collect();
                    with(Digest::of((name, function_id(call.function), fields)))
                }
            },
            (ExprKind::Quantified { op: QuantifiedOp::Call(op), all, .. }, _) => {
                with(Digest::of((function_id(op), all)))
            }
            (ExprKind::Extreme { greatest, .. }, _) => with(Digest::of(greatest)),
            (ExprKind::Slice { lower, .. }, _) => with(Digest::of(lower.is_some())),
            (ExprKind::Field { position, .. }, _) => with(Digest::of(position)),
            _ => with(Digest::null()),
        })
    }
}

fn without_casts(mut expr: &Expr) -> &Expr {
    while let ExprKind::Cast { input, .. } | ExprKind::Domain { input, .. } = &expr.kind {
        expr = &**input;
    }
    expr
}

fn is_signed_constant(expr: &Expr) -> bool {
    match &expr.kind {
        ExprKind::Call(call) => call.function.name == "-" && matches!(&call.args[..], [arg] if is_signed_constant(arg)),
        _ => expr.is_constant(),
    }
}

fn field_names(expr: &Expr) -> Vec<&str> {
    let ExprKind::Record(fields) = &expr.kind else { return Vec::new() };
    fields.iter().map(|(name, _)| name.as_str()).collect()
}
