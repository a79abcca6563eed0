//! Comparisons of values and of rows.
//!
//! PostgreSQL has an operator for each comparable pair of types. Here both operands are converted to types with the
//! same `Datum` variant, chosen so that the result is that of PostgreSQL's operator.

use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::value::{CastContext, Category, FormatContext, Type};
use pg_query::NodeEnum;

use super::{Lets, all, any, is_distinct, is_repeatable};
use crate::bind::{Binder, ast};
use crate::plan::{Comparison, Expr, Node};

/// Maximum length of the rows in `<` and similar comparisons, whose expansion is nested once for each field.
const ORDERED_ROW_MAX: usize = 100;
/// Maximum number of nodes of a field that such a comparison evaluates twice.
const REPEATED_NODES_MAX: usize = 8;

/// One side of a comparison. Two row constructors are compared field by field in three-valued logic, whereas values of
/// type `record` treat NULLs as equal.
#[derive(Clone)]
pub(super) enum Operand {
    Value(Expr),
    Row(Vec<Expr>),
}

impl Binder<'_> {
    pub(super) fn operand(&mut self, node: &NodeEnum) -> Result<Operand> {
        match node {
            NodeEnum::RowExpr(row) => self.row_fields(row).map(Operand::Row).map_err(|e| e.at(ast::location(node))),
            _ => self.expr(node).map(Operand::Value),
        }
    }

    pub(super) fn operand_value(&mut self, operand: Operand) -> Result<Expr> {
        match operand {
            Operand::Value(value) => Ok(value),
            Operand::Row(fields) => self.record(fields),
        }
    }

    pub(super) fn share_operand(&mut self, operand: Operand, lets: &mut Lets) -> Operand {
        match operand {
            Operand::Value(value) => Operand::Value(self.share(value, lets)),
            Operand::Row(fields) => Operand::Row(fields.into_iter().map(|field| self.share(field, lets)).collect()),
        }
    }

    /// Applies any binary operator to values or rows.
    pub(super) fn apply(&mut self, name: &str, left: Operand, right: Operand) -> Result<Expr> {
        match (comparison(name), left, right) {
            (Some(op), Operand::Row(left), Operand::Row(right)) => {
                let test = self.compare_rows(op, left, right)?;
                self.single_valued(test, "row comparison operator")
            }
            (_, left, right) => {
                let (left, right) = (self.operand_value(left)?, self.operand_value(right)?);
                self.binary(name, left, right)
            }
        }
    }

    pub(crate) fn compare(&mut self, op: Comparison, left: Expr, right: Expr) -> Result<Expr> {
        self.check_set_beside_null([&left, &right].into_iter())?;
        let (left, right) = self.comparable(op, left, right)?;
        Ok(Expr::compare(op, left, right))
    }

    /// Converts two operands to the types in which they are compared.
    pub(super) fn comparable(&mut self, op: Comparison, left: Expr, right: Expr) -> Result<(Expr, Expr)> {
        let (left, right) = (self.parameters.refresh(left), self.parameters.refresh(right));
        let (left_type, right_type) = operand_types(op, left.ty, right.ty, self.env)?;
        Ok((
            self.coerce(left, left_type, CastContext::Implicit)?,
            self.coerce(right, right_type, CastContext::Implicit)?,
        ))
    }

    pub(super) fn distinct(&mut self, left: Operand, right: Operand) -> Result<Expr> {
        let pairs = match (left, right) {
            (Operand::Row(left), Operand::Row(right)) => self.pair_fields(left, right)?,
            (left, right) => vec![(self.operand_value(left)?, self.operand_value(right)?)],
        };
        let tests = pairs.into_iter().map(|(left, right)| {
            self.comparable(Comparison::Equal, left, right).map(|(left, right)| is_distinct(left, right))
        });
        Ok(any(tests.collect::<Result<_>>()?))
    }

    fn compare_rows(&mut self, op: Comparison, left: Vec<Expr>, right: Vec<Expr>) -> Result<Expr> {
        let pairs = self.pair_fields(left, right)?;
        if pairs.is_empty() {
            return Err(error!(FEATURE_NOT_SUPPORTED, "cannot compare rows of zero length"));
        }
        let (strict, inclusive) = match op {
            Comparison::Less | Comparison::LessOrEqual => (Comparison::Less, Comparison::LessOrEqual),
            Comparison::Greater | Comparison::GreaterOrEqual => (Comparison::Greater, Comparison::GreaterOrEqual),
            Comparison::Equal | Comparison::NotEqual => {
                let tests = pairs.into_iter().map(|(left, right)| self.compare(op, left, right));
                return tests.collect::<Result<_>>().map(if op == Comparison::Equal { all } else { any });
            }
        };
        if pairs.len() > ORDERED_ROW_MAX {
            return Err(error!(STATEMENT_TOO_COMPLEX, "cannot order rows of more than {ORDERED_ROW_MAX} fields"));
        }
        // `(a, b) < (x, y)` is `a <= x AND (a < x OR b < y)`, whose first condition can bound an index scan.
        let mut pairs = pairs.into_iter().rev();
        let (left, right) = pairs.next().ok_or_else(ast::malformed)?;
        let mut rest = self.compare(op, left, right)?;
        for (left, right) in pairs {
            let mut lets = Lets::default();
            // An index scan cannot use a shared operand, so a small one is repeated instead.
            let [left, right] = [left, right].map(|operand| {
                let is_small = Node::Expr(&operand).descendants().nth(REPEATED_NODES_MAX).is_none();
                if is_small && is_repeatable(&operand) { operand } else { self.share(operand, &mut lets) }
            });
            let bound = self.compare(inclusive, left.clone(), right.clone())?;
            rest = lets.around(all(vec![bound, any(vec![self.compare(strict, left, right)?, rest])]), &self.limits)?;
        }
        self.limits.checked(rest)
    }

    fn pair_fields(&mut self, left: Vec<Expr>, right: Vec<Expr>) -> Result<Vec<(Expr, Expr)>> {
        if left.len() != right.len() {
            return Err(error!(SYNTAX_ERROR, "unequal number of entries in row expressions"));
        }
        self.limits.add_columns(left.len())?;
        Ok(left.into_iter().zip(right).collect())
    }
}

pub(crate) fn comparison(symbol: &str) -> Option<Comparison> {
    use Comparison::{Equal, Greater, GreaterOrEqual, Less, LessOrEqual, NotEqual};
    [Equal, NotEqual, Less, LessOrEqual, Greater, GreaterOrEqual].into_iter().find(|op| op.symbol() == symbol)
}

/// Returns the types to which the operands of a comparison are converted.
pub(crate) fn operand_types(
    op: Comparison,
    left: Type,
    right: Type,
    context: &dyn FormatContext,
) -> Result<(Type, Type)> {
    let (left, right) = (left.without_modifier(), right.without_modifier());
    let has_same_elements = left.element().is_some() && left.element() == right.element() && left.is_comparable();
    let is_xid_test = matches!(op, Comparison::Equal | Comparison::NotEqual)
        && matches!((left, right), (Type::XID, Type::INT4) | (Type::INT4, Type::XID));
    if (left.is_integer() && right.is_integer()) || has_same_elements || is_xid_test {
        return Ok((left, right));
    }
    let common = shared_type(left, right).or_else(|| shared_type(right, left)).filter(|ty| ty.is_comparable());
    common.map(|ty| (ty, ty)).ok_or_else(|| no_operator(op, &left.name(context), &right.name(context)))
}

/// Returns the type in which two types are compared. Each pair is listed in only one of its two orders.
fn shared_type(first: Type, second: Type) -> Option<Type> {
    let is_string = |ty: Type| ty.category() == Category::String || matches!(ty, Type::CHAR | Type::PG_NODE_TREE);
    let is_exact = |ty: Type| ty.is_integer() || ty == Type::NUMERIC;
    Some(match (first, second) {
        (Type::UNKNOWN | Type::VARCHAR, Type::UNKNOWN | Type::VARCHAR) => Type::TEXT,
        _ if first.is_oid() && (second.is_oid() || second.is_integer() || second == Type::UNKNOWN) => Type::OID,
        (Type::CIDR, Type::UNKNOWN | Type::CIDR) => Type::INET,
        _ if first == second || second == Type::UNKNOWN => first,
        (Type::BPCHAR, Type::VARCHAR) | (Type::VARCHAR, Type::BPCHAR) => Type::BPCHAR,
        _ if is_string(first) && is_string(second) => Type::TEXT,
        (Type::NUMERIC, _) if second.is_integer() => Type::NUMERIC,
        (Type::FLOAT4 | Type::FLOAT8, _) if is_exact(second) || second == Type::FLOAT4 => Type::FLOAT8,
        (Type::TIMESTAMPTZ, Type::DATE | Type::TIMESTAMP) | (Type::TIMESTAMP, Type::DATE) => first,
        (Type::INTERVAL | Type::TIMETZ, Type::TIME) | (Type::INET, Type::CIDR) => first,
        _ => return None,
    })
}

fn no_operator(op: Comparison, left: &str, right: &str) -> SqlError {
    error!(UNDEFINED_FUNCTION, "operator does not exist: {left} {} {right}", op.symbol())
        .with_hint("No operator matches the given name and argument types. You might need to add explicit type casts.")
}

#[cfg(test)]
mod tests {
    use flotilla_sql_types::value::{BaseType, DefaultFormat};

    use super::*;

    #[test]
    fn operand_types_do_not_depend_on_the_order_of_the_operands() {
        let types = || BaseType::ALL.iter().flat_map(|base| [Type::new(*base), Type::new(*base).array()]);
        for (left, right) in types().flat_map(|left| types().map(move |right| (left, right))) {
            let forward = operand_types(Comparison::Equal, left, right, &DefaultFormat).ok();
            let backward =
                operand_types(Comparison::Equal, right, left, &DefaultFormat).ok().map(|(right, left)| (left, right));
            assert_eq!(forward, backward, "{left} = {right}");
        }
    }
}
