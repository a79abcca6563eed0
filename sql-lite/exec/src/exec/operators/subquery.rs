//! Subqueries in expressions.
//!
//! A correlated subquery is restarted for each evaluation, unless its [`Memo`] has the result. As in PostgreSQL, an
//! uncorrelated one runs once, even if it is volatile. It runs again only if a CTE or working table that it reads has
//! been redefined.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_sql_functions::context::Reservation;
use flotilla_sql_functions::functions::Volatility;
use flotilla_sql_planner::plan::{Comparison, CteId, Expr, ExprKind, Node, Plan, Subquery, SubqueryKind, Var};
use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::value::{ByteSink, Datum, check_row_size, check_value_size};

use super::encoder::Encoder;
use super::memo::Memo;
use super::rows::Spool;
use super::{Demand, Runtime};
use crate::spill::KeySet;

/// The subqueries that have been evaluated, by their address.
#[derive(Default)]
pub(super) struct Subqueries<'p>(BTreeMap<usize, Box<State<'p>>>);

struct State<'p> {
    /// Only an uncorrelated `ANY` saves rows, unless it is hashed and has one column.
    rows: Spool<'p>,
    is_correlated: bool,
    /// The CTEs that the subquery reads but does not define.
    ctes: Vec<CteId>,
    /// The version of `ctes` when the subquery was last started.
    started_at: Option<u64>,
    /// The result, unless this is an `ANY`.
    value: Datum,
    hashed: Option<HashedTest<'p>>,
    /// The number of evaluations, and the results of a correlated subquery from its second one on.
    evaluations: u64,
    memo: Option<Box<Memo>>,
}

/// An uncorrelated `(outer, ...) = ANY (SELECT inner, ...)`.
///
/// The test is NULL for a pair of rows that are equal apart from the columns in which either has a NULL. To find such
/// pairs by hashing, `keys` has a key for each inner row and each of the outer rows' masks, which omits those columns.
struct HashedTest<'p> {
    outer: Vec<&'p Expr>,
    inner: Vec<&'p Expr>,
    keys: KeySet,
    /// The masks that have occurred. Keys for the outer mask 0 always exist, so that one is not listed.
    outer_masks: BTreeSet<Mask>,
    inner_masks: BTreeSet<Mask>,
    /// The memory of the masks.
    memory: Reservation,
    outer_row: Vec<Datum>,
    inner_row: Vec<Datum>,
    encoder: Encoder,
}

/// A bit for each column of a row, which is set if that is NULL.
type Mask = u64;

/// The memory of an entry of a set of masks, in bytes.
const MASK_BYTES: usize = 24;

/// Returns the value of `subquery`.
pub(super) async fn evaluate<'p>(subquery: &'p Subquery, runtime: &mut Runtime<'p>) -> Result<Datum> {
    let address = std::ptr::from_ref(subquery).addr();
    let mut state = match runtime.subqueries.0.remove(&address) {
        Some(state) => state,
        None => Box::new(State::new(subquery, runtime)?),
    };
    let result = state.evaluate(subquery, runtime).await;
    runtime.subqueries.0.insert(address, state);
    result
}

impl<'p> State<'p> {
    fn new(subquery: &'p Subquery, runtime: &Runtime<'p>) -> Result<Self> {
        let rows = Spool::new(&subquery.plan, runtime)?;
        let is_correlated = subquery.is_correlated();
        let hashed = match &subquery.kind {
            SubqueryKind::Any(test) if !is_correlated => HashedTest::new(test, &subquery.plan.output_vars(), runtime),
            _ => None,
        };
        Ok(Self {
            rows,
            is_correlated,
            ctes: outer_ctes(&subquery.plan),
            started_at: None,
            value: Datum::Null,
            hashed,
            evaluations: 0,
            memo: None,
        })
    }

    async fn evaluate(&mut self, subquery: &'p Subquery, runtime: &mut Runtime<'p>) -> Result<Datum> {
        let (kind, version) = (&subquery.kind, Some(runtime.ctes.version(&self.ctes)));
        self.evaluations += 1;
        if runtime.changed_env.is_some() {
            self.memo = None;
        } else if self.is_correlated && self.evaluations == 2 {
            self.memo = Memo::new(subquery, runtime);
        }
        if let Some(memo) = &mut self.memo {
            if self.started_at != version {
                memo.clear();
            }
            if let Some(result) = memo.get(runtime)? {
                return Ok(result);
            }
        }
        if self.is_correlated || self.started_at != version {
            self.started_at = version;
            self.value = self.start(kind, runtime).await?;
        }
        let result = match (kind, &mut self.hashed) {
            (SubqueryKind::Any(_), Some(hashed)) => hashed.probe(&mut self.rows, runtime).await?,
            (SubqueryKind::Any(test), None) => self.any(test, runtime).await?,
            _ => self.value.clone(),
        };
        self.memo.iter_mut().for_each(|memo| memo.insert(&result));
        Ok(result)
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
                // The input may evaluate further such subqueries while these elements are kept.
                let (mut elements, mut bytes, mut memory) = (Vec::new(), 0, runtime.memory().reserve());
                while input.next(runtime).await? {
                    bytes += runtime.get(*var).size_bytes();
                    check_value_size(bytes)?;
                    memory.hold_shared(runtime.get(*var))?;
                    elements.push(runtime.get(*var).clone());
                }
                elements.shrink_to_fit();
                Ok(Datum::array(elements))
            }
            SubqueryKind::Any(_) => {
                if let Some(hashed) = &mut self.hashed {
                    Box::pin(hashed.build(&mut self.rows, runtime)).await?;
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
                self.rows.load(position, runtime).await?;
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
            self.rows.load(position, runtime).await?;
        }
        Ok(has_row)
    }
}

impl<'p> HashedTest<'p> {
    /// Returns `None` unless `test` equates functions of the subquery's `columns` with expressions without them.
    fn new(test: &'p Expr, columns: &[Var], runtime: &Runtime<'p>) -> Option<Self> {
        let parts = if let ExprKind::And(parts) = &test.kind { parts.as_slice() } else { std::slice::from_ref(test) };
        let (mut outer, mut inner) = (Vec::new(), Vec::new());
        for part in parts {
            let ExprKind::Compare { op: Comparison::Equal, left, right } = &part.kind else { return None };
            let is_separable = Node::Expr(right).free_vars().iter().all(|var| columns.contains(var))
                && Node::Expr(right).volatility() != Volatility::Volatile
                && !Node::Expr(left).free_vars().iter().any(|var| columns.contains(var));
            if !is_separable || outer.len() == Mask::BITS as usize {
                return None;
            }
            outer.push(&**left);
            inner.push(&**right);
        }
        Some(Self {
            outer,
            inner,
            keys: KeySet::new(runtime.env()),
            outer_masks: BTreeSet::new(),
            inner_masks: BTreeSet::new(),
            memory: runtime.memory().reserve(),
            outer_row: Vec::new(),
            inner_row: Vec::new(),
            encoder: Encoder::new(runtime),
        })
    }

    /// Reads all `rows`, which have just been opened.
    async fn build(&mut self, rows: &mut Spool<'p>, runtime: &mut Runtime<'p>) -> Result<()> {
        self.keys.clear();
        self.outer_masks.clear();
        self.inner_masks.clear();
        self.memory.clear();
        // The rows are needed again only for an outer row of which some columns are NULL and others are not.
        let saves_rows = self.inner.len() > 1;
        loop {
            let has_row = if saves_rows { rows.pull(runtime).await? } else { rows.input.next(runtime).await? };
            if !has_row {
                return Ok(());
            }
            self.add(0, runtime).await?;
        }
    }

    /// Adds the key of the current inner row for the outer rows that have `outer_mask`.
    async fn add(&mut self, outer_mask: Mask, runtime: &mut Runtime<'p>) -> Result<()> {
        let inner_mask = evaluate_row(&self.inner, &mut self.inner_row, runtime).await?;
        if self.inner_masks.insert(inner_mask) {
            self.memory.grow(MASK_BYTES)?;
        }
        encode_key(&mut self.encoder, &self.inner_row, outer_mask, inner_mask)?;
        self.keys.insert(&self.encoder.key).await?;
        Ok(())
    }

    async fn probe(&mut self, rows: &mut Spool<'p>, runtime: &mut Runtime<'p>) -> Result<Datum> {
        if self.keys.is_empty() {
            return Ok(false.into());
        }
        let outer_mask = evaluate_row(&self.outer, &mut self.outer_row, runtime).await?;
        if outer_mask.count_ones() as usize == self.outer.len() {
            return Ok(Datum::Null);
        }
        if outer_mask != 0 && self.outer_masks.insert(outer_mask) {
            Box::pin(self.add_all(outer_mask, rows, runtime)).await?;
        }
        // The mask 0 comes first, so an equal row is found before one that only may be equal.
        for inner_mask in &self.inner_masks {
            encode_key(&mut self.encoder, &self.outer_row, outer_mask, *inner_mask)?;
            if self.keys.contains(&self.encoder.key).await? {
                return Ok(if outer_mask == 0 && *inner_mask == 0 { true.into() } else { Datum::Null });
            }
            runtime.tick().await;
        }
        Ok(false.into())
    }

    /// Calls [`Self::add`] for each saved row.
    async fn add_all(&mut self, outer_mask: Mask, rows: &mut Spool<'p>, runtime: &mut Runtime<'p>) -> Result<()> {
        self.memory.grow(MASK_BYTES)?;
        for position in 0..rows.len() {
            rows.load(position, runtime).await?;
            self.add(outer_mask, runtime).await?;
            runtime.tick().await;
        }
        Ok(())
    }
}

/// Replaces the contents of `row` with the values of `exprs`, and returns their mask.
async fn evaluate_row<'p>(exprs: &[&'p Expr], row: &mut Vec<Datum>, runtime: &mut Runtime<'p>) -> Result<Mask> {
    row.clear();
    let (mut mask, mut bytes): (Mask, usize) = (0, 0);
    while let Some(&expr) = exprs.get(row.len()) {
        let value = runtime.eval(expr).await?;
        bytes += value.size_bytes();
        check_row_size(bytes)?;
        mask |= Mask::from(value.is_null()) << row.len();
        row.push(value);
    }
    Ok(mask)
}

/// Writes the key of `row` to `encoder`, with NULL for the columns of both masks.
fn encode_key(encoder: &mut Encoder, row: &[Datum], outer_mask: Mask, inner_mask: Mask) -> Result<()> {
    encoder.clear();
    let null = Datum::Null;
    for (position, value) in row.iter().enumerate() {
        let is_omitted = ((outer_mask | inner_mask) >> position) & 1 == 1;
        encoder.add_key(if is_omitted { &null } else { value })?;
    }
    if outer_mask != 0 {
        encoder.key.put(&outer_mask.to_be_bytes())?;
    }
    Ok(())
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
