//! Evaluates expressions.
//!
//! Evaluation is synchronous, but a subquery or a function such as `nextval` has to wait for the KV layer. It cannot be
//! run in advance, because `CASE`, `AND` and `COALESCE` must not evaluate what they do not need. So the evaluator stops
//! with a [`Request`] when it reaches such a node. The executor computes the result, adds it to the [`Results`], and
//! evaluates the expression again from the start. The results of volatile functions are kept in the same way, so every
//! repetition takes the same path.

use std::cell::Cell;
use std::cmp::Ordering;
use std::sync::Arc;

use flotilla_sql_functions::context::{Environment, WorkMeter};
use flotilla_sql_functions::functions::{Args, Body, Effect, Volatility};
use flotilla_sql_functions::parse::DEPTH_MAX;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::value::{self, Datum, Field, check_value_size};
use rustc_hash::FxHashMap;
use smallvec::SmallVec;

use super::branches::{INDEXED_BRANCHES_MIN, Positions};
use super::{Call, Comparison, Expr, ExprKind, InLists, QuantifiedOp, Subquery, Var};

/// The steps that an evaluation collects before it adds them to the statement's work meter.
const UNREPORTED_STEPS_MAX: usize = 4 << 10;

/// The reason why an evaluation produced no value.
pub enum Interrupt<'p> {
    Error(SqlError),
    Request(Box<Request<'p>>),
}

impl From<SqlError> for Interrupt<'_> {
    fn from(error: SqlError) -> Self {
        Self::Error(error)
    }
}

impl Interrupt<'_> {
    /// Returns the error for a caller that cannot wait.
    #[cold]
    fn into_error(self) -> SqlError {
        match self {
            Self::Error(error) => error,
            Self::Request(_) => SqlError::unsupported("a subquery or a function with side effects here"),
        }
    }
}

/// A node that the executor must compute.
pub struct Request<'p> {
    pub node: &'p Expr,
    pub work: Work<'p>,
    /// The values of the enclosing `Let` variables. A subquery may use them, so they must be written to their slots.
    pub locals: Vec<(Var, Datum)>,
}

pub enum Work<'p> {
    Subquery(&'p Subquery),
    /// The arguments have been evaluated, and are not NULL if the function is strict.
    Effect(Effect, Vec<Datum>),
}

/// The nodes that have been computed for one evaluation of one expression, by their address. An expression has no
/// loops, so each node has at most one result.
#[derive(Default)]
pub struct Results(FxHashMap<usize, Datum>);

impl Results {
    pub fn insert(&mut self, node: &Expr, value: Datum) {
        self.0.insert(std::ptr::from_ref(node).addr(), value);
    }

    fn get(&self, node: &Expr) -> Option<Datum> {
        self.0.get(&std::ptr::from_ref(node).addr()).cloned()
    }
}

/// What an expression reads.
#[derive(Clone, Copy)]
pub struct Inputs<'a> {
    pub slots: &'a [Datum],
    pub parameters: &'a [Datum],
    pub env: &'a Environment,
    /// `None` outside the plan of a statement.
    pub in_lists: Option<&'a InLists>,
}

impl Expr {
    /// Evaluates the expression, or continues an interrupted evaluation with more `results`.
    pub fn evaluate<'p>(&'p self, inputs: Inputs<'_>, results: &mut Results) -> Result<Datum, Interrupt<'p>> {
        let mut evaluator = Evaluator::new(inputs, results);
        let value = evaluator.eval(self)?;
        inputs.env.add_work(evaluator.unreported.get())?;
        Ok(value)
    }

    /// Evaluates an expression for which [`Self::is_immediate`] holds.
    #[inline]
    pub fn evaluate_now(&self, inputs: Inputs<'_>) -> Result<Datum> {
        if let ExprKind::Var(var) = self.kind {
            inputs.env.work.add(inputs.slots[var.0].work_steps());
            return Ok(inputs.slots[var.0].clone());
        }
        self.evaluate(inputs, &mut Results::default()).map_err(Interrupt::into_error)
    }

    /// Returns whether a condition for which [`Self::is_immediate`] holds is true.
    #[inline]
    pub fn holds_now(&self, inputs: Inputs<'_>) -> Result<bool> {
        let mut results = Results::default();
        let mut evaluator = Evaluator::new(inputs, &mut results);
        let truth = evaluator.test(self).map_err(Interrupt::into_error)?;
        inputs.env.add_work(evaluator.unreported.get())?;
        Ok(truth == Some(true))
    }

    /// Returns whether an evaluation never has to wait, because there is no subquery and no function with an effect.
    pub fn is_immediate(&self) -> bool {
        // Every execution asks, so the common nodes avoid the list that `operands` allocates.
        match &self.kind {
            ExprKind::Subquery(_) => false,
            ExprKind::Call(call) => {
                matches!(call.function.body, Body::Scalar(_)) && call.args.iter().all(Self::is_immediate)
            }
            ExprKind::Compare { left, right, .. } => left.is_immediate() && right.is_immediate(),
            ExprKind::Cast { input, .. } | ExprKind::IsNull(input) | ExprKind::Not(input) => input.is_immediate(),
            ExprKind::And(args) | ExprKind::Or(args) => args.iter().all(Self::is_immediate),
            ExprKind::Folded { .. } => true,
            _ => self.operands().into_iter().all(Self::is_immediate),
        }
    }

    /// Evaluates an expression that has no parameters, subqueries or effects. `Var(i)` is `row[i]`.
    pub fn evaluate_on_row(&self, row: &[Datum], env: &Environment) -> Result<Datum> {
        self.evaluate_now(Inputs { slots: row, parameters: &[], env, in_lists: None })
    }
}

struct Evaluator<'a> {
    inputs: Inputs<'a>,
    results: &'a mut Results,
    locals: Vec<(Var, Datum)>,
    /// The reading of the work meter at which the evaluation fails, because it cannot yield.
    steps_max: usize,
    /// The steps that have not been added to the work meter yet.
    unreported: Cell<usize>,
}

type Evaluated<'p, T = Datum> = Result<T, Interrupt<'p>>;

impl<'a> Evaluator<'a> {
    #[inline]
    fn new(inputs: Inputs<'a>, results: &'a mut Results) -> Self {
        let steps_max = inputs.env.work.steps().saturating_add(WorkMeter::STEPS_MAX);
        Self { inputs, results, locals: Vec::new(), steps_max, unreported: Cell::new(0) }
    }

    /// Evaluates a node. Every value that an expression builds passes through here, and is charged to the statement for
    /// as long as anything keeps it.
    #[inline]
    fn eval<'p>(&mut self, expr: &'p Expr) -> Evaluated<'p> {
        let Some(value) = self.existing(expr) else { return self.compute(expr) };
        self.add_work(value.work_steps())?;
        Ok(value.clone())
    }

    /// Returns the value of a variable, a parameter or a constant, without a copy.
    #[inline]
    fn existing<'e>(&self, expr: &'e Expr) -> Option<&'e Datum>
    where
        'a: 'e,
    {
        match &expr.kind {
            ExprKind::Var(var) if self.locals.is_empty() => self.inputs.slots.get(var.0),
            ExprKind::Constant(value) => Some(value),
            ExprKind::Literal(literal) => literal.value_in(self.inputs.parameters),
            ExprKind::Parameter(number) => self.inputs.parameters.get(*number),
            ExprKind::Folded { slot, .. } => self.inputs.in_lists?.folded(*slot),
            _ => None,
        }
    }

    /// Evaluates a condition, which is `None` for NULL. Most conditions need no [`Datum`] for any of their nodes.
    fn test<'p>(&mut self, expr: &'p Expr) -> Evaluated<'p, Option<bool>> {
        match &expr.kind {
            ExprKind::Compare { op, left, right } => {
                let (left_value, right_value);
                let left = match self.existing(left) {
                    Some(value) => value,
                    None => {
                        left_value = self.compute(left)?;
                        &left_value
                    }
                };
                let right = match self.existing(right) {
                    Some(value) => value,
                    None => {
                        right_value = self.compute(right)?;
                        &right_value
                    }
                };
                self.add_work(left.work_steps() + right.work_steps())?;
                Ok(compare(left, right).map(|order| op.holds(order)))
            }
            ExprKind::Not(input) => Ok(self.test(input)?.map(|holds| !holds)),
            ExprKind::Or(args) if args.len() >= INDEXED_BRANCHES_MIN => self.long_or(expr, args),
            ExprKind::And(args) | ExprKind::Or(args) => {
                connective(matches!(expr.kind, ExprKind::Or(_)), args.iter().map(|arg| self.test(arg)))
            }
            _ => Ok(truth(&self.eval(expr)?)?),
        }
    }

    fn compute<'p>(&mut self, expr: &'p Expr) -> Evaluated<'p> {
        // Unwrapping the result and wrapping it again would cost as much as an arithmetic operator does.
        let result = self.eval_node(expr);
        if let Ok(value) = &result {
            if !value.is_inline() && !is_shared(expr) {
                self.inputs.env.statement_memory.track(value)?;
            }
            self.add_work(value.work_steps())?;
            // Functions and casts add their own work to the meter.
            if matches!(expr.kind, ExprKind::Call(_) | ExprKind::Cast { .. }) {
                self.report_work()?;
            }
        }
        result
    }

    /// Evaluates an operand of which only a small part is read.
    fn eval_container<'p>(&mut self, expr: &'p Expr) -> Evaluated<'p> {
        if is_shared(expr) { self.eval_node(expr) } else { self.eval(expr) }
    }

    #[inline]
    fn add_work(&self, steps: usize) -> Result<()> {
        self.unreported.set(self.unreported.get().saturating_add(steps));
        if self.unreported.get() < UNREPORTED_STEPS_MAX { Ok(()) } else { self.report_work() }
    }

    #[inline]
    fn report_work(&self) -> Result<()> {
        self.inputs.env.add_work(self.unreported.take())?;
        if self.inputs.env.work.steps() > self.steps_max {
            return Err(too_many_steps());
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
            ExprKind::Call(call) => return self.call(expr, call),
            ExprKind::Cast { input, explicit } => {
                value::cast(self.eval(input)?, input.ty, expr.ty, *explicit, self.inputs.env)?
            }
            ExprKind::Compare { .. } | ExprKind::Not(_) | ExprKind::And(_) | ExprKind::Or(_) => self.test(expr)?.into(),
            ExprKind::Domain { input, domain } => {
                let value = self.eval(input)?;
                domain.check(&value, self.inputs.env)?;
                value
            }
            ExprKind::IsDistinct { left, right } => (self.eval(left)? != self.eval(right)?).into(),
            ExprKind::IsNull(input) => self.eval(input)?.is_null().into(),
            ExprKind::Quantified { op, all, left, array } => self.quantified(*op, *all, left, array)?,
            ExprKind::Case { branches, otherwise } if branches.len() >= INDEXED_BRANCHES_MIN => {
                self.long_case(expr, branches, otherwise)?
            }
            ExprKind::Case { branches, otherwise } => {
                for (condition, result) in branches {
                    if self.test(condition)? == Some(true) {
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
            ExprKind::Decorrelated { value, .. } => self.eval(value)?,
            ExprKind::Folded { slot, value } => match self.inputs.in_lists.and_then(|lists| lists.folded(*slot)) {
                Some(value) => value.clone(),
                None => self.fold(*slot, value)?,
            },
        })
    }

    fn eval_all<'p>(&mut self, exprs: &'p [Expr]) -> Evaluated<'p, SmallVec<Datum, 3>> {
        let mut values = SmallVec::with_capacity(exprs.len());
        for expr in exprs {
            values.push(self.eval(expr)?);
        }
        Ok(values)
    }

    /// Returns those of the `count` branches of an `OR` or `CASE` whose conditions may be true. Also returns whether
    /// one of the others may be NULL instead of false.
    fn candidates(&mut self, expr: &Expr, count: usize) -> Result<(Positions, bool)> {
        let index = self.inputs.in_lists.map_or(Ok(None), |lists| lists.branch_index(expr, self.inputs))?;
        let found = index.and_then(|index| {
            // A cast that fails may be in a branch that is never reached.
            let values = self.eval_all(&index.keys).ok()?;
            Some((index.candidates(&values), values.iter().any(Datum::is_null)))
        });
        Ok(found.unwrap_or_else(|| ((0..count).collect(), false)))
    }

    #[inline(never)]
    fn long_or<'p>(&mut self, expr: &'p Expr, args: &'p [Expr]) -> Evaluated<'p, Option<bool>> {
        let (candidates, may_be_null) = self.candidates(expr, args.len())?;
        let result = connective(true, candidates.into_iter().map(|at| self.test(&args[at])))?;
        if may_be_null && result == Some(false) {
            for arg in args {
                if self.test(arg)?.is_none() {
                    return Ok(None);
                }
            }
        }
        Ok(result)
    }

    #[inline(never)]
    fn long_case<'p>(&mut self, expr: &'p Expr, branches: &'p [(Expr, Expr)], otherwise: &'p Expr) -> Evaluated<'p> {
        for at in self.candidates(expr, branches.len())?.0 {
            if self.eval(&branches[at].0)?.is_true() {
                return self.eval(&branches[at].1);
            }
        }
        self.eval(otherwise)
    }

    /// Computes and keeps the value of an [`ExprKind::Folded`].
    #[inline(never)]
    fn fold<'p>(&mut self, slot: usize, expr: &'p Expr) -> Evaluated<'p> {
        // The caller may be building one of the hash tables, and then holds their lock.
        let lists = self.inputs.in_lists.take();
        let value = self.eval(expr);
        self.inputs.in_lists = lists;
        if let (Some(lists), Ok(value)) = (lists, &value) {
            lists.keep_folded(slot, value);
        }
        value
    }

    fn request<'p>(&self, node: &'p Expr, work: Work<'p>) -> Evaluated<'p> {
        let request = || Interrupt::Request(Box::new(Request { node, work, locals: self.locals.clone() }));
        self.results.get(node).ok_or_else(request)
    }

    fn call<'p>(&mut self, node: &'p Expr, call: &'p Call) -> Evaluated<'p> {
        let is_volatile = match call.function.volatility {
            Volatility::Immutable => false,
            // A repetition must not see the effect of a later `set_config` in the same expression.
            Volatility::Stable => call.function.name == "current_setting",
            Volatility::Volatile => true,
        };
        if is_volatile && let Some(value) = self.results.get(node) {
            return Ok(value);
        }
        // Moving a list out of `eval_all` would cost as much as most operators do.
        let (pair, list);
        let values: &[Datum] = if let [left, right] = &call.args[..] {
            pair = [self.eval(left)?, self.eval(right)?];
            &pair
        } else {
            list = self.eval_all(&call.args)?;
            &list
        };
        if call.function.is_strict && values.iter().any(Datum::is_null) {
            return Ok(Datum::Null);
        }
        let value = match call.function.body {
            Body::Scalar(body) => body(Args { values, types: &call.types, env: self.inputs.env })?,
            Body::Effect(effect) => return self.request(node, Work::Effect(effect, values.to_vec())),
            _ => return Err(SqlError::internal(format!("{} is not a scalar function", call.function.name)).into()),
        };
        if is_volatile {
            self.results.insert(node, value.clone());
        }
        Ok(value)
    }

    /// Returns the result of `value = ANY (array)` if there is a hash table for it.
    fn search_list(&self, array: &Expr, value: &Datum) -> Result<Option<Datum>> {
        let Some(lists) = self.inputs.in_lists else { return Ok(None) };
        match array.kind {
            ExprKind::Var(_) => {
                self.existing(array).map_or(Ok(None), |list| lists.variable_contains(array, list, value, self.inputs))
            }
            _ => lists.contains(array, value, self.inputs),
        }
    }

    fn quantified<'p>(&mut self, op: QuantifiedOp, all: bool, left: &'p Expr, array: &'p Expr) -> Evaluated<'p> {
        let value = self.eval(left)?;
        if op == QuantifiedOp::Compare(if all { Comparison::NotEqual } else { Comparison::Equal })
            && let Some(found) = self.search_list(array, &value)?
        {
            return Ok(if found.is_null() { found } else { (found.is_true() != all).into() });
        }
        let elements = self.eval(array)?;
        if elements.is_null() {
            return Ok(Datum::Null);
        }
        self.add_work(value.comparison_steps().saturating_mul(elements.as_array()?.elements.len()))?;
        let test = |element: &Datum| match op {
            QuantifiedOp::Compare(op) => Ok(compare(&value, element).map(|order| op.holds(order))),
            QuantifiedOp::Call(_) if value.is_null() || element.is_null() => Ok(None),
            QuantifiedOp::Call(function) => {
                let (Body::Scalar(body), Some(element_type)) = (function.body, array.ty.element()) else {
                    return Err(SqlError::internal("invalid operator or array in ANY").into());
                };
                self.add_work(value.work_steps())?;
                self.report_work()?;
                let (values, types) = ([value.clone(), element.clone()], [left.ty, element_type]);
                Ok(truth(&body(Args { values: &values, types: &types, env: self.inputs.env })?)?)
            }
        };
        connective(!all, elements.as_array()?.elements.iter().map(test)).map(Datum::from)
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

#[cold]
fn too_many_steps() -> SqlError {
    error!(PROGRAM_LIMIT_EXCEEDED, "an expression needs more than {} steps", WorkMeter::STEPS_MAX)
        .with_hint("Compute its parts as separate columns, or process smaller values.")
}

/// Returns whether the value of `expr` exists already, so that its memory is accounted for.
const fn is_shared(expr: &Expr) -> bool {
    expr.is_constant() || matches!(expr.kind, ExprKind::Parameter(_) | ExprKind::Var(_) | ExprKind::Folded { .. })
}

/// Limits a composite value. Its parts are shared, so its size could otherwise double in each round of a recursion.
fn checked(value: Datum) -> Result<Datum> {
    check_value_size(value.size_bytes()).map(|()| value)
}

/// Returns the order of two values, or `None` if either is NULL.
#[inline]
fn compare(left: &Datum, right: &Datum) -> Option<Ordering> {
    match (left, right) {
        // `Datum::cmp` is too large to be inlined.
        (Datum::Int(a), Datum::Int(b)) | (Datum::Timestamp(a), Datum::Timestamp(b)) => Some(a.cmp(b)),
        (Datum::Date(a), Datum::Date(b)) => Some(a.cmp(b)),
        (Datum::Null, _) | (_, Datum::Null) => None,
        _ => Some(left.cmp(right)),
    }
}

/// Returns the value of a boolean, or `None` for NULL.
#[inline]
fn truth(value: &Datum) -> Result<Option<bool>> {
    if value.is_null() { Ok(None) } else { value.as_bool().map(Some) }
}

/// Computes `OR` if `decisive` is true and `AND` otherwise, in three-valued logic. Stops at the first decisive value.
#[inline]
fn connective<'p>(
    decisive: bool,
    values: impl Iterator<Item = Evaluated<'p, Option<bool>>>,
) -> Evaluated<'p, Option<bool>> {
    let mut result = Some(!decisive);
    for value in values {
        match value? {
            None => result = None,
            Some(value) if value == decisive => return Ok(Some(value)),
            Some(_) => {}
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
