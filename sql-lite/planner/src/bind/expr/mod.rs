//! Scalar expressions (PostgreSQL manual, section 4.2).
//!
//! A quoted literal, NULL or an undeclared parameter is bound with the type `unknown`. Its consumer must convert it
//! (see `coerce`). Aggregates, window functions and set-returning functions are replaced by variables, and the query
//! that they belong to computes those.

mod call;
mod coerce;
mod compare;
mod operator;
mod reference;
mod subquery;

use flotilla_sql_functions::functions::Volatility;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{DeclaredType, DomainUse};
use flotilla_sql_types::value::{CastContext, Category, Datum, Type};
use pg_query::NodeEnum;
use pg_query::protobuf::{
    AArrayExpr, AConst, BoolExpr, BoolExprType, BoolTestType, BooleanTest, CaseExpr, CollateClause, MinMaxOp, Node,
    NullTest, NullTestType, TypeCast, a_const,
};

pub(super) use self::call::INTERVAL_PARTS;
pub(super) use self::compare::{comparison, operand_types};
pub(super) use self::reference::{field, is_star};
use super::Binder;
use super::ast::{self, expect_node};
use super::limits::Limits;
use super::scope::Clause;
use crate::introspection::check_collation;
use crate::plan::{self, Expr, ExprKind, Var};

/// The number of `Let` values that a query remembers for reuse. It keeps the search from being quadratic.
const LOCALS_MAX: usize = 256;

/// The operands that an expression uses several times but must evaluate once.
#[derive(Default)]
struct Lets(Vec<(Var, Expr)>);

impl Lets {
    fn around(self, body: Expr, limits: &Limits) -> Result<Expr> {
        // A row adds a level for each field, but the operands of other constructs are too few to be worth a check.
        let is_long = self.0.len() > 3;
        let expr = self.0.into_iter().rfold(body, |body, (var, value)| {
            let ty = body.ty;
            Expr::new(ExprKind::Let { var, value: Box::new(value), body: Box::new(body) }, ty)
        });
        if is_long { limits.checked(expr) } else { Ok(expr) }
    }
}

impl Binder<'_> {
    /// Binds an expression that makes up a clause of the current query.
    pub(super) fn expr_in(&mut self, clause: Clause, node: &NodeEnum) -> Result<Expr> {
        let outer = std::mem::replace(&mut self.scope.current().clause, clause);
        let expr = self.expr(node)?;
        self.scope.current().clause = outer;
        // Any other expression is checked as a part of its statement.
        if matches!(clause, Clause::Standalone(_)) { self.limits.checked(expr) } else { Ok(expr) }
    }

    /// Binds an optional clause that must be boolean.
    pub(super) fn condition(&mut self, clause: Clause, node: &Option<Box<Node>>) -> Result<Option<Expr>> {
        let Some(node) = ast::optional(node) else { return Ok(None) };
        let expr = self.expr_in(clause, node)?;
        let construct = if clause.name() == "JOIN conditions" { "JOIN/ON" } else { clause.name() };
        self.argument(expr, Type::BOOL, construct).map(Some).map_err(|error| error.at(ast::location(node)))
    }

    pub(super) fn expr(&mut self, node: &NodeEnum) -> Result<Expr> {
        let start = self.trace_position();
        let expr = self
            .nested(|binder| binder.collated(node, |binder| binder.dispatch(node)))
            .map_err(|error| error.at(ast::location(node)))?;
        self.trace_expr(node, &expr, start);
        Ok(expr)
    }

    fn exprs(&mut self, nodes: &[Node]) -> Result<Vec<Expr>> {
        self.items(nodes, |binder, node| binder.expr(ast::content(node)?))
    }

    fn dispatch(&mut self, node: &NodeEnum) -> Result<Expr> {
        match node {
            NodeEnum::AConst(node) => self.constant(node).map(|constant| self.literal_or(constant, node.location)),
            NodeEnum::ParamRef(parameter) => self.parameters.reference(parameter.number),
            NodeEnum::ColumnRef(column) => self.column(column),
            NodeEnum::AIndirection(path) => self.indirection(ast::child(&path.arg)?, &path.indirection),
            NodeEnum::TypeCast(cast) => self.type_cast(cast),
            NodeEnum::CollateClause(collate) => self.collate(collate),
            NodeEnum::AExpr(expr) => self.operator_expr(expr),
            NodeEnum::BoolExpr(expr) => self.connective(expr),
            NodeEnum::NullTest(test) => self.null_test(test),
            NodeEnum::BooleanTest(test) => self.boolean_test(test),
            NodeEnum::FuncCall(call) => self.function_call(call),
            NodeEnum::SqlvalueFunction(function) => self.value_function(function),
            NodeEnum::SubLink(link) => self.sublink(link),
            NodeEnum::CaseExpr(case) => self.without_sets("CASE", |binder| binder.case(case)),
            NodeEnum::CoalesceExpr(expr) => self.without_sets("COALESCE", |binder| binder.coalesce(&expr.args)),
            NodeEnum::MinMaxExpr(expr) => self.extreme(expr.op() == MinMaxOp::IsGreatest, &expr.args),
            NodeEnum::AArrayExpr(array) => self.array(array),
            NodeEnum::RowExpr(row) => {
                let fields = self.row_fields(row)?;
                self.record(fields)
            }
            NodeEnum::SetToDefault(_) => Err(error!(SYNTAX_ERROR, "DEFAULT is not allowed in this context")),
            NodeEnum::CurrentOfExpr(_) => Err(SqlError::unsupported("WHERE CURRENT OF")),
            NodeEnum::GroupingFunc(call) => self.grouping_call(call),
            NodeEnum::NamedArgExpr(_) => Err(SqlError::unsupported("a named argument")),
            NodeEnum::XmlExpr(_) | NodeEnum::XmlSerialize(_) => Err(SqlError::unsupported("XML")),
            _ => Err(SqlError::unsupported("this kind of expression")),
        }
    }

    /// Returns a cheap expression with the value of `expr`, which may be used many times within `lets`.
    fn share(&mut self, expr: Expr, lets: &mut Lets) -> Expr {
        if expr.is_constant() || matches!(expr.kind, ExprKind::Var(_) | ExprKind::Parameter(_)) {
            return expr;
        }
        // Equal values get the same variable. Otherwise an expression would not equal its repetition in `GROUP BY`.
        let locals = &mut self.scope.current().locals;
        let known = locals.iter().find(|(value, _)| *value == expr).map(|(_, var)| *var);
        let var = known.unwrap_or_else(|| self.vars.add_for("value", &expr));
        if known.is_none() && locals.len() < LOCALS_MAX && is_repeatable(&expr) {
            locals.extend(expr.try_clone(self.env).ok().map(|copy| (copy, var)));
        }
        lets.0.push((var, expr));
        self.vars.expr(var)
    }

    fn constant(&mut self, constant: &AConst) -> Result<Expr> {
        Ok(match &constant.val {
            None => Expr::constant(Datum::Null, Type::UNKNOWN),
            Some(a_const::Val::Sval(text)) => Expr::constant(Datum::text(text.sval.as_str()), Type::UNKNOWN),
            Some(a_const::Val::Boolval(value)) => Expr::constant(value.boolval, Type::BOOL),
            Some(a_const::Val::Ival(value)) => Expr::constant(value.ival, Type::INT4),
            Some(a_const::Val::Fval(number)) => match number.fval.parse::<i64>() {
                Ok(value) => Expr::constant(value, if i32::try_from(value).is_ok() { Type::INT4 } else { Type::INT8 }),
                Err(_) => Expr::constant(self.parse_constant(&number.fval, Type::NUMERIC)?, Type::NUMERIC),
            },
            // The empty one is the placeholder of a long list (`parse::lists`), which must never count as a value.
            Some(a_const::Val::Bsval(bits)) if bits.bsval.len() > 1 && !self.is_stored() => {
                Expr::constant(self.parse_constant(&bits.bsval, Type::BIT)?, Type::BIT)
            }
            Some(a_const::Val::Bsval(_)) => return Err(SqlError::unsupported("a bit string")),
        })
    }

    fn type_cast(&mut self, cast: &TypeCast) -> Result<Expr> {
        let name = cast.type_name.as_ref().ok_or_else(ast::malformed)?;
        let node = ast::child(&cast.arg)?;
        let declared = match self.cast_target(name) {
            Err(_) if self.is_own_row_type(node, name) => Type::RECORD.into(),
            target => target.map_err(|error| error.at(name.location))?,
        };
        let ty = declared.ty;
        if let (NodeEnum::AArrayExpr(array), true, Some(element)) = (node, ty.is_array, ty.element()) {
            let elements = self.array_elements(array)?;
            if let Some(used) = declared.domain.filter(|used| used.is_array && !elements.is_empty()) {
                let to = DeclaredType { ty: element, domain: Some(DomainUse { is_array: false, ..used }) };
                let elements = elements.into_iter().map(|value| self.cast_to(value, to)).collect::<Result<_>>()?;
                return Ok(Expr::new(ExprKind::Array(elements), ty));
            }
            let array = Expr::new(ExprKind::Array(self.coerce_all(elements, element, CastContext::Explicit)?), ty);
            return self.with_domain(array, declared.domain);
        }
        let input = self.expr(node)?;
        let location = if input.ty == Type::UNKNOWN { ast::location(node) } else { cast.location };
        self.cast_to(input, declared).map_err(|error| error.at(location))
    }

    /// All text is ordered by its bytes, so a collation changes no value.
    fn collate(&mut self, collate: &CollateClause) -> Result<Expr> {
        let expr = self.expr(ast::child(&collate.arg)?)?;
        if !matches!(expr.ty.element().unwrap_or(expr.ty).category(), Category::String | Category::Unknown) {
            return Err(error!(DATATYPE_MISMATCH, "collations are not supported by type {}", expr.ty.name(self.env)));
        }
        // A view has checked the name already, and its database may have been renamed since.
        if self.relations.current_view().is_some() {
            return Ok(expr);
        }
        check_collation(&collate.collname, self.env).map(|()| expr)
    }

    fn boolean(&mut self, node: &NodeEnum, construct: &str) -> Result<Expr> {
        let expr = self.expr(node)?;
        self.argument(expr, Type::BOOL, construct)
            .and_then(|expr| self.single_valued(expr, format_args!("argument of {construct}")))
            .map_err(|error| error.at(ast::location(node)))
    }

    fn connective(&mut self, expr: &BoolExpr) -> Result<Expr> {
        let mut operands =
            |keyword: &str| self.items(&expr.args, |binder, arg| binder.boolean(ast::content(arg)?, keyword));
        Ok(match expr.boolop() {
            BoolExprType::AndExpr => all(operands("AND")?),
            BoolExprType::OrExpr => any(operands("OR")?),
            _ => all(operands("NOT")?).negate(),
        })
    }

    /// A row is NULL if all its fields are, and is not NULL if none is.
    fn null_test(&mut self, test: &NullTest) -> Result<Expr> {
        let wants_null = test.nulltesttype() == NullTestType::IsNull;
        let check = |expr| if wants_null { is_null(expr) } else { is_null(expr).negate() };
        let mut expr = self.expr(ast::child(&test.arg)?)?;
        if expr.is_constant() {
            expr = self.known(expr)?;
        }
        if self.vars.fields_of(&expr).is_none() {
            return Ok(check(expr));
        }
        let mut lets = Lets::default();
        if !matches!(expr.kind, ExprKind::Record(_)) {
            expr = self.share(expr, &mut lets);
        }
        lets.around(all(self.expand_record(expr)?.into_iter().map(|(_, field)| check(field)).collect()), &self.limits)
    }

    fn boolean_test(&mut self, test: &BooleanTest) -> Result<Expr> {
        let (construct, value, is_negated) = match test.booltesttype() {
            BoolTestType::IsTrue => ("IS TRUE", Some(true), false),
            BoolTestType::IsNotTrue => ("IS NOT TRUE", Some(true), true),
            BoolTestType::IsFalse => ("IS FALSE", Some(false), false),
            BoolTestType::IsNotFalse => ("IS NOT FALSE", Some(false), true),
            BoolTestType::IsUnknown => ("IS UNKNOWN", None, false),
            BoolTestType::IsNotUnknown | BoolTestType::Undefined => ("IS NOT UNKNOWN", None, true),
        };
        let operand = self.boolean(ast::child(&test.arg)?, construct)?;
        let differs = is_distinct(operand, Expr::constant(value, Type::BOOL));
        Ok(if is_negated { differs } else { differs.negate() })
    }

    /// Rejects set-returning functions in a construct that evaluates its operands conditionally.
    fn without_sets(&mut self, construct: &str, bind: impl FnOnce(&mut Self) -> Result<Expr>) -> Result<Expr> {
        let expr = bind(self)?;
        if self.returns_set(&expr) {
            return Err(error!(FEATURE_NOT_SUPPORTED, "set-returning functions are not allowed in {construct}"));
        }
        Ok(expr)
    }

    /// Returns whether `expr` contains a set-returning function of the current query.
    fn returns_set(&mut self, expr: &Expr) -> bool {
        let deferred = &self.scope.current().deferred;
        !deferred.sets.is_empty() && deferred.has_set(&plan::Node::Expr(expr).free_vars())
    }

    /// Returns `expr`, or fails with SQLSTATE 42804 if it returns a set. `subject` names it in the message.
    fn single_valued(&mut self, expr: Expr, subject: impl std::fmt::Display) -> Result<Expr> {
        if self.returns_set(&expr) {
            return Err(error!(DATATYPE_MISMATCH, "{subject} must not return a set"));
        }
        Ok(expr)
    }

    /// Fails with SQLSTATE 0A000 if the `operands` of a strict function or operator include both a set and the constant
    /// NULL. PostgreSQL's planner replaces such a call by NULL, and so loses the rows of the set.
    fn check_set_beside_null<'e>(&mut self, mut operands: impl Iterator<Item = &'e Expr> + Clone) -> Result<()> {
        let has_null = operands.clone().any(|operand| matches!(operand.kind, ExprKind::Constant(Datum::Null)));
        if has_null && operands.any(|operand| self.returns_set(operand)) {
            return Err(SqlError::unsupported("an operation on a set-returning function and the constant NULL"));
        }
        Ok(())
    }

    fn case(&mut self, case: &CaseExpr) -> Result<Expr> {
        let mut lets = Lets::default();
        let mut operand = None;
        if let Some(node) = ast::optional(&case.arg) {
            let value = self.expr(node)?;
            let value = self.known(value)?;
            operand = Some(self.share(value, &mut lets));
        }
        let (mut conditions, mut results) = (Vec::new(), Vec::new());
        self.for_each_item(&case.args, &mut |binder, branch| {
            let branch = expect_node!(branch, CaseWhen)?;
            let when = ast::child(&branch.expr)?;
            conditions.push(match &operand {
                Some(operand) => {
                    let value = binder.expr(when)?;
                    binder.binary("=", operand.clone(), value).map_err(|error| error.at(branch.location))?
                }
                None => binder.boolean(when, "CASE/WHEN")?,
            });
            results.push(binder.expr(ast::child(&branch.result)?)?);
            Ok(())
        })?;
        // PostgreSQL considers the type of the ELSE branch first.
        let otherwise = ast::optional(&case.defresult).map(|node| self.expr(node)).transpose()?;
        results.insert(0, otherwise.unwrap_or_else(|| Expr::constant(Datum::Null, Type::UNKNOWN)));
        let (mut results, ty) = self.unify(results, "CASE")?;
        let otherwise = Box::new(results.remove(0));
        let branches = conditions.into_iter().zip(results).collect();
        lets.around(Expr::new(ExprKind::Case { branches, otherwise }, ty), &self.limits)
    }

    fn coalesce(&mut self, args: &[Node]) -> Result<Expr> {
        let args = self.exprs(args)?;
        let (args, ty) = self.unify(args, "COALESCE")?;
        Ok(Expr::new(ExprKind::Coalesce(args), ty))
    }

    fn extreme(&mut self, greatest: bool, args: &[Node]) -> Result<Expr> {
        let args = self.exprs(args)?;
        let (args, ty) = self.unify(args, if greatest { "GREATEST" } else { "LEAST" })?;
        if !ty.is_comparable() {
            return Err(error!(UNDEFINED_FUNCTION, "could not identify a comparison function for type {ty}"));
        }
        Ok(Expr::new(ExprKind::Extreme { greatest, args }, ty))
    }

    fn array(&mut self, array: &AArrayExpr) -> Result<Expr> {
        let elements = self.array_elements(array)?;
        if elements.is_empty() {
            return Err(error!(INDETERMINATE_DATATYPE, "cannot determine type of empty array")
                .with_hint("Explicitly cast to the desired type, for example ARRAY[]::integer[]."));
        }
        let (elements, ty) = self.unify(elements, "ARRAY")?;
        Ok(Expr::new(ExprKind::Array(elements), array_of(ty)?))
    }

    fn array_elements(&mut self, array: &AArrayExpr) -> Result<Vec<Expr>> {
        let elements = self.exprs(&array.elements)?;
        match elements.iter().find(|element| element.ty.is_array) {
            Some(_) => Err(SqlError::unsupported("a multidimensional array")),
            None => Ok(elements),
        }
    }
}

/// Checks that values of a type can be grouped or sorted. `operator` is "equality" or "ordering".
pub(super) fn check_comparable(ty: Type, operator: &str) -> Result<()> {
    if ty.is_comparable() {
        return Ok(());
    }
    Err(error!(UNDEFINED_FUNCTION, "could not identify an {operator} operator for type {ty}"))
}

/// Returns whether a copy of an expression has the same value, and defines no variables of a plan a second time.
pub(super) fn is_repeatable(expr: &Expr) -> bool {
    let node = plan::Node::Expr(expr);
    !node.descendants().any(|node| matches!(node, plan::Node::Plan(_))) && node.volatility() != Volatility::Volatile
}

fn array_of(element: Type) -> Result<Type> {
    if element.is_array {
        return Err(SqlError::unsupported("a multidimensional array"));
    }
    if element.array().oid() == 0 {
        return Err(error!(UNDEFINED_OBJECT, "could not find array type for data type {element}"));
    }
    Ok(element.array())
}

fn is_null(expr: Expr) -> Expr {
    Expr::new(ExprKind::IsNull(Box::new(expr)), Type::BOOL)
}

fn is_distinct(left: Expr, right: Expr) -> Expr {
    Expr::new(ExprKind::IsDistinct { left: Box::new(left), right: Box::new(right) }, Type::BOOL)
}

fn all(conditions: Vec<Expr>) -> Expr {
    Expr::and(conditions).unwrap_or_else(|| Expr::constant(true, Type::BOOL))
}

fn any(conditions: Vec<Expr>) -> Expr {
    match <[Expr; 1]>::try_from(conditions) {
        Ok([condition]) => condition,
        Err(conditions) => Expr::new(ExprKind::Or(conditions), Type::BOOL),
    }
}

/// Returns `CASE WHEN condition THEN NULL ELSE value END`.
fn null_if(condition: Expr, value: Expr) -> Expr {
    let ty = value.ty;
    let branches = vec![(condition, Expr::constant(Datum::Null, ty))];
    Expr::new(ExprKind::Case { branches, otherwise: Box::new(value) }, ty)
}
