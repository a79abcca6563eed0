//! Finds the scan that a plan reads first. A lookup join reads it in advance for a batch of left rows.

use super::{Expr, ExprKind, JoinKind, JoinMethod, KeyRange, Plan, Regions, Scan, SubqueryKind};

/// The scan that a plan starts once, before any other. Its ranges use no variable that the plan produces.
#[derive(Clone, Copy)]
pub struct LeadingScan<'a> {
    /// The node of `scan`.
    pub plan: &'a Plan,
    pub scan: &'a Scan,
    pub wanted: Wanted<'a>,
    /// Whether some rows of the scan are likely to be dropped before they count as wanted.
    pub is_filtered: bool,
}

/// How many rows of its leading scan a plan needs.
#[derive(Clone, Copy)]
pub enum Wanted<'a> {
    /// As many as are requested from the plan.
    Requested,
    All,
    First,
    Limit {
        offset: Option<&'a Expr>,
        count: &'a Expr,
    },
}

impl Plan {
    /// Returns the leading scan of this plan, or of its subquery if it only computes the value of one.
    pub fn leading_scan(&self) -> Option<LeadingScan<'_>> {
        let (mut plan, mut wanted, mut conditions) = (self, Wanted::Requested, 0);
        loop {
            plan = match plan {
                Self::Scan(scan) => {
                    let used = scan.ranges.iter().flat_map(KeyRange::exprs).count()
                        + usize::from(matches!(scan.regions, Regions::One(_)));
                    let is_filtered = conditions > used;
                    return Some(LeadingScan { plan, scan, wanted, is_filtered });
                }
                Self::Compute { input, exprs } => match (&**input, &exprs[..]) {
                    (Self::Values { vars, .. }, [(_, Expr { kind: ExprKind::Subquery(subquery), .. })])
                        if vars.is_empty() =>
                    {
                        let is_exists = matches!(subquery.kind, SubqueryKind::Exists);
                        (wanted, conditions) = (if is_exists { Wanted::First } else { Wanted::All }, 0);
                        &subquery.plan
                    }
                    (input, _) => input,
                },
                Self::Filter { input, predicate } => {
                    conditions += if let ExprKind::And(args) = &predicate.kind { args.len() } else { 1 };
                    &**input
                }
                Self::Limit { input, offset, count: Some(count), .. } => {
                    (wanted, conditions) = (Wanted::Limit { offset: offset.as_ref(), count }, 0);
                    &**input
                }
                Self::Sort { input, .. } | Self::Aggregate { input, .. } | Self::Distinct { input, .. } => {
                    wanted = Wanted::All;
                    &**input
                }
                Self::Expand(expand) => {
                    wanted = Wanted::All;
                    &expand.input
                }
                Self::Window(window) => {
                    wanted = Wanted::All;
                    &window.input
                }
                Self::Limit { input, .. } | Self::ProjectSet { input, .. } => &**input,
                Self::Join(join) if join.kind != JoinKind::Full && !matches!(join.method, JoinMethod::Hash { .. }) => {
                    conditions += usize::from(join.kind != JoinKind::Left);
                    &join.left
                }
                _ => return None,
            };
        }
    }
}
