//! `EXPLAIN`: describes a plan as a tree in PostgreSQL's layout, as text or JSON.
//!
//! A scan also shows the spans of keys that it reads, and `ANALYZE` counts the round trips to the KV layer. Estimates
//! are for one start of a node. Unlike in PostgreSQL, actual rows and times are totals over all loops.

mod describe;

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::WaitTimes;
use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::Volatility;
use flotilla_sql_planner::optimize::{Estimate, Estimates};
use flotilla_sql_planner::plan::{ExprKind, Node, Plan, Statement};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::{Datum, FormatContext, push_display};
use serde_json::{Map, Value};

use self::describe::{Describer, Item};
use super::ExecContext;
use super::operators::{self, Demand, Profile, Runtime, Statistics, describe_spans, evaluate_spans};

#[derive(Debug, Clone, Copy, Default)]
pub struct ExplainOptions {
    pub analyze: bool,
    pub verbose: bool,
    pub costs: bool,
    pub json: bool,
    pub timing: bool,
    pub buffers: bool,
}

/// What `ANALYZE` measures for the whole statement.
struct Totals {
    time: Duration,
    /// The parts of `time`, in the order of [`WaitTimes::NAMES`].
    waits: [Duration; 6],
    round_trips: u64,
    memory_kilobytes: usize,
    spilled_bytes: u64,
}

/// Returns the rows of `EXPLAIN`: lines of text, or one JSON document. With `analyze`, runs the statement first.
pub async fn explain(
    statement: Arc<Statement>,
    parameters: Vec<Datum>,
    options: ExplainOptions,
    context: ExecContext,
) -> Result<Vec<String>> {
    context.authorize(&statement).await?;
    if options.analyze {
        context.collect_activity(&statement).await?;
    }
    let mut runtime = Runtime::new(&statement, &parameters, &context);
    runtime.profile = Some(Profile::default());
    let totals = if options.analyze { Some(analyze(&statement.plan, &context, &mut runtime).await?) } else { None };
    if !options.analyze {
        predict_spans(&statement.plan, &mut runtime).await;
    }
    let profile = runtime.profile.take().unwrap_or_default();
    let (vars, env) = (&describe::qualified_vars(&statement), &context.env);
    // The estimates above a barrier would tell how common a value is among the hidden rows.
    let hides_rows = |node| matches!(node, Node::Plan(Plan::Barrier { view, .. }) if !describe::owns(*view, env));
    let estimates = match options.costs && !Node::Plan(&statement.plan).descendants().any(hides_rows) {
        true => Estimates::new(&statement, &parameters, env)?,
        false => Estimates::default(),
    };
    let describer = Describer { vars, env, profile: &profile, estimates, options, expression_bytes: Cell::new(0) };
    let root = describer.item(&statement.plan);
    env.check_canceled()?;
    env.reserve_temporary(text_bytes(&root, 0))?;
    if options.json { json_document(&root, totals, options, env) } else { Ok(text_lines(&root, totals, options)) }
}

async fn analyze<'p>(plan: &'p Plan, context: &ExecContext, runtime: &mut Runtime<'p>) -> Result<Totals> {
    let (start, round_trips) = (context.env.clock.mono(), context.txn().round_trips());
    let (spilled_before, waits_before) = (context.env.spill.written_bytes(), WaitTimes::current().parts());
    let mut root = operators::Node::new(plan, runtime)?;
    root.open(runtime, Demand::All);
    while root.next(runtime).await? {}
    runtime.finish(plan).await?;
    let waits = WaitTimes::current().parts();
    Ok(Totals {
        time: context.env.clock.mono().saturating_sub(start),
        waits: std::array::from_fn(|at| waits[at].saturating_sub(waits_before[at])),
        round_trips: context.txn().round_trips() - round_trips,
        memory_kilobytes: context.memory.peak_bytes().div_ceil(1024),
        spilled_bytes: context.env.spill.written_bytes() - spilled_before,
    })
}

/// Records the spans of the scans whose ranges can be evaluated without running any part of the statement.
async fn predict_spans<'p>(plan: &'p Plan, runtime: &mut Runtime<'p>) {
    let mut scans = Vec::new();
    for node in Node::Plan(plan).descendants() {
        if let Node::Plan(plan @ Plan::Scan(scan)) = node
            && plan.exprs().into_iter().map(Node::Expr).all(is_known_in_advance)
        {
            scans.push((plan, scan));
        }
    }
    for (plan, scan) in scans {
        // An expression that fails is no reason to withhold the plan.
        if let Ok(spans) = evaluate_spans(scan, runtime).await {
            runtime.record(plan, |statistics| statistics.spans = Some(describe_spans(scan, &spans)));
        }
    }
}

fn is_known_in_advance(expr: Node<'_>) -> bool {
    let is_subquery = |node| matches!(node, Node::Expr(expr) if matches!(expr.kind, ExprKind::Subquery(_)));
    expr.free_vars().is_empty() && expr.volatility() != Volatility::Volatile && !expr.descendants().any(is_subquery)
}

/// Converts the size of temporary files, which is shown only if there were any.
fn spilled_kilobytes(bytes: u64) -> Option<u64> {
    (bytes > 0).then(|| bytes.div_ceil(1024))
}

/// Returns the counts for `BUFFERS`. There is no buffer pool, so these are the data that `item` and its inputs have
/// received and spilled, in PostgreSQL's blocks.
fn blocks(item: &Item<'_>, options: ExplainOptions) -> Option<[u64; 2]> {
    (options.buffers && options.analyze).then(|| item.total_bytes().map(|bytes| bytes.div_ceil(8192)))
}

fn milliseconds(time: Duration) -> f64 {
    time.as_micros() as f64 / 1000.0
}

/// Estimates the memory of the lines of `item` at `depth`, in bytes. Their indentation can be most of it.
fn text_bytes(item: &Item<'_>, depth: usize) -> usize {
    const LINE_BYTES: usize = 256;
    const INDENT_BYTES: usize = 8;
    let values: usize = item.properties.iter().map(|(_, value)| value.as_str().map_or(0, str::len)).sum();
    let children: usize = item.children.iter().map(|child| text_bytes(child, depth + 1)).sum();
    (2 + item.properties.len()) * (LINE_BYTES + depth * INDENT_BYTES) + 2 * values + children
}

fn text_lines(root: &Item<'_>, totals: Option<Totals>, options: ExplainOptions) -> Vec<String> {
    let mut lines = Vec::new();
    write_item(root, 0, options, &mut lines);
    if let Some(totals) = totals {
        lines.push(format!("Round Trips: {}", totals.round_trips));
        lines.push(format!("Peak Memory: {} kB", totals.memory_kilobytes));
        lines.extend(spilled_kilobytes(totals.spilled_bytes).map(|size| format!("Spilled: {size} kB")));
        if options.timing {
            let wait = |(name, time)| format!("{name}={:.3}", milliseconds(time));
            let waits: Vec<_> = WaitTimes::NAMES.into_iter().zip(totals.waits).map(wait).collect();
            lines.push(format!("Waits: {} ms", waits.join(" ")));
            lines.push(format!("Execution Time: {:.3} ms", milliseconds(totals.time)));
        }
    }
    lines
}

/// `indent` is 0 only for the root, which has no arrow.
fn write_item(item: &Item<'_>, mut indent: usize, options: ExplainOptions, lines: &mut Vec<String>) {
    if let Some(label) = &item.label {
        lines.push(format!("{:indent$}{label}", ""));
        indent += 2;
    }
    let actual = match item.statistics.filter(|statistics| statistics.loops > 0) {
        _ if !options.analyze => String::new(),
        None => " (never executed)".to_owned(),
        Some(Statistics { loops, rows, time, .. }) if options.timing => {
            format!(" (actual time={:.3} rows={rows} loops={loops})", milliseconds(*time))
        }
        Some(Statistics { loops, rows, .. }) => format!(" (actual rows={rows} loops={loops})"),
    };
    let arrow = if indent == 0 { "" } else { "->  " };
    let estimate = item.estimate.map_or_else(String::new, |Estimate { rows, startup, total }| {
        format!("  (cost={startup:.2}..{total:.2} rows={rows:.0})")
    });
    lines.push(format!("{:indent$}{arrow}{}{estimate}{actual}", "", item.title));
    indent += arrow.len() + 2;
    for (name, value) in &item.properties {
        let value = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        lines.push(format!("{:indent$}{name}: {value}", ""));
    }
    lines.extend(spilled_kilobytes(item.spilled_bytes).map(|size| format!("{:indent$}Spilled: {size} kB", "")));
    lines.extend(blocks(item, options).and_then(|blocks| match blocks {
        [0, 0] => None,
        [read, 0] => Some(format!("{:indent$}Buffers: shared read={read}", "")),
        [read, written] => Some(format!("{:indent$}Buffers: shared read={read}, temp written={written}", "")),
    }));
    for child in &item.children {
        write_item(child, indent, options, lines);
    }
}

fn json_document(
    root: &Item<'_>,
    totals: Option<Totals>,
    options: ExplainOptions,
    env: &Environment,
) -> Result<Vec<String>> {
    let mut document = Value::from_iter([("Plan", json_item(root, options))]);
    if let Some(totals) = totals {
        document["Round Trips"] = totals.round_trips.into();
        document["Peak Memory"] = totals.memory_kilobytes.into();
        if let Some(size) = spilled_kilobytes(totals.spilled_bytes) {
            document["Spilled"] = size.into();
        }
        if options.timing {
            document["Waits"] = WaitTimes::NAMES.into_iter().zip(totals.waits.map(milliseconds)).collect();
            document["Execution Time"] = milliseconds(totals.time).into();
        }
    }
    let mut text = String::new();
    push_display(&mut text, format_args!("{:#}", Value::Array(vec![document])), env)?;
    // The caller copies the text into a value.
    env.reserve_temporary(text.len())?;
    Ok(vec![text])
}

fn json_item(item: &Item<'_>, options: ExplainOptions) -> Value {
    let mut fields = vec![("Node Type", Value::from(item.node_type))];
    fields.extend(item.label.clone().map(|label| ("Subplan Name", label.into())));
    fields.extend(item.title_parts.iter().chain(&item.properties).cloned());
    if let Some(Estimate { rows, startup, total }) = item.estimate {
        let cost = |cost: f64| Value::from((cost * 100.0).round() / 100.0);
        let rows = Value::from(rows.round() as u64);
        fields.extend([("Startup Cost", cost(startup)), ("Total Cost", cost(total)), ("Plan Rows", rows)]);
    }
    if options.analyze {
        let unused = Statistics::default();
        let Statistics { loops, rows, time, .. } = item.statistics.unwrap_or(&unused);
        fields.extend([("Actual Rows", (*rows).into()), ("Actual Loops", (*loops).into())]);
        fields.extend(options.timing.then(|| ("Actual Total Time", milliseconds(*time).into())));
    }
    fields.extend(spilled_kilobytes(item.spilled_bytes).map(|size| ("Spilled", size.into())));
    if let Some([read, written]) = blocks(item, options) {
        let counts = [("Shared Hit Blocks", 0), ("Shared Read Blocks", read), ("Temp Written Blocks", written)];
        fields.extend(counts.map(|(name, count)| (name, count.into())));
    }
    if !item.children.is_empty() {
        fields.push(("Plans", item.children.iter().map(|child| json_item(child, options)).collect()));
    }
    fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect::<Map<_, _>>().into()
}
