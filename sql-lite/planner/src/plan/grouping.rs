//! Decides whether a plan yields the rows of each group next to each other, so that grouping needs no hash table.

use flotilla_sql_types::schema::{IndexKey, KeyPart};

use super::{ExprKind, JoinKind, JoinMethod, KeyValues, Plan, Scan, Var};

impl Plan {
    /// Returns whether rows with equal values of `vars` are certainly adjacent.
    pub fn is_grouped_by(&self, vars: &[Var]) -> bool {
        match self {
            _ if vars.is_empty() => true,
            Self::Sort { keys, .. } => is_prefix(vars, keys.iter().map(|key| Some(key.var))),
            Self::Scan(scan) => scan.is_grouped_by(vars),
            Self::Compute { input, exprs } => {
                let source = |var: &Var| match exprs.iter().find(|(computed, _)| computed == var).map(|it| &it.1.kind) {
                    Some(ExprKind::Var(source)) => *source,
                    _ => *var,
                };
                input.is_grouped_by(&vars.iter().map(source).collect::<Vec<_>>())
            }
            Self::Filter { input, .. }
            | Self::Limit { input, .. }
            | Self::Barrier { input, .. }
            | Self::With { input, .. } => input.is_grouped_by(vars),
            Self::Gather { input, .. } => match &**input {
                // Each part of the scan yields its partial groups in the order in which it has found them.
                Self::Aggregate { input, group_by, .. } => group_by == vars && input.is_grouped_by(vars),
                input => is_scan(input) && input.is_grouped_by(vars),
            },
            // A row's number determines its other columns.
            Self::Window(window) if self.numbered_input().is_some() => {
                let outputs = self.output_vars();
                vars.contains(&window.calls[0].0) && vars.iter().all(|var| outputs.contains(var))
            }
            Self::Join(join) => {
                let keeps_order = matches!(join.method, JoinMethod::NestedLoop | JoinMethod::Lookup);
                keeps_order && join.kind != JoinKind::Full && join.left.is_grouped_by(vars)
            }
            _ => false,
        }
    }
}

/// Returns whether `plan` is a scan with only filters and computations above it.
fn is_scan(plan: &Plan) -> bool {
    match plan {
        Plan::Filter { input, .. } | Plan::Compute { input, .. } => is_scan(input),
        plan => matches!(plan, Plan::Scan(_)),
    }
}

/// Returns whether `vars` are the first of the sort keys `order`, in any order. A key without a variable is `None`.
fn is_prefix(vars: &[Var], order: impl Iterator<Item = Option<Var>>) -> bool {
    let prefix: Vec<Var> = order.map_while(|var| var.filter(|var| vars.contains(var))).collect();
    vars.iter().all(|var| prefix.contains(var))
}

impl Scan {
    fn is_grouped_by(&self, vars: &[Var]) -> bool {
        let var_of = |key: &IndexKey| {
            let KeyPart::Column(id) = key.part else { return None };
            self.columns.iter().find(|(position, _)| self.table.columns[*position].id == id).map(|(_, var)| *var)
        };
        let is_listed = |key: &IndexKey| var_of(key).is_some_and(|var| vars.contains(&var));
        // With the whole primary key, each row is a group of its own.
        if self.table.primary_index().keys.iter().all(is_listed) {
            return vars.iter().all(|var| self.columns.iter().any(|(_, column)| column == var));
        }
        if self.has_several_regions() && !self.is_ordered {
            return false;
        }
        // A key that has one value in all rows does not affect their order.
        let prefix = if let [range] = &self.ranges[..] { &range.prefix[..] } else { &[] };
        let is_fixed = |position: usize| matches!(prefix.get(position), Some(KeyValues::Equal(_) | KeyValues::Null));
        let keys = self.table.indexes[self.index].keys.iter().enumerate();
        is_prefix(vars, keys.filter(|(position, key)| is_listed(key) || !is_fixed(*position)).map(|it| var_of(it.1)))
    }
}
