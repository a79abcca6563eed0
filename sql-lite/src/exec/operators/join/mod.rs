//! Joins. A [`Method`] finds the candidates for each outer row, and [`JoinOperator`] applies the condition and the kind
//! of the join to them.

mod hash;
mod lookup;
mod nested_loop;

use self::hash::HashJoin;
use self::lookup::LookupJoin;
use self::nested_loop::NestedLoop;
use super::{BoxedOperator, Demand, Operator, Runtime};
use crate::context::Reservation;
use crate::error::{Result, SqlError};
use crate::plan::{Join, JoinKind, JoinMethod, Plan, Var};

pub(super) fn build<'p>(join: &'p Join, runtime: &Runtime<'p>) -> Result<BoxedOperator<'p>> {
    match (&join.method, &join.right) {
        (JoinMethod::NestedLoop, _) => JoinOperator::boxed(join, NestedLoop::new(join, runtime)?, runtime),
        (JoinMethod::Hash { left_keys, right_keys }, _) => {
            JoinOperator::boxed(join, HashJoin::new(join, left_keys, right_keys, runtime)?, runtime)
        }
        (JoinMethod::Lookup, Plan::Scan(scan)) if join.kind != JoinKind::Full => {
            JoinOperator::boxed(join, LookupJoin::new(join, scan, runtime)?, runtime)
        }
        (JoinMethod::Lookup, _) => Err(SqlError::internal("invalid lookup join")),
    }
}

/// A way to find the pairs of rows that may match. The outer side is the left one, unless the join is an inner join.
trait Method<'p>: Send {
    fn open(&mut self, runtime: &mut Runtime<'p>, demand: Demand);

    /// Writes the next outer row to the slots.
    fn next_outer(&mut self, runtime: &mut Runtime<'p>) -> impl Future<Output = Result<bool>> + Send;

    /// Writes the next candidate for the current outer row to the slots. Returns its number among the inner rows, which
    /// only has a meaning in a full join.
    fn next_candidate(&mut self, runtime: &mut Runtime<'p>) -> impl Future<Output = Result<Option<usize>>> + Send;

    /// Writes the inner row with this number to the slots, if there is one. A full join calls it for each number in
    /// turn, after the last outer row.
    fn load_inner(&mut self, number: usize, runtime: &mut Runtime<'p>) -> impl Future<Output = Result<bool>> + Send;
}

/// Returns the demand on the inner side for one outer row.
const fn inner_demand(kind: JoinKind, demand: Demand) -> Demand {
    match (kind, demand.rows()) {
        (JoinKind::Semi | JoinKind::Anti, _) => Demand::About(1),
        (_, Some(rows)) => Demand::About(rows),
        (_, None) => Demand::All,
    }
}

#[derive(Clone, Copy)]
enum Phase {
    NextOuter,
    Candidates {
        has_match: bool,
    },
    /// A full join yields the inner rows that had no match, starting at this number.
    Unmatched(usize),
}

struct JoinOperator<'p, M> {
    join: &'p Join,
    method: M,
    /// The variables of each side, if the kind of join may have to set them to NULL.
    left_vars: Vec<Var>,
    right_vars: Vec<Var>,
    _vars_memory: Reservation,
    phase: Phase,
    /// For a full join, whether each inner row has had a match.
    matched: Vec<bool>,
}

impl<'p, M: Method<'p> + 'p> JoinOperator<'p, M> {
    fn boxed(join: &'p Join, method: M, runtime: &Runtime<'p>) -> Result<BoxedOperator<'p>> {
        let (left_vars, right_vars) = match join.kind {
            JoinKind::Full => (join.left.output_vars(), join.right.output_vars()),
            JoinKind::Left => (Vec::new(), join.right.output_vars()),
            JoinKind::Inner | JoinKind::Semi | JoinKind::Anti => Default::default(),
        };
        let (phase, _vars_memory) = (Phase::NextOuter, runtime.reserve_vars(left_vars.len() + right_vars.len())?);
        Ok(Box::new(Self { join, method, left_vars, right_vars, _vars_memory, phase, matched: Vec::new() }))
    }

    /// Moves to the next candidate that satisfies the condition.
    async fn next_match(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        while let Some(number) = self.method.next_candidate(runtime).await? {
            runtime.tick().await;
            if runtime.holds(self.join.condition.as_ref()).await? {
                if self.join.kind == JoinKind::Full {
                    self.matched.resize(self.matched.len().max(number + 1), false);
                    self.matched[number] = true;
                }
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl<'p, M: Method<'p> + 'p> Operator<'p> for JoinOperator<'p, M> {
    fn open(&mut self, runtime: &mut Runtime<'p>, demand: Demand) {
        self.phase = Phase::NextOuter;
        self.matched.clear();
        self.method.open(runtime, demand.loosened());
    }

    async fn next(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        let kind = self.join.kind;
        loop {
            runtime.tick().await;
            match self.phase {
                Phase::NextOuter => {
                    self.phase = match self.method.next_outer(runtime).await? {
                        true => Phase::Candidates { has_match: false },
                        false if kind == JoinKind::Full => Phase::Unmatched(0),
                        false => return Ok(false),
                    };
                }
                Phase::Candidates { has_match } => {
                    let is_match = self.next_match(runtime).await?;
                    self.phase = Phase::NextOuter;
                    match (kind, is_match) {
                        (JoinKind::Semi, true) | (JoinKind::Anti, false) => return Ok(true),
                        (JoinKind::Inner | JoinKind::Left | JoinKind::Full, true) => {
                            self.phase = Phase::Candidates { has_match: true };
                            return Ok(true);
                        }
                        (JoinKind::Left | JoinKind::Full, false) if !has_match => {
                            runtime.set_null(&self.right_vars);
                            return Ok(true);
                        }
                        _ => {}
                    }
                }
                Phase::Unmatched(number) => {
                    if !self.method.load_inner(number, runtime).await? {
                        return Ok(false);
                    }
                    self.phase = Phase::Unmatched(number + 1);
                    if self.matched.get(number) != Some(&true) {
                        runtime.set_null(&self.left_vars);
                        return Ok(true);
                    }
                }
            }
        }
    }
}
