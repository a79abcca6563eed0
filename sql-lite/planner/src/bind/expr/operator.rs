//! Operators, and the constructs that are defined in terms of them: `IN`, `BETWEEN`, `ANY`, `ALL` and `NULLIF`.
//!
//! The parser has already turned `LIKE`, `ILIKE` and `SIMILAR TO` into the operators `~~`, `~~*` and `~`.

use flotilla_sql_functions::functions::{CallKind, resolve};
use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::value::{CastContext, Datum, DefaultFormat, Type, common_type};
use pg_query::NodeEnum;
use pg_query::protobuf::{AExpr, AExprKind, Node, SubLinkType};

use super::coerce::can_coerce;
use super::compare::{Operand, comparison, operand_types};
use super::{Lets, all, any, array_of, is_null, null_if};
use crate::bind::{Binder, ast};
use crate::plan::{self, Comparison, Expr, ExprKind, QuantifiedOp};

impl Binder<'_> {
    pub(super) fn operator_expr(&mut self, expr: &AExpr) -> Result<Expr> {
        let name = self.builtin_name(&expr.name)?;
        let right = ast::child(&expr.rexpr)?;
        let Some(left) = ast::optional(&expr.lexpr) else {
            let operand = self.expr(right)?;
            return self.operator(name, vec![operand]);
        };
        let left = self.operand(left)?;
        match (expr.kind(), right) {
            (AExprKind::AexprIn, NodeEnum::List(list)) => self.in_list(name, left, &list.items),
            (kind, NodeEnum::List(bounds)) => {
                let test = self.between(kind, left, &bounds.items)?;
                self.single_valued(test, "argument of AND")
            }
            (AExprKind::AexprOpAny | AExprKind::AexprOpAll, _) => {
                let (left, array) = (self.operand_value(left)?, self.expr(right)?);
                self.quantified(name, expr.kind() == AExprKind::AexprOpAll, left, array)
            }
            (AExprKind::AexprNullif, _) => {
                let (left, right) = (self.operand_value(left)?, self.expr(right)?);
                self.nullif(left, right)
            }
            (AExprKind::AexprDistinct, _) => self.distinct_from(left, right),
            (AExprKind::AexprNotDistinct, _) => self.distinct_from(left, right).map(Expr::negate),
            (_, NodeEnum::SubLink(link))
                if link.sub_link_type() == SubLinkType::ExprSublink && matches!(left, Operand::Row(_)) =>
            {
                self.compare_with_row_subquery(name, left, link)
            }
            _ => {
                let right = self.operand(right)?;
                self.apply(name, left, right)
            }
        }
    }

    pub(crate) fn binary(&mut self, name: &str, left: Expr, right: Expr) -> Result<Expr> {
        match comparison(name) {
            Some(op) => self.compare(op, left, right),
            None => self.operator(name, vec![left, right]),
        }
    }

    fn operator(&mut self, name: &str, operands: Vec<Expr>) -> Result<Expr> {
        let (call, ty) = self.resolve_call(name, operands, CallKind::Operator)?;
        Ok(Expr::new(ExprKind::Call(call), ty))
    }

    /// A comparison with a literal NULL needs no equality operator, so it works for `json` too.
    fn distinct_from(&mut self, left: Operand, right: &NodeEnum) -> Result<Expr> {
        match (left, self.operand(right)?) {
            (Operand::Value(value), Operand::Value(null)) | (Operand::Value(null), Operand::Value(value))
                if null == Expr::constant(Datum::Null, Type::UNKNOWN) =>
            {
                Ok(is_null(self.known(value)?).negate())
            }
            (left, right) => self.distinct(left, right),
        }
    }

    /// The result has the type to which the comparison converts the first argument.
    fn nullif(&mut self, left: Expr, right: Expr) -> Result<Expr> {
        let (left_type, right_type) = operand_types(Comparison::Equal, left.ty, right.ty, self.env)?;
        // PostgreSQL compares these types with wider ones without converting them.
        let keeps_type = matches!(left.ty.without_modifier(), Type::FLOAT4 | Type::DATE | Type::TIMESTAMP | Type::NAME);
        let left = match self.vars.domain_of(&right).filter(|domain| domain.is_array && left.ty == Type::UNKNOWN) {
            Some(domain) => self.read_as_domain(left, left_type, domain)?,
            None if keeps_type => left,
            None => self.coerce(left, left_type, CastContext::Implicit)?,
        };
        let right = self.coerce(right, right_type, CastContext::Implicit)?;
        let mut lets = Lets::default();
        let left = self.share(left, &mut lets);
        lets.around(null_if(self.compare(Comparison::Equal, left.clone(), right)?, left), &self.limits)
    }

    fn between(&mut self, kind: AExprKind, value: Operand, bounds: &[Node]) -> Result<Expr> {
        let [low, high] = bounds else { return Err(ast::malformed()) };
        let is_negated = matches!(kind, AExprKind::AexprNotBetween | AExprKind::AexprNotBetweenSym);
        let mut lets = Lets::default();
        let value = self.share_operand(value, &mut lets);
        let (low, high) = (self.operand(ast::content(low)?)?, self.operand(ast::content(high)?)?);
        if matches!(kind, AExprKind::AexprBetween | AExprKind::AexprNotBetween) {
            let test = self.range_test(is_negated, value, low, high)?;
            return lets.around(test, &self.limits);
        }
        let (low, high) = (self.share_operand(low, &mut lets), self.share_operand(high, &mut lets));
        let ascending = self.range_test(is_negated, value.clone(), low.clone(), high.clone())?;
        let tests = vec![ascending, self.range_test(is_negated, value, high, low)?];
        lets.around(if is_negated { all(tests) } else { any(tests) }, &self.limits)
    }

    fn range_test(&mut self, is_negated: bool, value: Operand, low: Operand, high: Operand) -> Result<Expr> {
        Ok(if is_negated {
            any(vec![self.apply("<", value.clone(), low)?, self.apply(">", value, high)?])
        } else {
            all(vec![self.apply(">=", value.clone(), low)?, self.apply("<=", value, high)?])
        })
    }

    /// Binds `IN`, for which `name` is `=`, or `NOT IN`, for which it is `<>`.
    fn in_list(&mut self, name: &str, left: Operand, list: &[Node]) -> Result<Expr> {
        let op = comparison(name).ok_or_else(ast::malformed)?;
        let mut items = self.items(list, |binder, item| {
            let uses = binder.scope.current().column_uses;
            let operand = binder.operand(ast::content(item)?)?;
            Ok(ListItem { operand, uses_column: binder.scope.current().column_uses > uses })
        })?;
        if items.len() == 1 {
            return self.apply(name, left, items.remove(0).operand);
        }
        let common = common_list_type(&left, &items);
        if let Some(common) = common.filter(|_| items.iter().all(ListItem::is_independent)) {
            let left = self.operand_value(left)?;
            let (left_type, item_type) = operand_types(op, left.ty, common, self.env)?;
            let items = items.into_iter().map(|item| self.operand_value(item.operand)).collect::<Result<_>>()?;
            let items = self.coerce_all(items, common, CastContext::Implicit)?;
            let items = self.coerce_all(items, item_type, CastContext::Implicit)?;
            let array = list_array(items, item_type.array());
            let left = self.coerce(left, left_type, CastContext::Implicit)?;
            return Ok(quantified(QuantifiedOp::Compare(op), op == Comparison::NotEqual, left, array));
        }
        let mut lets = Lets::default();
        let left = self.share_operand(left, &mut lets);
        // Only an `OR` of equalities is evaluated through a hash table.
        let negates = op == Comparison::NotEqual && items.len() >= plan::INDEXED_BRANCHES_MIN;
        let name = if negates { "=" } else { name };
        let tests = items.into_iter().map(|item| {
            let operand = match (item.operand, common.filter(|_| !item.uses_column)) {
                (Operand::Value(value), Some(ty)) => Operand::Value(self.coerce(value, ty, CastContext::Implicit)?),
                (operand, _) => operand,
            };
            self.apply(name, left.clone(), operand)
        });
        let tests = tests.collect::<Result<_>>()?;
        let test = if negates || op == Comparison::Equal { any(tests) } else { all(tests) };
        let test = lets.around(if negates { test.negate() } else { test }, &self.limits)?;
        self.single_valued(test, "argument of IN")
    }

    fn quantified(&mut self, name: &str, all: bool, left: Expr, array: Expr) -> Result<Expr> {
        let element = if array.ty == Type::UNKNOWN { Some(Type::UNKNOWN) } else { array.ty.element() };
        let element =
            element.ok_or_else(|| error!(WRONG_OBJECT_TYPE, "op ANY/ALL (array) requires array on right side"))?;
        let (op, (left_type, element_type)) = match comparison(name) {
            Some(op) => (QuantifiedOp::Compare(op), operand_types(op, left.ty, element, self.env)?),
            None => {
                let resolved = resolve(name, &[left.ty, element], CallKind::Operator, self.env)?;
                let (Type::BOOL, &[left_type, element_type]) = (resolved.result, &resolved.arguments[..]) else {
                    return Err(error!(WRONG_OBJECT_TYPE, "op ANY/ALL (array) requires operator to yield boolean"));
                };
                (QuantifiedOp::Call(self.for_collation(resolved.function)), (left_type, element_type))
            }
        };
        let left = self.coerce(left, left_type, CastContext::Implicit)?;
        if element.without_modifier() == element_type {
            return Ok(quantified(op, all, left, array));
        }
        Ok(quantified(op, all, left, self.coerce(array, array_of(element_type)?, CastContext::Implicit)?))
    }
}

fn quantified(op: QuantifiedOp, all: bool, left: Expr, array: Expr) -> Expr {
    Expr::new(ExprKind::Quantified { op, all, left: Box::new(left), array: Box::new(array) }, Type::BOOL)
}

/// Returns the array for the items of an `IN` list. A long list of constants becomes one constant, which is smaller,
/// and which the scans that use it can share.
fn list_array(items: Vec<Expr>, ty: Type) -> Expr {
    const CONSTANTS_MIN: usize = 1024;
    if items.len() >= CONSTANTS_MIN
        && let Some(values) = items.iter().map(Expr::constant_value).collect::<Option<Vec<_>>>()
    {
        return Expr::constant(Datum::array(values), ty);
    }
    Expr::new(ExprKind::Array(items), ty)
}

/// An item of an `IN` list.
struct ListItem {
    operand: Operand,
    /// Whether it refers to a column of the innermost query.
    uses_column: bool,
}

impl ListItem {
    /// Returns whether the item depends on no row of any query.
    fn is_independent(&self) -> bool {
        !self.uses_column && matches!(&self.operand, Operand::Value(it) if plan::Node::Expr(it).free_vars().is_empty())
    }
}

/// Returns the type to which PostgreSQL converts the items of an `IN` list that use no column. It does so if there are
/// several, and they can form an array.
fn common_list_type(left: &Operand, items: &[ListItem]) -> Option<Type> {
    let operands = [left].into_iter().chain(items.iter().filter(|item| !item.uses_column).map(|item| &item.operand));
    let types = operands.map(|operand| if let Operand::Value(value) = operand { Some(value.ty) } else { None });
    let types = types.collect::<Option<Vec<_>>>().filter(|types| types.len() > 2)?;
    let common = common_type(&types, "IN", &DefaultFormat).ok()?.without_modifier();
    let is_usable = common != Type::RECORD
        && array_of(common).is_ok()
        && types.iter().all(|ty| can_coerce(*ty, common, CastContext::Implicit));
    is_usable.then_some(common)
}
