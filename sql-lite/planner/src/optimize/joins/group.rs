//! Takes a tree of joins apart into its inputs and its conditions.

use flotilla_sql_functions::context::Environment;
use flotilla_sql_types::error::Result;

use crate::optimize::physical::as_scan;
use crate::optimize::{VarSet, has_effects, has_subquery, has_subquery_on, is_volatile, outputs};
use crate::plan::{Expr, JoinKind, Node, Plan, Var, conjuncts};

/// Maximum number of joins in a group, whose inputs must fit in a `Set`. The rest of a larger tree is one input.
const JOINS_MAX: usize = 127;

/// An input of a group.
pub(super) struct Member {
    pub(super) plan: Plan,
    /// The kind of join of which this is the right side, or `None` if it may be either side of an inner join.
    pub(super) kind: Option<JoinKind>,
    /// The conditions of that join.
    pub(super) on: Vec<Expr>,
    pub(super) is_finished: bool,
    /// Whether running it for each left row is worth considering.
    pub(super) may_repeat: bool,
}

impl Member {
    pub(super) const fn free(plan: Plan) -> Self {
        Self { plan, kind: None, on: Vec::new(), is_finished: false, may_repeat: true }
    }

    pub(super) const fn attached(kind: JoinKind, plan: Plan, on: Vec<Expr>) -> Self {
        Self { plan, kind: Some(kind), on, is_finished: false, may_repeat: true }
    }
}

#[derive(Default)]
pub(super) struct Group {
    /// In the order of the `FROM` clause, so the first one is not attached and needs no other.
    pub(super) members: Vec<Member>,
    /// The conditions that the result satisfies.
    pub(super) conditions: Vec<Expr>,
    /// The select lists of subqueries and views, which are computed after the joins, the last one first.
    pub(super) computed: Vec<Vec<(Var, Expr)>>,
    joins: usize,
}

impl Group {
    pub(super) fn new(plan: Plan, env: &Environment) -> Result<Self> {
        let mut group = Self::default();
        group.add(plan, env)?;
        while group.postpone_computations(env)? {}
        Ok(group)
    }

    fn add(&mut self, plan: Plan, env: &Environment) -> Result<()> {
        env.check_canceled()?;
        let is_group = self.joins < JOINS_MAX && is_join_group(&plan);
        match plan {
            Plan::Filter { input, predicate } if is_group => {
                self.conditions.extend(conjuncts([predicate]));
                self.add(*input, env)?;
            }
            Plan::Join(join) if is_group => {
                self.joins += 1;
                self.add(join.left, env)?;
                if join.kind == JoinKind::Inner {
                    self.conditions.extend(conjuncts(join.condition));
                    self.add(join.right, env)?;
                } else {
                    self.members.push(Member::attached(join.kind, join.right, conjuncts(join.condition)));
                }
            }
            // A join may leave fewer rows for a correlated subquery than its table has.
            Plan::Filter { input, predicate } if matches!(*input, Plan::Scan(_)) && !is_volatile(&predicate) => {
                let (vars, mut own) = (outputs(&input), conjuncts([predicate]));
                self.conditions.extend(own.extract_if(.., |condition| has_subquery_on(condition, &vars)));
                self.members.push(Member::free(input.filter(Expr::and(own))));
            }
            plan => self.members.push(Member::free(plan)),
        }
        Ok(())
    }

    /// Replaces the members that only add columns to a table or a join with their inputs, unless the group needs those
    /// columns. Returns whether there were any.
    fn postpone_computations(&mut self, env: &Environment) -> Result<bool> {
        let is_candidate = |member: &Member| match &member.plan {
            Plan::Compute { input, exprs } if member.kind.is_none() => {
                exprs.iter().all(|(_, expr)| !is_volatile(expr) && !has_subquery(expr))
                    && (as_scan(input, env).is_some() || is_join_group(input))
            }
            _ => false,
        };
        if !self.members.iter().any(is_candidate) {
            return Ok(false);
        }
        let conditions = self.conditions.iter().chain(self.members.iter().flat_map(|member| &member.on));
        let nodes = conditions.map(Node::Expr).chain(self.members.iter().map(|member| Node::Plan(&member.plan)));
        let (used, count): (VarSet, _) = (nodes.flat_map(Node::free_vars).collect(), self.computed.len());
        for member in std::mem::take(&mut self.members) {
            let is_postponed =
                is_candidate(&member) && member.plan.produced_vars().iter().all(|var| !used.contains(var));
            match member.plan {
                Plan::Compute { input, exprs } if is_postponed => {
                    self.computed.push(exprs);
                    self.add(*input, env)?;
                }
                plan => self.members.push(Member { plan, ..member }),
            }
        }
        Ok(self.computed.len() > count)
    }
}

/// Returns whether `plan` is a join that may change places with others, or a filter above one. The order determines how
/// often conditions and lateral inputs run, so those must not be volatile.
pub(crate) fn is_join_group(plan: &Plan) -> bool {
    match plan {
        Plan::Filter { input, predicate } => !is_volatile(predicate) && is_join_group(input),
        Plan::Join(join) if join.kind != JoinKind::Full && !join.condition.iter().any(is_volatile) => {
            !has_effects(&join.right) || Node::Plan(&join.right).free_vars().is_empty()
        }
        _ => false,
    }
}
