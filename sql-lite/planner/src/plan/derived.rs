//! What executions derive from a finished plan: row decoders, and the variables that an operator must save.
//!
//! The first execution that needs such a value stores it in the plan. It depends on nothing but the plan and its
//! descriptors, so all sessions share it, and it needs no invalidation. The optimizer must not use these functions,
//! because it changes plans in place.

use std::fmt;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use flotilla_sql_functions::context::{LARGE_BYTES, MemoryBudget, Reservation};
use flotilla_sql_types::codec::{IndexCodec, ScanDecoder, Uncharged};
use flotilla_sql_types::error::Result;
use rustc_hash::FxHashMap;

use super::{ExprKind, Plan, Scan, Statement, SubqueryKind, Var};

/// Maximum total length of the missing values in a decoder that a plan keeps, in bytes.
const KEPT_MISSING_BYTES_MAX: usize = 128;

/// A value that is computed from the enclosing node. Comparisons ignore it. A clone is empty, since it may be changed.
pub(crate) struct Derived<T>(OnceLock<T>);

impl<T> Default for Derived<T> {
    fn default() -> Self {
        Self(OnceLock::new())
    }
}

impl<T> Clone for Derived<T> {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl<T> PartialEq for Derived<T> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl<T> fmt::Debug for Derived<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("_")
    }
}

impl Scan {
    /// Returns the decoder of the scan's columns for the position `index`, which is 0 or that of the scanned index. A
    /// decoder with long missing values is not kept in the plan, and comes with its reservation in `budget`.
    pub fn decoder(&self, index: usize, budget: &MemoryBudget) -> Result<(Arc<ScanDecoder>, Option<Reservation>)> {
        assert!(index == 0 || index == self.index, "a scan of index {} does not read index {index}", self.index);
        let (table, kept) = (&*self.table, &self.decoders[usize::from(index > 0)].0);
        if let Some(decoder) = kept.get() {
            return Ok((Arc::clone(decoder), None));
        }
        let codec = IndexCodec::new(table, &table.indexes[index]);
        let positions: Vec<usize> = self.columns.iter().map(|(position, _)| *position).collect();
        let missing = positions.iter().filter_map(|at| Some(table.columns[*at].missing_value.as_ref()?.len()));
        if missing.clone().sum::<usize>() <= KEPT_MISSING_BYTES_MAX {
            let decoder = Arc::new(codec.scan_decoder(&positions, self.is_target, &Uncharged)?);
            return Ok((Arc::clone(kept.get_or_init(|| decoder)), None));
        }
        // The row decoder and the projection each have a copy. The former charges the large values itself.
        let memory = budget.reserve_bytes(missing.map(|bytes| bytes + bytes.min(LARGE_BYTES)).sum())?;
        Ok((Arc::new(codec.scan_decoder(&positions, self.is_target, budget)?), Some(memory)))
    }
}

/// The places at which a statement reads its variables.
///
/// Plan nodes are numbered in preorder, so the nodes of each subtree have consecutive numbers.
pub(crate) struct Uses {
    /// The numbers of the first and the last node that read each variable.
    readers: Vec<Option<(usize, usize)>>,
    /// The numbers of the subtree of each node, by its address.
    subtrees: FxHashMap<usize, Range<usize>>,
}

impl Statement {
    /// Returns whether something outside `plan`, which is one of the statement's nodes, may read `var`.
    pub fn is_live(&self, var: Var, plan: &Plan) -> bool {
        // A lock evaluates the conditions below it again if it finds a row changed.
        let Some(output) = self.output.as_ref().filter(|_| !self.writes) else { return true };
        let uses = self.uses.0.get_or_init(|| {
            let mut uses = Uses { readers: vec![None; self.vars.count()], subtrees: FxHashMap::default() };
            output.iter().for_each(|column| uses.read(column.var, 0));
            uses.visit(&self.plan, 1);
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
