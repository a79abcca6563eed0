//! Describes each plan node by a title and properties, independently of the output format.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::definitions;
use flotilla_sql_planner::introspection::VirtualTable;
use flotilla_sql_planner::optimize::{Estimate, Estimates};
use flotilla_sql_planner::plan::{
    Action, AggregateCall, Call, Expr, ExprKind, Join, JoinKind, JoinMethod, KeyRange, KeyValues, Modify, Node, Plan,
    Regions, Scan, SetOperator, SortKey, Statement, Var, Vars, display_expr,
};
use flotilla_sql_types::schema::{Index, KeyPart, Oid, Table, quote_identifier};
use flotilla_sql_types::value::FormatContext;
use flotilla_types::{Strength, Wait};
use serde_json::Value;

use super::ExplainOptions;
use crate::exec::operators::{Profile, Statistics};

/// The total length after which expressions are left out, in bytes. Each can be much longer than its source.
const EXPRESSION_BYTES_MAX: usize = 4 << 20;

/// A node of the output.
#[derive(Default)]
pub(super) struct Item<'a> {
    /// The role of a plan that is not an input of its parent, such as `SubPlan`.
    pub(super) label: Option<String>,
    pub(super) node_type: &'static str,
    pub(super) title: String,
    /// What `title` says besides the node type, for JSON.
    pub(super) title_parts: Vec<(&'static str, Value)>,
    pub(super) properties: Vec<(&'static str, Value)>,
    pub(super) estimate: Option<Estimate>,
    pub(super) statistics: Option<&'a Statistics>,
    /// Includes the plan nodes that are shown as parts of this one.
    pub(super) spilled_bytes: u64,
    pub(super) received_bytes: u64,
    pub(super) children: Vec<Self>,
}

impl Item<'_> {
    /// Returns the bytes that this node and all below it have received from ranges, and those that they have spilled.
    pub(super) fn total_bytes(&self) -> [u64; 2] {
        let own = [self.received_bytes, self.spilled_bytes];
        self.children.iter().map(Self::total_bytes).fold(own, |sum, child| [sum[0] + child[0], sum[1] + child[1]])
    }

    fn new(node_type: &'static str) -> Self {
        Self { node_type, title: node_type.to_owned(), ..Self::default() }
    }

    /// Adds a property, unless its value is empty.
    fn with(mut self, name: &'static str, value: impl Into<Value>) -> Self {
        let value = value.into();
        if !value.is_null() && value != "" {
            self.properties.push((name, value));
        }
        self
    }

    /// Adds the measured requests of the node itself.
    fn with_requests(self, statistics: Option<&Statistics>) -> Self {
        let Some(statistics) = statistics else { return self };
        let unless_zero = |count: u64| Some(count).filter(|count| *count > 0);
        self.with("Round Trips", statistics.round_trips)
            .with("Range Requests", unless_zero(statistics.requests))
            .with("Bytes Received", unless_zero(statistics.bytes_received))
            .with("Keys Skipped", unless_zero(statistics.keys_skipped))
    }

    fn on(mut self, relation: &str, alias: &str) -> Self {
        self.title += &format!(" on {}", quote_identifier(relation));
        if alias != relation && !alias.is_empty() {
            self.title += &format!(" {}", quote_identifier(alias));
        }
        self.title_parts.extend([("Relation Name", relation.into()), ("Alias", alias.into())]);
        self
    }
}

pub(super) struct Describer<'a> {
    pub(super) vars: &'a Vars,
    pub(super) env: &'a Environment,
    pub(super) profile: &'a Profile,
    /// Empty if none are to be shown.
    pub(super) estimates: Estimates,
    pub(super) options: ExplainOptions,
    /// The length of the expressions so far, in bytes.
    pub(super) expression_bytes: Cell<usize>,
}

impl<'a> Describer<'a> {
    pub(super) fn item(&self, plan: &Plan) -> Item<'a> {
        // As in PostgreSQL, filters, projections and CTEs are shown as parts of the node below them.
        let mut item = match plan {
            Plan::Filter { input, predicate } => self.filter(plan, input, predicate),
            Plan::Compute { input, exprs } => {
                let computed = list(exprs, |(var, expr)| format!("{} := {}", self.var(var), self.expr(expr)));
                self.item(input).with("Compute", self.options.verbose.then_some(computed))
            }
            Plan::With { ctes, input } => {
                let mut item = self.item(input);
                let bodies = ctes.iter().map(|cte| self.labelled(format!("CTE {}", cte.name), &cte.body.plan));
                item.children.splice(..0, bodies);
                item
            }
            // The numbers of rows below the barrier would tell which of the hidden ones satisfy a condition.
            Plan::Barrier { view, .. } if self.options.analyze && !owns(*view, self.env) => self.node(plan),
            _ => {
                Item { children: plan.inputs().into_iter().map(|input| self.item(input)).collect(), ..self.node(plan) }
            }
        };
        (item.estimate, item.statistics) = (self.estimates.get(plan), self.profile.get(plan));
        item.spilled_bytes += item.statistics.map_or(0, |statistics| statistics.spilled_bytes);
        item.received_bytes += item.statistics.map_or(0, |statistics| statistics.bytes_received);
        let mut pending = plan.exprs();
        pending.reverse();
        while let Some(expr) = pending.pop() {
            pending.extend(expr.usual_operands().into_iter().rev());
            if let ExprKind::Subquery(subquery) = &expr.kind {
                item.children.push(self.labelled("SubPlan".to_owned(), &subquery.plan));
            }
        }
        item
    }

    fn labelled(&self, label: String, plan: &Plan) -> Item<'a> {
        Item { label: Some(label), ..self.item(plan) }
    }

    fn filter(&self, plan: &Plan, input: &Plan, predicate: &Expr) -> Item<'a> {
        let mut item = self.item(input);
        if item.properties.iter().any(|(name, _)| *name == "Filter") {
            item = Item { children: vec![item], ..Item::new("Result") };
        }
        let rows = |plan| self.profile.get(plan).map_or(0, |statistics| statistics.rows);
        let removed = Some(rows(input).saturating_sub(rows(plan))).filter(|removed| *removed > 0);
        item.with("Filter", self.expr(predicate)).with("Rows Removed by Filter", removed)
    }

    fn node(&self, plan: &Plan) -> Item<'a> {
        let statistics = self.profile.get(plan);
        let measured = statistics.filter(|_| self.options.analyze);
        let vars = |vars: &[Var]| list(vars, |var| self.var(var));
        match plan {
            Plan::Values { rows, .. } if rows.len() > 1 => Item::new("Values Scan"),
            Plan::Values { .. } | Plan::Filter { .. } | Plan::Compute { .. } | Plan::With { .. } => Item::new("Result"),
            Plan::Scan(scan) => {
                let spans = statistics.and_then(|statistics| statistics.spans.clone());
                self.scan(scan).with("Spans", spans).with_requests(measured)
            }
            Plan::VirtualScan { table, alias, keys, relation_filter, .. } => {
                let table = VirtualTable::by_id(*table);
                let positions: BTreeSet<usize> = keys.iter().map(|key| key.position).collect();
                let columns: Vec<_> = positions.iter().filter_map(|at| Some(table?.keys()[*at].column)).collect();
                let name = table.map_or(alias.as_str(), |table| table.name);
                let item = Item::new("Virtual Scan").on(name, alias).with("Key", columns.join(", "));
                item.with("Relation Filter", relation_filter.as_ref().map(|filter| self.expr(filter)))
            }
            Plan::ProjectSet { calls, .. } => {
                Item::new("ProjectSet").with("Functions", list(calls, |(_, call)| self.call(call, false)))
            }
            Plan::Join(join) => self.join(join),
            Plan::Expand(expand) => {
                let set = |set: &Vec<usize>| {
                    let keys: Vec<_> = expand.sources_of(set).iter().map(|var| self.var(var)).collect();
                    format!("({})", keys.join(", "))
                };
                Item::new("Expand").with("Grouping Sets", list(&expand.sets, set))
            }
            Plan::Aggregate { group_by, aggregates, .. } => {
                Item::new(if group_by.is_empty() { "Aggregate" } else { "HashAggregate" })
                    .with("Group Key", vars(group_by))
                    .with("Functions", self.aggregates(aggregates))
            }
            Plan::Distinct { on, .. } => Item::new("Unique").with("Key", vars(on)),
            Plan::Window(window) => Item::new("WindowAgg")
                .with("Partition Key", vars(&window.partition_by))
                .with("Sort Key", self.sort_keys(&window.order_by))
                .with("Functions", self.aggregates(&window.calls)),
            Plan::Sort { keys, .. } => Item::new("Sort").with("Sort Key", self.sort_keys(keys)),
            Plan::Limit { .. } => Item::new("Limit"),
            Plan::SetOperation { op, all, .. } => Item::new(match (op, all) {
                (SetOperator::Union, true) => "Append",
                (SetOperator::Union, false) => "HashSetOp Union",
                (SetOperator::Intersect, true) => "HashSetOp Intersect All",
                (SetOperator::Intersect, false) => "HashSetOp Intersect",
                (SetOperator::Except, true) => "HashSetOp Except All",
                (SetOperator::Except, false) => "HashSetOp Except",
            }),
            Plan::Barrier { view, .. } => {
                let name = self.env.snapshot.get(*view).map_or("", |view| view.header().name.as_str());
                Item::new("Subquery Scan").on(name, name)
            }
            Plan::Gather { .. } => Item::new("Gather"),
            Plan::CteScan { .. } => Item::new("CTE Scan"),
            Plan::Recursive(_) => Item::new("Recursive Union"),
            Plan::Lock { targets, .. } => {
                let locks = list(targets, |target| {
                    format!(
                        "{} {}",
                        quote_identifier(&target.table.header.name),
                        lock_mode(target.strength, target.wait)
                    )
                });
                Item::new("LockRows").with("Lock", locks).with_requests(measured)
            }
            Plan::Modify(modify) => self.modify(modify),
        }
    }

    fn scan(&self, scan: &Scan) -> Item<'a> {
        let index = &scan.table.indexes[scan.index];
        let ranges: Vec<String> = scan.ranges.iter().map(|range| self.range(&scan.table, index, range)).collect();
        let is_full = ranges.iter().any(String::is_empty);
        let mut item = Item::new(match scan.index {
            _ if scan.is_sequential() => "Seq Scan",
            1.. if scan.is_covering() => "Index Only Scan",
            _ => "Index Scan",
        });
        if scan.reverse {
            item.title += " Backward";
            item.title_parts.push(("Scan Direction", "Backward".into()));
        }
        if item.node_type != "Seq Scan" && !index.name.is_empty() {
            item.title += &format!(" using {}", quote_identifier(&index.name));
            item.title_parts.push(("Index Name", index.name.as_str().into()));
        }
        item.on(&scan.table.header.name, &scan.alias)
            .with("Index Cond", (!is_full).then(|| connect(ranges, " OR ")))
            .with("Regions", self.regions(scan))
            .with("Lock", scan.lock.map(|strength| lock_mode(strength, scan.wait)))
    }

    /// Describes how a scan reads the regions of its table, if that is homed by row.
    fn regions(&self, scan: &Scan) -> Option<String> {
        let column = quote_identifier(&scan.table.column(scan.table.region_column()?).ok()?.name);
        let regions = match &scan.regions {
            Regions::One(value) => format!("({column} = {})", self.expr(value)),
            Regions::All if scan.is_local_first() => return Some("local first, then the others".to_owned()),
            _ if scan.is_local_first() => return Some("local first, of those that match the filter".to_owned()),
            Regions::All => "all".to_owned(),
            Regions::Matching { .. } => "those that match the filter".to_owned(),
        };
        Some(if scan.is_merged() { format!("{regions}, merged") } else { regions })
    }

    fn range(&self, table: &Table, index: &Index, range: &KeyRange) -> String {
        let key_text = |position: usize| {
            let name = index.keys.get(position).and_then(|key| match &key.part {
                KeyPart::Column(id) => Some(quote_identifier(&table.column(*id).ok()?.name).into_owned()),
                KeyPart::Expression(expr, _) => {
                    let sql = definitions::expression(expr, table, self.env).ok()?;
                    Some(sql.trim_start().lines().map(str::trim_start).collect::<Vec<_>>().join(" "))
                }
            });
            name.unwrap_or_else(|| format!("key{}", position + 1))
        };
        let key = |position: usize| self.counted(|| key_text(position));
        let mut conditions = Vec::new();
        for (position, values) in range.prefix.iter().enumerate() {
            conditions.push(match values {
                KeyValues::Equal(value) => format!("({} = {})", key(position), self.expr(value)),
                KeyValues::AnyOf(array) => format!("({} = ANY ({}))", key(position), self.expr(array)),
                KeyValues::Null => format!("({} IS NULL)", key(position)),
            });
        }
        for (bound, operator) in [(&range.lower, ">"), (&range.upper, "<")] {
            let (value, or_equal) = match bound {
                Bound::Included(value) => (value, "="),
                Bound::Excluded(value) => (value, ""),
                Bound::Unbounded => continue,
            };
            conditions.push(format!("({} {operator}{or_equal} {})", key(range.prefix.len()), self.expr(value)));
        }
        connect(conditions, " AND ")
    }

    fn join(&self, join: &Join) -> Item<'a> {
        let (node_type, method) = match join.method {
            JoinMethod::NestedLoop => ("Nested Loop", "Nested Loop"),
            JoinMethod::Hash { .. } => ("Hash Join", "Hash"),
            JoinMethod::Lookup => ("Lookup Join", "Lookup"),
        };
        let (mut item, kind) = (Item::new(node_type), format!("{:?}", join.kind));
        if join.kind != JoinKind::Inner {
            item.title = format!("{method} {kind} Join");
        }
        item.title_parts.push(("Join Type", kind.into()));
        if let JoinMethod::Hash { left_keys, right_keys, builds_left } = &join.method {
            let equality = |(left, right)| format!("({} = {})", self.expr(left), self.expr(right));
            item = item.with("Hash Cond", connect(left_keys.iter().zip(right_keys).map(equality).collect(), " AND "));
            item = item.with("Build Side", builds_left.then_some("left"));
        }
        item.with("Join Filter", join.condition.as_ref().map(|condition| self.expr(condition)))
    }

    fn modify(&self, modify: &Modify) -> Item<'a> {
        let table = &modify.target.table;
        let item = |operation| Item::new(operation).on(&table.header.name, &table.header.name);
        match &modify.action {
            Action::Insert { on_conflict: None, .. } => item("Insert"),
            Action::Insert { on_conflict: Some(conflict), .. } => {
                let filter = conflict.update.as_ref().and_then(|update| update.filter.as_ref());
                item("Insert")
                    .with("Conflict Resolution", if conflict.update.is_some() { "UPDATE" } else { "NOTHING" })
                    .with("Conflict Arbiter Indexes", list(&conflict.arbiters, |at| table.indexes[*at].name.clone()))
                    .with("Conflict Filter", filter.map(|filter| self.expr(filter)))
            }
            Action::Update { .. } => item("Update"),
            Action::Delete { .. } => item("Delete"),
        }
    }

    fn aggregates(&self, aggregates: &[(Var, AggregateCall)]) -> Option<String> {
        self.options.verbose.then(|| list(aggregates, |(_, aggregate)| self.call(&aggregate.call, aggregate.distinct)))
    }

    fn call(&self, call: &Call, distinct: bool) -> String {
        let distinct = if distinct { "DISTINCT " } else { "" };
        format!("{}({distinct}{})", call.function.name, list(&call.args, |arg| self.expr(arg)))
    }

    fn sort_keys(&self, keys: &[SortKey]) -> String {
        list(keys, |key| {
            let order = match (key.descending, key.nulls_first) {
                (false, false) => "",
                (false, true) => " NULLS FIRST",
                (true, true) => " DESC",
                (true, false) => " DESC NULLS LAST",
            };
            self.var(&key.var) + order
        })
    }

    fn var(&self, var: &Var) -> String {
        self.counted(|| self.vars.get(*var).name.clone())
    }

    fn expr(&self, expr: &Expr) -> String {
        self.counted(|| display_expr(expr, self.vars, self.env))
    }

    /// Returns the text of an expression or a name, unless there has been too much text.
    fn counted(&self, text: impl FnOnce() -> String) -> String {
        if self.expression_bytes.get() > EXPRESSION_BYTES_MAX {
            return "...".to_owned();
        }
        let text = text();
        let bytes = self.expression_bytes.get() + text.len();
        // Joining a list and enclosing it copies its items twice. The next check for cancellation reports a failure.
        self.expression_bytes.set(self.env.reserve_temporary(2 * bytes).map_or(usize::MAX, |()| bytes));
        text
    }
}

/// Returns the variables of `statement`. If several scans read columns of one name, those have their table's alias.
pub(super) fn qualified_vars(statement: &Statement) -> Vars {
    let mut by_name: BTreeMap<&str, BTreeMap<Var, &str>> = BTreeMap::new();
    for node in Node::Plan(&statement.plan).descendants() {
        let (alias, columns) = match node {
            Node::Plan(Plan::Scan(scan)) => (&scan.alias, &scan.columns),
            Node::Plan(Plan::VirtualScan { alias, columns, .. }) => (alias, columns),
            _ => continue,
        };
        for (_, var) in columns {
            by_name.entry(&statement.vars.get(*var).name).or_default().insert(*var, alias);
        }
    }
    let mut vars = statement.vars.clone();
    for (name, aliases) in by_name {
        if aliases.values().min() != aliases.values().max() {
            aliases.into_iter().for_each(|(var, alias)| vars.rename(var, format!("{alias}.{name}")));
        }
    }
    vars
}

pub(super) fn owns(view: Oid, env: &Environment) -> bool {
    env.snapshot.get(view).is_some_and(|view| env.owns(&env.user, view.header()))
}

fn list<T>(items: &[T], describe: impl Fn(&T) -> String) -> String {
    items.iter().map(describe).collect::<Vec<_>>().join(", ")
}

fn connect(conditions: Vec<String>, connective: &str) -> String {
    if conditions.len() > 1 { format!("({})", conditions.join(connective)) } else { conditions.concat() }
}

fn lock_mode(strength: Strength, wait: Wait) -> String {
    let strength = match strength {
        Strength::KeyShared => "FOR KEY SHARE",
        Strength::Shared => "FOR SHARE",
        Strength::NoKeyExclusive => "FOR NO KEY UPDATE",
        Strength::Exclusive | Strength::Removal => "FOR UPDATE",
    };
    match wait {
        Wait::Block => strength.to_owned(),
        Wait::Error => format!("{strength} NOWAIT"),
        Wait::Skip => format!("{strength} SKIP LOCKED"),
    }
}
