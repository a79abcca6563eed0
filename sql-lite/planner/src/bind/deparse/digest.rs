//! Hashes bound expressions and plans, so that a definition has the same hash as PostgreSQL's form of it.
//!
//! That form may change the nesting and order within `AND` and `OR`, the place of a negation, whether a list is an
//! array, and whether an operand is shared or repeated. It spells out implicit casts, and casts an array constructor
//! element by element. Everything else counts.
//!
//! The numbers of variables differ between two plans. A variable therefore has the hash of whatever produces it, as in
//! a compiler's value numbering.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::mem::discriminant;
use std::sync::Arc;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::function_id;
use flotilla_sql_types::error::{Result, SqlError};
use flotilla_sql_types::value::{BaseType, Datum, DefaultFormatIn, Type, cast, to_text};

use crate::plan::{
    AggregateCall, Call, Cell, Comparison, CteId, Expand, Expr, ExprKind, FrameBound, Plan, QuantifiedOp, Scan,
    SortKey, Subquery, SubqueryKind, ValueRows, Var, Window,
};

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Digest {
    is_negated: bool,
    /// The sum of the hashes of the operands of an `OR`. Anything else counts as an `OR` with one operand.
    sum: u64,
}

impl Digest {
    const NULL: Self = Self { is_negated: false, sum: 1 };

    fn of(value: impl Hash) -> Self {
        let mut hasher = DefaultHasher::new();
        value.hash(&mut hasher);
        Self { is_negated: false, sum: hasher.finish() }
    }

    const fn negated_if(self, condition: bool) -> Self {
        Self { is_negated: self.is_negated != condition, ..self }
    }

    fn constant(value: &Datum, ty: Type, env: &Environment) -> Result<Self> {
        if value.is_null() {
            return Ok(Self::NULL);
        }
        Ok(Self::of((to_text(value, ty, &DefaultFormatIn(env))?, ty.without_modifier())))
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

/// The digest of a value, in a form to which casts can still be applied.
enum Value {
    Whole(Digest),
    /// The elements of an array constructor.
    Elements(Vec<Digest>),
}

impl Value {
    fn digest(self) -> Digest {
        match self {
            Self::Whole(digest) => digest,
            Self::Elements(elements) => Digest::of(elements),
        }
    }

    fn cast(self, to: Type, explicit: bool) -> Self {
        // Only a cast to a type with a modifier behaves differently if it is explicit.
        let truncates = explicit && to.modifier >= 0;
        let cast = |input, to: Type| if input == Digest::NULL { input } else { Digest::of((input, to, truncates)) };
        match (self, to.element()) {
            (Self::Elements(elements), Some(to)) => Self::Elements(elements.iter().map(|it| cast(*it, to)).collect()),
            (value, _) => Self::Whole(cast(value.digest(), to)),
        }
    }
}

/// Hashes one expression or query.
pub(super) struct Digester<'a> {
    vars: BTreeMap<Var, Digest>,
    ctes: BTreeMap<CteId, Digest>,
    /// For each column of a scan that is not in the primary key, the variables of that key.
    primary_keys: BTreeMap<Var, Arc<[Var]>>,
    /// The sides of the joins and the subqueries that enclose the current node. It tells two scans of a table apart.
    place: Digest,
    has_field_names: bool,
    env: &'a Environment,
}

impl<'a> Digester<'a> {
    /// The names of the fields of records count only with `has_field_names`.
    pub(super) fn new(has_field_names: bool, env: &'a Environment) -> Self {
        Self {
            vars: BTreeMap::new(),
            ctes: BTreeMap::new(),
            primary_keys: BTreeMap::new(),
            place: Digest::default(),
            has_field_names,
            env,
        }
    }

    /// A variable that nothing has produced is a column of the table of a stored expression.
    fn var(&self, var: Var) -> Digest {
        self.vars.get(&var).copied().unwrap_or_else(|| Digest::of(var))
    }

    fn var_set(&self, vars: &[Var]) -> BTreeSet<Digest> {
        vars.iter().map(|var| self.var(*var)).collect()
    }

    pub(super) fn expr(&mut self, expr: &Expr) -> Result<Digest> {
        self.value(expr).map(Value::digest)
    }

    fn exprs<'e>(&mut self, exprs: impl IntoIterator<Item = &'e Expr>) -> Result<Vec<Digest>> {
        exprs.into_iter().map(|expr| self.expr(expr)).collect()
    }

    fn value(&mut self, expr: &Expr) -> Result<Value> {
        self.env.add_work(size_of::<Expr>())?;
        let expr = expr.without_relabeling();
        Ok(Value::Whole(match &expr.kind {
            ExprKind::Cast { input, explicit } => {
                // A literal that takes the domain of another operand is written with a cast to it.
                let explicit = *explicit && !self.fits(input, expr.ty);
                return Ok(self.value(input)?.cast(expr.ty, explicit));
            }
            // So is a literal that is compared with an array of a domain, which `verify` checks separately.
            ExprKind::Domain { input, domain } if domain.used.is_array && without_modifier(input).is_constant() => {
                self.expr(without_modifier(input))?
            }
            ExprKind::Domain { input, domain } => Digest::of((self.expr(domain_input(input))?, domain.used.id)),
            ExprKind::Array(elements) => return self.exprs(elements).map(Value::Elements),
            ExprKind::Constant(value) => Digest::constant(value, expr.ty, self.env)?,
            ExprKind::Var(var) => self.var(*var),
            ExprKind::Let { var, value, body } => {
                let value = self.expr(value)?;
                self.vars.insert(*var, value);
                self.expr(body)?
            }
            ExprKind::Quantified { op: QuantifiedOp::Compare(op), all, left, array } => {
                let left = self.expr(left)?;
                let tests = self.items(array, *all)?.into_iter().map(|item| Digest::comparison(*op, left, item));
                Digest::connective(*all, &tests.collect::<Vec<_>>())
            }
            ExprKind::Subquery(subquery) => self.subquery(subquery)?,
            // The grammar makes a sign part of the number that follows it.
            ExprKind::Call(call) => match is_signed_constant(expr).then(|| expr.evaluate_on_row(&[], self.env)) {
                Some(Ok(value)) => Digest::constant(&value, expr.ty, self.env)?,
                _ => self.call(call)?,
            },
            _ => self.operation(expr)?,
        }))
    }

    /// Returns whether `expr` is a constant that a cast to `to` does not truncate.
    fn fits(&self, expr: &Expr, to: Type) -> bool {
        let ExprKind::Constant(value) = &expr.kind else { return false };
        // Padding could take much memory, and fails for the same lengths.
        let to = if to.base == BaseType::Bpchar { Type { base: BaseType::Varchar, ..to } } else { to };
        to.base != BaseType::Varchar || cast(value.clone(), expr.ty, to, false, self.env).is_ok()
    }

    /// Returns the items of the array of `ANY` or `ALL`, or one digest for all of them if they are not known.
    fn items(&mut self, array: &Expr, all: bool) -> Result<Vec<Digest>> {
        let array = array.without_relabeling();
        if let (ExprKind::Constant(Datum::Array(items)), Some(ty)) = (&array.kind, array.ty.element()) {
            return items.elements.iter().map(|item| Digest::constant(item, ty, self.env)).collect();
        }
        Ok(match self.value(array)? {
            Value::Elements(items) => items,
            Value::Whole(array) => vec![Digest::of((all, array))],
        })
    }

    fn call(&mut self, call: &Call) -> Result<Digest> {
        let (name, mut args) = (call.function.name, self.exprs(&call.args)?);
        // The field is written as a keyword, which loses its case.
        if let ("extract", [Expr { kind: ExprKind::Constant(Datum::Text(field)), .. }, _]) = (name, &call.args[..]) {
            args[0] = Digest::of(field.to_ascii_lowercase());
        }
        let types: Vec<Type> = call.types.iter().map(|ty| ty.without_modifier()).collect();
        Ok(Digest::of((name, function_id(call.function), types, args)))
    }

    fn operation(&mut self, expr: &Expr) -> Result<Digest> {
        let operands = self.exprs(expr.operands())?;
        let with = |detail: Digest| Digest::of((discriminant(&expr.kind), detail, &operands));
        Ok(match (&expr.kind, &operands[..]) {
            (ExprKind::And(_), _) => Digest::connective(true, &operands),
            (ExprKind::Or(_), _) => Digest::connective(false, &operands),
            (ExprKind::Not(_), &[input]) => input.negated_if(true),
            (ExprKind::IsNull(_), &[input]) => input.null_test(),
            (ExprKind::IsDistinct { .. }, &[Digest::NULL, input] | &[input, Digest::NULL]) => {
                input.null_test().negated_if(true)
            }
            (ExprKind::Compare { op, .. }, &[left, right]) => Digest::comparison(*op, left, right),
            (ExprKind::Quantified { op: QuantifiedOp::Call(op), all, .. }, _) => {
                with(Digest::of((function_id(op), all)))
            }
            (ExprKind::Record(fields), _) if self.has_field_names => {
                // As in PostgreSQL, the second column of a subquery that has the same name gets a number.
                let stems = fields.iter().map(|(name, _)| name.trim_end_matches(|c| matches!(c, '_' | '0'..='9')));
                with(Digest::of(stems.collect::<Vec<_>>()))
            }
            (ExprKind::Extreme { greatest, .. }, _) => with(Digest::of(greatest)),
            (ExprKind::Slice { lower, .. }, _) => with(Digest::of(lower.is_some())),
            (ExprKind::Field { position, .. }, _) => with(Digest::of(position)),
            _ => with(Digest::NULL),
        })
    }

    fn subquery(&mut self, subquery: &Subquery) -> Result<Digest> {
        let rows = self.plan_in("subquery", &subquery.plan)?;
        let result = match &subquery.kind {
            SubqueryKind::Exists => Digest::NULL,
            SubqueryKind::Scalar(var) | SubqueryKind::Array(var) => self.var(*var),
            SubqueryKind::Any(test) => self.expr(test)?,
        };
        Ok(Digest::of((discriminant(&subquery.kind), rows, result)))
    }

    /// Hashes a plan with the variables that are its result.
    pub(super) fn query(&mut self, plan: &Plan, columns: &[Var]) -> Result<Digest> {
        Ok(Digest::of((self.plan(plan)?, columns.iter().map(|var| self.var(*var)).collect::<Vec<_>>())))
    }

    fn plan_in(&mut self, place: &str, plan: &Plan) -> Result<Digest> {
        let outer = self.place;
        self.place = Digest::of((outer, place));
        let digest = self.plan(plan);
        self.place = outer;
        digest
    }

    /// Records that `var` is the result `which` of a node that has the digest `rows`.
    fn define(&mut self, var: Var, rows: Digest, which: impl Hash) {
        self.vars.insert(var, Digest::of((self.place, rows, which)));
    }

    /// Defines the variables of `plan` by their positions, and returns the digest of `source`.
    fn define_columns(&mut self, plan: &Plan, source: impl Hash) -> Digest {
        let rows = Digest::of(source);
        plan.produced_vars().into_iter().enumerate().for_each(|(position, var)| self.define(var, rows, position));
        rows
    }

    /// Hashes what determines the rows of a plan, and defines its variables.
    fn plan(&mut self, plan: &Plan) -> Result<Digest> {
        self.env.add_work(size_of::<Plan>())?;
        let content = match plan {
            Plan::Compute { input, exprs } => {
                let rows = self.plan(input)?;
                for (var, expr) in exprs {
                    let value = self.expr(expr)?;
                    self.vars.insert(*var, value);
                }
                return Ok(rows);
            }
            Plan::Window(window) => return self.window(window),
            Plan::Values { rows, .. } => self.values(rows).map(|rows| self.define_columns(plan, rows))?,
            Plan::Scan(scan) => {
                self.record_primary_key(scan);
                self.define_columns(plan, scan.table.header.id)
            }
            Plan::VirtualScan { table, .. } => self.define_columns(plan, table),
            Plan::CteScan { cte, .. } => self.define_columns(plan, self.ctes.get(cte).copied()),
            Plan::Filter { input, predicate } => Digest::of((self.plan(input)?, self.expr(predicate)?)),
            Plan::ProjectSet { input, calls, ordinality } => {
                let rows = self.plan(input)?;
                for (var, call) in calls {
                    self.call(call).map(|call| self.define(*var, rows, call))?;
                }
                ordinality.iter().for_each(|var| self.define(*var, rows, "ordinality"));
                Digest::of((rows, self.var_set(&plan.produced_vars())))
            }
            Plan::Join(join) => {
                let inputs = (self.plan_in("left", &join.left)?, self.plan_in("right", &join.right)?);
                let condition = self.expr(join.condition.as_ref().unwrap_or(&Expr::constant(true, Type::BOOL)))?;
                Digest::of((discriminant(&join.kind), inputs, condition))
            }
            Plan::Expand(expand) => self.expand(expand)?,
            Plan::Aggregate { input, group_by, aggregates } => {
                let rows = Digest::of((self.plan(input)?, self.grouping_keys(group_by)));
                self.define_calls(aggregates, rows).map(|()| rows)?
            }
            Plan::Distinct { input, on } => Digest::of((self.plan(input)?, self.var_set(on))),
            Plan::Sort { input, keys } => Digest::of((self.plan(input)?, self.order(keys))),
            Plan::Limit { input, offset, count, ties } => {
                Digest::of((self.plan(input)?, self.exprs(offset)?, self.exprs(count)?, self.var_set(ties)))
            }
            Plan::SetOperation { op, all, inputs, .. } => {
                let inputs = inputs.iter().map(|it| self.query(&it.plan, &it.columns)).collect::<Result<Vec<_>>>()?;
                self.define_columns(plan, (discriminant(op), all, inputs))
            }
            Plan::With { ctes, input } => {
                for cte in ctes {
                    let body = self.query(&cte.body.plan, &cte.body.columns)?;
                    self.ctes.insert(cte.id, Digest::of((&cte.name, cte.is_marked_materialized, body)));
                }
                self.plan(input)?
            }
            Plan::Recursive(union) => {
                let initial = self.query(&union.initial.plan, &union.initial.columns)?;
                self.ctes.insert(union.working_table, initial);
                let step = self.query(&union.step.plan, &union.step.columns)?;
                self.define_columns(plan, (union.all, initial, step))
            }
            Plan::Barrier { input, view } => Digest::of((self.plan(input)?, view)),
            Plan::Lock { input, targets } => {
                let rows = self.plan(input)?;
                let locks = targets.iter().map(|it| Digest::of((self.var_set(&it.key), it.strength, it.wait)));
                Digest::of((rows, locks.collect::<BTreeSet<_>>()))
            }
            Plan::Gather { .. } | Plan::Modify(_) => return Err(SqlError::internal("a view has an unexpected plan")),
        };
        Ok(Digest::of((discriminant(plan), content)))
    }

    fn record_primary_key(&mut self, scan: &Scan) {
        let ids: Vec<_> = scan.table.primary_index().key_columns().collect();
        let is_key = |position: usize| ids.contains(&scan.table.columns[position].id);
        let key: Arc<[Var]> =
            scan.columns.iter().filter(|(position, _)| is_key(*position)).map(|(_, var)| *var).collect();
        let others = scan.columns.iter().filter(|(position, _)| !is_key(*position));
        self.primary_keys.extend(others.map(|(_, var)| (*var, Arc::clone(&key))));
    }

    /// Leaves out the columns that a primary key in `group_by` determines. The binder adds those that are used outside
    /// of a key, and a cast that is spelled out can make such a use match a key.
    fn grouping_keys(&self, group_by: &[Var]) -> BTreeSet<Digest> {
        let all: BTreeSet<Var> = group_by.iter().copied().collect();
        let is_dependent =
            |var: Var| self.primary_keys.get(&var).is_some_and(|key| key.iter().all(|it| all.contains(it)));
        group_by.iter().filter(|var| !is_dependent(**var)).map(|var| self.var(*var)).collect()
    }

    fn values(&mut self, rows: &ValueRows) -> Result<Digest> {
        let mut digest = Digest::of(self.exprs(rows.plain().iter().flatten())?);
        for position in rows.plain().len()..rows.len() {
            for cell in rows.unpack(position)? {
                let value = match cell {
                    Cell::Constant(value, ty) => Digest::constant(&value, ty, self.env)?,
                    // Once the sign is part of the number, the value is packed.
                    Cell::Expr(expr) => match is_cast_constant(expr).then(|| expr.evaluate_on_row(&[], self.env)) {
                        Some(Ok(value)) => Digest::constant(&value, expr.ty, self.env)?,
                        _ => self.expr(expr)?,
                    },
                };
                digest = Digest::of((digest, value));
            }
        }
        Ok(digest)
    }

    /// A key that repeats an earlier one has no effect.
    fn order(&self, keys: &[SortKey]) -> Digest {
        let mut seen = BTreeSet::new();
        let keys = keys.iter().map(|key| (self.var(key.var), key.descending, key.nulls_first));
        Digest::of(keys.filter(|(value, ..)| seen.insert(*value)).collect::<Vec<_>>())
    }

    fn define_calls(&mut self, calls: &[(Var, AggregateCall)], rows: Digest) -> Result<()> {
        for (var, AggregateCall { call, distinct, order_by, filter }) in calls {
            let call = (self.call(call)?, distinct, self.order(order_by), self.exprs(filter)?);
            self.define(*var, rows, call);
        }
        Ok(())
    }

    fn expand(&mut self, expand: &Expand) -> Result<Digest> {
        let input = self.plan(&expand.input)?;
        let sets = expand.sets.iter().map(|set| Digest::of(self.var_set(&expand.sources_of(set))));
        let rows = Digest::of((input, sets.collect::<Vec<_>>()));
        expand.keys.iter().for_each(|(var, source)| self.define(*var, rows, self.var(*source)));
        self.define(expand.number, rows, "number");
        Ok(rows)
    }

    /// Like `Compute`, a window only adds variables.
    fn window(&mut self, Window { input, partition_by, order_by, frame, calls }: &Window) -> Result<Digest> {
        let rows = self.plan(input)?;
        let mut bound = |bound: &FrameBound| match bound {
            FrameBound::Offset { preceding, count } => self.expr(count).map(|count| Digest::of((preceding, count))),
            bound => Ok(Digest::of(discriminant(bound))),
        };
        let frame = (discriminant(&frame.unit), bound(&frame.start)?, bound(&frame.end)?);
        let window = Digest::of((rows, self.var_set(partition_by), self.order(order_by), frame));
        self.define_calls(calls, window).map(|()| rows)
    }
}

/// Skips an implicit cast that only applies a modifier.
pub(super) fn without_modifier(expr: &Expr) -> &Expr {
    match &expr.kind {
        ExprKind::Cast { input, explicit: false } if input.ty == expr.ty.without_modifier() => input,
        _ => expr,
    }
}

/// Skips the cast that applies the modifier of a domain. The original lacks it if the value has that modifier already,
/// which the text can lose. For a constant it counts, because it may be implicit and then does not truncate.
fn domain_input(expr: &Expr) -> &Expr {
    let ExprKind::Cast { input, .. } = &expr.without_relabeling().kind else { return expr };
    let keeps_type = input.without_relabeling().ty.without_modifier() == expr.ty.without_modifier();
    let is_own = expr.without_relabeling().ty == expr.ty;
    if keeps_type && is_own && !expr.ty.is_array && !is_signed_constant(input) { input } else { expr }
}

fn is_signed_constant(expr: &Expr) -> bool {
    match &expr.without_relabeling().kind {
        ExprKind::Call(call) => call.function.name == "-" && matches!(&call.args[..], [arg] if is_signed_constant(arg)),
        kind => matches!(kind, ExprKind::Constant(_)),
    }
}

fn is_cast_constant(expr: &Expr) -> bool {
    if let ExprKind::Cast { input, .. } = &expr.kind { is_cast_constant(input) } else { is_signed_constant(expr) }
}
