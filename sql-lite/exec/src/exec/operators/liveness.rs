//! Finds the variables that an operator need not save with its rows, such as those that only a filter below it reads.

use std::ops::Range;
use std::sync::OnceLock;

use flotilla_sql_planner::plan::{ExprKind, Plan, Statement, SubqueryKind, Var};
use rustc_hash::FxHashMap;

/// The places at which a statement reads its variables. They are found when the first operator asks.
pub(super) struct Liveness<'p> {
    statement: &'p Statement,
    uses: OnceLock<Uses>,
}

/// Plan nodes are numbered in preorder, so the nodes of each subtree have consecutive numbers.
struct Uses {
    /// The numbers of the first and the last node that read each variable.
    readers: Vec<Option<(usize, usize)>>,
    /// The numbers of the subtree of each node, by its address.
    subtrees: FxHashMap<usize, Range<usize>>,
}

impl<'p> Liveness<'p> {
    pub(super) const fn new(statement: &'p Statement) -> Self {
        Self { statement, uses: OnceLock::new() }
    }

    /// Returns whether something outside `plan` may read `var`.
    pub(super) fn is_live(&self, var: Var, plan: &Plan) -> bool {
        // A lock evaluates the conditions below it again if it finds a row changed.
        let Some(output) = self.statement.output.as_ref().filter(|_| !self.statement.writes) else { return true };
        let uses = self.uses.get_or_init(|| {
            let mut uses = Uses { readers: vec![None; self.statement.vars.count()], subtrees: FxHashMap::default() };
            output.iter().for_each(|column| uses.read(column.var, 0));
            uses.visit(&self.statement.plan, 1);
            uses
        });
        uses.subtrees.get(&std::ptr::from_ref(plan).addr()).is_none_or(|subtree| {
            uses.readers[var.0].is_some_and(|(first, last)| first < subtree.start || last >= subtree.end)
        })
    }
}

impl Uses {
    /// Records that the node `number` reads `var`. The client counts as node 0.
    fn read(&mut self, var: Var, number: usize) {
        let (first, last) = self.readers[var.0].unwrap_or((number, number));
        self.readers[var.0] = Some((first.min(number), last.max(number)));
    }

    /// Gives `plan` the number `number`, and returns the first number after its subtree.
    fn visit(&mut self, plan: &Plan, number: usize) -> usize {
        plan.used_vars().into_iter().for_each(|var| self.read(var, number));
        let (mut children, mut exprs) = (plan.inputs(), plan.exprs());
        while let Some(expr) = exprs.pop() {
            exprs.extend(expr.operands());
            match &expr.kind {
                ExprKind::Var(var) => self.read(*var, number),
                ExprKind::Subquery(subquery) => {
                    children.push(&subquery.plan);
                    if let SubqueryKind::Scalar(var) | SubqueryKind::Array(var) = subquery.kind {
                        self.read(var, number);
                    }
                }
                _ => {}
            }
        }
        let end = children.into_iter().fold(number + 1, |next, child| self.visit(child, next));
        self.subtrees.insert(std::ptr::from_ref(plan).addr(), number..end);
        end
    }
}
