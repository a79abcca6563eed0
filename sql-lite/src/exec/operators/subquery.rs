//! Subqueries in expressions.
//!
//! A correlated subquery is restarted for each evaluation. As in PostgreSQL, an uncorrelated one runs once, even if it
//! is volatile. It runs again only if a CTE or working table that it reads has been redefined.

use std::collections::{BTreeMap, BTreeSet};

use super::rows::{Buffer, KeyTable};
use super::{Demand, Runtime};
use crate::error::{Result, error};
use crate::functions::Volatility;
use crate::plan::{Comparison, CteId, Expr, ExprKind, Node, Plan, Subquery, SubqueryKind, Var};
use crate::value::{Datum, check_value_size};

/// The subqueries that have been evaluated, by their address.
#[derive(Default)]
pub(super) struct Subqueries<'p>(BTreeMap<usize, Box<State<'p>>>);

struct State<'p> {
    /// Only an uncorrelated `ANY` that is not hashed saves rows in the buffer.
    rows: Buffer<'p>,
    is_correlated: bool,
    /// The CTEs that the subquery reads but does not define.
    ctes: Vec<CteId>,
    /// The version of `ctes` when the subquery was last started.
    started_at: Option<u64>,
    /// The result, unless this is an `ANY`.
    value: Datum,
    hashed: Option<HashedTest<'p>>,
}

/// An uncorrelated `outer = ANY (SELECT inner ...)`.
struct HashedTest<'p> {
    outer: &'p Expr,
    inner: &'p Expr,
    values: KeyTable,
}

/// Returns the value of `subquery`.
pub(super) async fn evaluate<'p>(subquery: &'p Subquery, runtime: &mut Runtime<'p>) -> Result<Datum> {
    let address = std::ptr::from_ref(subquery).addr();
    let mut state = match runtime.subqueries.0.remove(&address) {
        Some(state) => state,
        None => Box::new(State::new(subquery, runtime)?),
    };
    let result = state.evaluate(&subquery.kind, runtime).await;
    runtime.subqueries.0.insert(address, state);
    result
}

impl<'p> State<'p> {
    fn new(subquery: &'p Subquery, runtime: &Runtime<'p>) -> Result<Self> {
        let rows = Buffer::new(&subquery.plan, runtime)?;
        let is_correlated = subquery.is_correlated();
        let hashed = match &subquery.kind {
            SubqueryKind::Any(test) if !is_correlated => HashedTest::new(test, &rows.vars, runtime),
            _ => None,
        };
        Ok(Self { rows, is_correlated, ctes: outer_ctes(&subquery.plan), started_at: None, value: Datum::Null, hashed })
    }

    async fn evaluate(&mut self, kind: &'p SubqueryKind, runtime: &mut Runtime<'p>) -> Result<Datum> {
        let version = Some(runtime.ctes.version(&self.ctes));
        if self.is_correlated || self.started_at != version {
            self.started_at = version;
            self.value = self.start(kind, runtime).await?;
        }
        match (kind, &mut self.hashed) {
            (SubqueryKind::Any(_), Some(hashed)) => hashed.probe(runtime).await,
            (SubqueryKind::Any(test), None) => self.any(test, runtime).await,
            _ => Ok(self.value.clone()),
        }
    }

    /// Starts the plan, and returns the result unless this is an `ANY`.
    async fn start(&mut self, kind: &'p SubqueryKind, runtime: &mut Runtime<'p>) -> Result<Datum> {
        let demand = if matches!(kind, SubqueryKind::Exists) { Demand::AtMost(1) } else { Demand::All };
        self.rows.open(runtime, demand);
        let input = &mut self.rows.input;
        match kind {
            SubqueryKind::Exists => Ok(input.next(runtime).await?.into()),
            SubqueryKind::Scalar(var) => {
                let value = if input.next(runtime).await? { runtime.get(*var).clone() } else { Datum::Null };
                if input.next(runtime).await? {
                    let message = "more than one row returned by a subquery used as an expression";
                    return Err(error!(CARDINALITY_VIOLATION, "{message}"));
                }
                Ok(value)
            }
            SubqueryKind::Array(var) => {
                let (mut elements, mut bytes) = (Vec::new(), 0);
                while input.next(runtime).await? {
                    bytes += runtime.get(*var).size_bytes();
                    check_value_size(bytes)?;
                    elements.push(runtime.get(*var).clone());
                }
                Ok(Datum::array(elements))
            }
            SubqueryKind::Any(_) => {
                if let Some(hashed) = &mut self.hashed {
                    hashed.values.clear();
                    while input.next(runtime).await? {
                        hashed.values.insert(&[runtime.eval(hashed.inner).await?])?;
                    }
                }
                Ok(Datum::Null)
            }
        }
    }

    /// Computes the `OR` of `test` over the rows, and stops at the first one for which it is true.
    async fn any(&mut self, test: &'p Expr, runtime: &mut Runtime<'p>) -> Result<Datum> {
        let mut result = Datum::Bool(false);
        for position in 0.. {
            if position < self.rows.len() {
                self.rows.load(position, runtime);
                runtime.tick().await;
            } else if !self.pull(runtime).await? {
                break;
            }
            match runtime.eval(test).await? {
                Datum::Null => result = Datum::Null,
                value if value.is_true() => return Ok(value),
                _ => {}
            }
        }
        Ok(result)
    }

    async fn pull(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        if self.is_correlated {
            return self.rows.input.next(runtime).await;
        }
        // The plan runs to its end at once. The optimizer may have copied the subquery together with its variables, so
        // its slots need not survive until the next evaluation.
        let position = self.rows.len();
        self.rows.fill(usize::MAX, runtime).await?;
        let has_row = position < self.rows.len();
        if has_row {
            self.rows.load(position, runtime);
        }
        Ok(has_row)
    }
}

impl<'p> HashedTest<'p> {
    /// Returns `None` unless `test` equates a function of the subquery's `columns` with an expression without them.
    fn new(test: &'p Expr, columns: &[Var], runtime: &Runtime<'p>) -> Option<Self> {
        let ExprKind::Compare { op: Comparison::Equal, left: outer, right: inner } = &test.kind else { return None };
        let is_separable = Node::Expr(inner).free_vars().iter().all(|var| columns.contains(var))
            && Node::Expr(inner).volatility() != Volatility::Volatile
            && !Node::Expr(outer).free_vars().iter().any(|var| columns.contains(var));
        is_separable.then(|| Self { outer, inner, values: KeyTable::new(runtime.memory()) })
    }

    async fn probe(&mut self, runtime: &mut Runtime<'p>) -> Result<Datum> {
        if self.values.is_empty() {
            return Ok(false.into());
        }
        let value = runtime.eval(self.outer).await?;
        Ok(match value {
            Datum::Null => Datum::Null,
            _ if self.values.get(std::slice::from_ref(&value)).is_some() => true.into(),
            _ if self.values.get(&[Datum::Null]).is_some() => Datum::Null,
            _ => false.into(),
        })
    }
}

/// Returns the CTEs and working tables that `plan` reads but does not define.
fn outer_ctes(plan: &Plan) -> Vec<CteId> {
    let (mut read, mut defined) = (BTreeSet::new(), BTreeSet::new());
    for node in Node::Plan(plan).descendants() {
        match node {
            Node::Plan(Plan::CteScan { cte, .. }) => read.extend([*cte]),
            Node::Plan(Plan::With { ctes, .. }) => defined.extend(ctes.iter().map(|cte| cte.id)),
            Node::Plan(Plan::Recursive(union)) => defined.extend([union.working_table]),
            _ => {}
        }
    }
    read.difference(&defined).copied().collect()
}
