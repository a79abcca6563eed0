//! Remembers the results of a correlated subquery by the outer values that it uses.

use flotilla_sql_functions::context::{ChargedBytes, LARGE_BYTES};
use flotilla_sql_functions::functions::{Body, Volatility};
use flotilla_sql_planner::plan::{Expr, ExprKind, Node, Subquery, SubqueryKind, Var};
use flotilla_sql_types::codec::write_row;
use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::Datum;

use super::{Rows, Runtime};
use crate::spill::{Allowance, KeyTable};

/// The memory at which all results are forgotten, as a fraction of what a container may use.
const MEMORY_DIVISOR: usize = 8;

pub(super) struct Memo {
    vars: Vec<Var>,
    /// The values of `vars`. Unlike sort keys, their encoding distinguishes 1.0 from 1.00.
    keys: KeyTable,
    results: Rows,
    /// The key of the last search. It is empty if the values are too large.
    key: ChargedBytes,
    allowance: Allowance,
}

impl Memo {
    /// Returns `None` if the result can depend on more than the outer values, the settings, and the CTEs that the
    /// subquery's plan reads.
    pub(super) fn new(subquery: &Subquery, runtime: &Runtime<'_>) -> Option<Box<Self>> {
        let varies = |node: Node<'_>| {
            node.own_volatility() == Volatility::Volatile
                || matches!(node, Node::Expr(Expr { kind: ExprKind::Call(call), .. })
                    if matches!(call.function.body, Body::Effect(_)))
        };
        let (plan, env) = (Node::Plan(&subquery.plan), runtime.env());
        if !env.settings.enable_optimizer || plan.descendants().any(varies) {
            return None;
        }
        let mut vars: Vec<Var> = match &subquery.kind {
            SubqueryKind::Exists => Vec::new(),
            SubqueryKind::Scalar(var) | SubqueryKind::Array(var) => vec![*var],
            SubqueryKind::Any(test) if !test.is_immediate() || Node::Expr(test).descendants().any(varies) => {
                return None;
            }
            SubqueryKind::Any(test) => Node::Expr(test).free_vars().into_iter().collect(),
        };
        let own = subquery.plan.output_vars();
        vars.retain(|var| !own.contains(var));
        vars.extend(plan.free_vars());
        Some(Box::new(Self {
            vars,
            keys: KeyTable::new(env.spill.hash_seed()),
            results: Rows::new(1, runtime.memory()),
            key: ChargedBytes::new(runtime.memory()),
            allowance: Allowance::new(env),
        }))
    }

    /// Returns the result for the current outer values, if it is known.
    pub(super) fn get(&mut self, runtime: &Runtime<'_>) -> Result<Option<Datum>> {
        self.key.clear();
        let values = self.vars.iter().map(|var| runtime.get(*var));
        if values.clone().map(Datum::size_bytes).sum::<usize>() <= LARGE_BYTES {
            write_row(values, &mut self.key)?;
        }
        Ok(self.keys.get(&self.key).map(|number| self.results.get(number)[0].clone()))
    }

    /// Adds the result that the last call of [`Self::get`] has not found, if there is memory for it.
    pub(super) fn insert(&mut self, result: &Datum) {
        if self.key.is_empty() {
            return;
        }
        let is_added = self.keys.insert(&self.key, &mut self.allowance.memory).is_ok()
            && self.results.push([result.clone()]).is_ok()
            && self.allowance.memory.resize(self.keys.size_bytes()).is_ok();
        if !is_added || self.allowance.is_full(MEMORY_DIVISOR * (self.keys.size_bytes() + self.results.bytes())) {
            self.clear();
        }
    }

    pub(super) fn clear(&mut self) {
        self.keys.clear();
        self.results.clear();
        self.allowance.reset();
    }
}
