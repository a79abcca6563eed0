//! Evaluates expressions.
//!
//! Evaluation is synchronous, but a subquery or a function such as `nextval` has to wait for the KV layer. It cannot be
//! run in advance, because `CASE`, `AND` and `COALESCE` must not evaluate what they do not need. So the evaluator stops
//! with a [`Request`] when it reaches such a node. The executor computes the result, adds it to the [`Results`], and
//! evaluates the expression again from the start. The results of volatile functions are kept in the same way, so every
//! repetition takes the same path.

use std::cmp::Ordering;
use std::sync::Arc;

use rustc_hash::FxHashMap;
use smallvec::SmallVec;

use super::{Call, Comparison, Expr, ExprKind, InLists, QuantifiedOp, Subquery, Var};
use crate::context::{Environment, WorkMeter};
use crate::error::{Result, SqlError, error};
use crate::functions::{Args, Body, Effect, Volatility};
use crate::parse::DEPTH_MAX;
use crate::value::{self, Datum, Field, check_value_size};

/// The reason why an evaluation produced no value.
pub(crate) enum Interrupt<'p> {
    Error(SqlError),
    Request(Box<Request<'p>>),
}

impl From<SqlError> for Interrupt<'_> {
    fn from(error: SqlError) -> Self {
        Self::Error(error)
    }
}

/// A node that the executor must compute.
pub(crate) struct Request<'p> {
    pub(crate) node: &'p Expr,
    pub(crate) work: Work<'p>,
    /// The values of the enclosing `Let` variables. A subquery may use them, so they must be written to their slots.
    pub(crate) locals: Vec<(Var, Datum)>,
}

pub(crate) enum Work<'p> {
    Subquery(&'p Subquery),
    /// The arguments have been evaluated, and are not NULL if the function is strict.
    Effect(Effect, Vec<Datum>),
}

/// The nodes that have been computed for one evaluation of one expression, by their address. An expression has no
/// loops, so each node has at most one result.
#[derive(Default)]
pub(crate) struct Results(FxHashMap<usize, Datum>);

impl Results {
    pub(crate) fn insert(&mut self, node: &Expr, value: Datum) {
        self.0.insert(std::ptr::from_ref(node).addr(), value);
    }

    fn get(&self, node: &Expr) -> Option<Datum> {
        self.0.get(&std::ptr::from_ref(node).addr()).cloned()
    }
}

/// What an expression reads.
#[derive(Clone, Copy)]
pub(crate) struct Inputs<'a> {
    pub(crate) slots: &'a [Datum],
    pub(crate) parameters: &'a [Datum],
    pub(crate) env: &'a Environment,
    /// `None` outside the plan of a statement.
    pub(crate) in_lists: Option<&'a InLists>,
}

impl Expr {
    /// Evaluates the expression, or continues an interrupted evaluation with more `results`.
    pub(crate) fn evaluate<'p>(&'p self, inputs: Inputs<'_>, results: &mut Results) -> Result<Datum, Interrupt<'p>> {
        let steps_max = inputs.env.work.steps().saturating_add(WorkMeter::STEPS_MAX);
        Evaluator { inputs, results, locals: Vec::new(), steps_max }.eval(self)
    }

    /// Evaluates an expression that has no parameters, subqueries or effects. `Var(i)` is `row[i]`.
    pub(crate) fn evaluate_on_row(&self, row: &[Datum], env: &Environment) -> Result<Datum> {
        match self.evaluate(Inputs { slots: row, parameters: &[], env, in_lists: None }, &mut Results::default()) {
            Ok(value) => Ok(value),
            Err(Interrupt::Error(error)) => Err(error),
            Err(Interrupt::Request(_)) => Err(SqlError::unsupported("a subquery or a function with side effects here")),
        }
    }
}

struct Evaluator<'a> {
    inputs: Inputs<'a>,
    results: &'a mut Results,
    locals: Vec<(Var, Datum)>,
    /// The reading of the work meter at which the evaluation fails, because it cannot yield.
    steps_max: usize,
}

type Evaluated<'p, T = Datum> = Result<T, Interrupt<'p>>;

impl Evaluator<'_> {
    /// Evaluates a node. Every value that an expression builds passes through here, and is charged to the statement for
    /// as long as anything keeps it.
    fn eval<'p>(&mut self, expr: &'p Expr) -> Evaluated<'p> {
        let value = self.eval_node(expr)?;
        if !is_shared(expr) {
            self.inputs.env.statement_memory.track(&value)?;
        }
        self.add_work(value.work_steps())?;
        Ok(value)
    }

    /// Evaluates an operand of which only a small part is read.
    fn eval_container<'p>(&mut self, expr: &'p Expr) -> Evaluated<'p> {
        if is_shared(expr) { self.eval_node(expr) } else { self.eval(expr) }
    }

    fn add_work(&self, steps: usize) -> Result<()> {
        self.inputs.env.add_work(steps)?;
        if self.inputs.env.work.steps() > self.steps_max {
            return Err(error!(PROGRAM_LIMIT_EXCEEDED, "an expression needs more than {} steps", WorkMeter::STEPS_MAX)
                .with_hint("Compute its parts as separate columns, or process smaller values."));
        }
        Ok(())
    }

    fn eval_node<'p>(&mut self, expr: &'p Expr) -> Evaluated<'p> {
        Ok(match &expr.kind {
            ExprKind::Constant(value) => value.clone(),
            ExprKind::Literal(literal) => {
                literal.value_in(self.inputs.parameters).ok_or_else(|| SqlError::internal("missing literal"))?.clone()
            }
            ExprKind::Parameter(number) => {
                self.inputs.parameters.get(*number).ok_or_else(|| SqlError::internal("missing parameter"))?.clone()
            }
            ExprKind::Var(var) => match self.locals.iter().rfind(|(local, _)| local == var) {
                Some((_, value)) => value.clone(),
                None => self.inputs.slots[var.0].clone(),
            },
            ExprKind::Call(call) => self.call(expr, call)?,
            ExprKind::Cast { input, explicit } => {
                value::cast(self.eval(input)?, input.ty, expr.ty, *explicit, self.inputs.env)?
            }
            ExprKind::Compare { op, left, right } => {
                compare(&self.eval(left)?, &self.eval(right)?).map(|order| op.holds(order)).into()
            }
            ExprKind::IsDistinct { left, right } => (self.eval(left)? != self.eval(right)?).into(),
            ExprKind::IsNull(input) => self.eval(input)?.is_null().into(),
            ExprKind::Not(input) => match self.eval(input)? {
                Datum::Null => Datum::Null,
                value => (!value.as_bool()?).into(),
            },
            ExprKind::And(args) => connective(false, args.iter().map(|arg| self.eval(arg)))?,
            ExprKind::Or(args) => connective(true, args.iter().map(|arg| self.eval(arg)))?,
            ExprKind::Quantified { op, all, left, array } => self.quantified(*op, *all, left, array)?,
            ExprKind::Case { branches, otherwise } => {
                for (condition, result) in branches {
                    if self.eval(condition)?.is_true() {
                        return self.eval(result);
                    }
                }
                self.eval(otherwise)?
            }
            ExprKind::Coalesce(args) => {
                let mut values = args.iter().map(|arg| self.eval(arg));
                values.find(|value| !matches!(value, Ok(Datum::Null))).transpose()?.unwrap_or_default()
            }
            ExprKind::Let { var, value, body } => {
                let value = self.eval(value)?;
                self.locals.push((*var, value));
                let result = self.eval(body)?;
                self.locals.pop();
                result
            }
            ExprKind::Extreme { greatest, args } => {
                let values = self.eval_all(args)?;
                self.add_work(values.iter().map(Datum::comparison_steps).max().unwrap_or(0) * values.len())?;
                let values = values.into_iter().filter(|value| !value.is_null());
                let better = if *greatest { Ordering::Greater } else { Ordering::Less };
                values.reduce(|best, value| if value.cmp(&best) == better { value } else { best }).unwrap_or_default()
            }
            ExprKind::Array(elements) => checked(Datum::array(self.eval_all(elements)?.into_vec()))?,
            ExprKind::Subscript { array, index } => subscript(&self.eval_container(array)?, &self.eval(index)?)?,
            ExprKind::Slice { array, lower, upper } => self.slice(array, lower.as_deref(), upper.as_deref())?,
            ExprKind::Record(fields) => self.record(fields)?,
            ExprKind::Field { record, position } => match self.eval_container(record)? {
                Datum::Null => Datum::Null,
                record => record.as_record()?.get(*position).map(|field| field.value.clone()).unwrap_or_default(),
            },
            ExprKind::Subquery(subquery) => self.request(expr, Work::Subquery(subquery))?,
        })
    }

    fn eval_all<'p>(&mut self, exprs: &'p [Expr]) -> Evaluated<'p, SmallVec<[Datum; 3]>> {
        let mut values = SmallVec::with_capacity(exprs.len());
        for expr in exprs {
            values.push(self.eval(expr)?);
        }
        Ok(values)
    }

    fn request<'p>(&self, node: &'p Expr, work: Work<'p>) -> Evaluated<'p> {
        let request = || Interrupt::Request(Box::new(Request { node, work, locals: self.locals.clone() }));
        self.results.get(node).ok_or_else(request)
    }

    fn call<'p>(&mut self, node: &'p Expr, call: &'p Call) -> Evaluated<'p> {
        let is_volatile = call.function.volatility == Volatility::Volatile;
        if is_volatile && let Some(value) = self.results.get(node) {
            return Ok(value);
        }
        let values = self.eval_all(&call.args)?;
        if call.function.is_strict && values.iter().any(Datum::is_null) {
            return Ok(Datum::Null);
        }
        let value = match call.function.body {
            Body::Scalar(body) => body(Args { values: &values, types: &call.types, env: self.inputs.env })?,
            Body::Effect(effect) => return self.request(node, Work::Effect(effect, values.into_vec())),
            _ => return Err(SqlError::internal(format!("{} is not a scalar function", call.function.name)).into()),
        };
        if is_volatile {
            self.results.insert(node, value.clone());
        }
        Ok(value)
    }

    fn quantified<'p>(&mut self, op: QuantifiedOp, all: bool, left: &'p Expr, array: &'p Expr) -> Evaluated<'p> {
        let value = self.eval(left)?;
        if op == QuantifiedOp::Compare(if all { Comparison::NotEqual } else { Comparison::Equal })
            && let Some(found) = self.inputs.in_lists.and_then(|lists| lists.contains(array, &value, self.inputs))
        {
            return Ok(if found.is_null() { found } else { (found.is_true() != all).into() });
        }
        let elements = self.eval(array)?;
        if elements.is_null() {
            return Ok(Datum::Null);
        }
        self.add_work(value.comparison_steps().saturating_mul(elements.as_array()?.elements.len()))?;
        let test = |element: &Datum| match op {
            QuantifiedOp::Compare(op) => Ok(compare(&value, element).map(|order| op.holds(order)).into()),
            QuantifiedOp::Call(_) if value.is_null() || element.is_null() => Ok(Datum::Null),
            QuantifiedOp::Call(function) => {
                let (Body::Scalar(body), Some(element_type)) = (function.body, array.ty.element()) else {
                    return Err(SqlError::internal("invalid operator or array in ANY").into());
                };
                self.add_work(value.work_steps())?;
                let (values, types) = ([value.clone(), element.clone()], [left.ty, element_type]);
                Ok(body(Args { values: &values, types: &types, env: self.inputs.env })?)
            }
        };
        connective(!all, elements.as_array()?.elements.iter().map(test))
    }

    fn slice<'p>(&mut self, array: &'p Expr, lower: Option<&'p Expr>, upper: Option<&'p Expr>) -> Evaluated<'p> {
        let array = self.eval(array)?;
        let lower = lower.map_or(Ok(i32::MIN.into()), |lower| self.eval(lower))?;
        let upper = upper.map_or(Ok(i32::MAX.into()), |upper| self.eval(upper))?;
        if [&array, &lower, &upper].into_iter().any(Datum::is_null) {
            return Ok(Datum::Null);
        }
        let (array, wanted) = (array.as_array()?, lower.as_int()?..=upper.as_int()?);
        let numbered = (i64::from(array.lower_bound)..).zip(&array.elements);
        Ok(Datum::array(numbered.filter(|(index, _)| wanted.contains(index)).map(|(_, value)| value.clone()).collect()))
    }

    fn record<'p>(&mut self, fields: &'p [(String, Expr)]) -> Evaluated<'p> {
        let field = |(name, expr): &'p (String, Expr)| {
            Ok(Field { name: name.as_str().into(), ty: expr.ty, value: self.eval(expr)? })
        };
        let record = checked(Datum::Record(fields.iter().map(field).collect::<Evaluated<'p, Arc<_>>>()?))?;
        // A recursive query can add a level in each round, and comparing, writing and dropping a value recurse.
        if record.depth() > DEPTH_MAX {
            return Err(error!(STATEMENT_TOO_COMPLEX, "a record is nested more than {DEPTH_MAX} levels deep").into());
        }
        Ok(record)
    }
}

/// Returns whether the value of `expr` exists already, so that its memory is accounted for.
const fn is_shared(expr: &Expr) -> bool {
    expr.is_constant() || matches!(expr.kind, ExprKind::Parameter(_) | ExprKind::Var(_))
}

/// Limits a composite value. Its parts are shared, so its size could otherwise double in each round of a recursion.
fn checked(value: Datum) -> Result<Datum> {
    check_value_size(value.size_bytes()).map(|()| value)
}

/// Returns the order of two values, or `None` if either is NULL.
fn compare(left: &Datum, right: &Datum) -> Option<Ordering> {
    (!left.is_null() && !right.is_null()).then(|| left.cmp(right))
}

/// Computes `OR` if `decisive` is true and `AND` otherwise, in three-valued logic. Stops at the first decisive value.
fn connective<'p>(decisive: bool, values: impl Iterator<Item = Evaluated<'p>>) -> Evaluated<'p> {
    let mut result = Datum::Bool(!decisive);
    for value in values {
        match value? {
            Datum::Null => result = Datum::Null,
            value if value.as_bool()? == decisive => return Ok(value),
            _ => {}
        }
    }
    Ok(result)
}

fn subscript(array: &Datum, index: &Datum) -> Result<Datum> {
    if array.is_null() || index.is_null() {
        return Ok(Datum::Null);
    }
    let array = array.as_array()?;
    let position = usize::try_from(index.as_int()?.saturating_sub(array.lower_bound.into())).ok();
    Ok(position.and_then(|position| array.elements.get(position)).cloned().unwrap_or_default())
}
