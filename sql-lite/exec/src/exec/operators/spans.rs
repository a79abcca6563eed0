//! Evaluates the ranges of a scan to spans of keys.

use std::ops::Bound;

use flotilla_sql_functions::functions::{Body, Volatility};
use flotilla_sql_planner::plan::{Action, Expr, ExprKind, KeyRange, KeyValues, Modify, Node, Plan, Regions, Scan};
use flotilla_sql_types::codec::{IndexCodec, display_key, region_of, relation_span, span_in_region};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::Datum;
use flotilla_types::KeySpan;
use futures::future::BoxFuture;
use smallvec::SmallVec;

use super::Runtime;
use crate::exec::regions::regions;

/// Maximum size of the cross product of several lists of key values. Beyond it, the later keys are left to the filter.
const COMBINATIONS_MAX: usize = 1 << 16;
/// The size up to which the spans of a statement are kept even if no memory is spare, in bytes.
const UNCHECKED_BYTES: usize = 1 << 20;
/// Maximum number of spans that `EXPLAIN` lists for one scan.
const DESCRIBED_SPANS_MAX: usize = 8;
/// The length at which `EXPLAIN` cuts off a key, in bytes. One long value can be in the keys of many scans.
const DESCRIBED_KEY_BYTES_MAX: usize = 256;

/// Returns disjoint spans in the order in which the scan reads them. A lookup of a unique key is a point span.
///
/// In a table that is homed by row, the lookups of [`Scan::is_local_first`] are regionless keys. Any other span is
/// repeated for each region: next to each other if the scan [is merged](Scan::is_merged), and otherwise in the order of
/// the keys.
pub(in crate::exec) async fn evaluate_spans<'p>(scan: &'p Scan, runtime: &mut Runtime<'p>) -> Result<Vec<KeySpan>> {
    let codec = IndexCodec::new(&scan.table, &scan.table.indexes[scan.index]);
    let mut memory = runtime.memory().reserve();
    let mut spans = Vec::new();
    for range in &scan.ranges {
        let mut values = RangeValues::new();
        if !values.evaluate(range, runtime).await? {
            continue;
        }
        for number in 0..values.combinations {
            if let Some(span) = values.span(number, &codec)? {
                // A single span is too small to matter, and is the common case.
                memory.grow(if spans.is_empty() { 0 } else { span_bytes(&span) })?;
                spans.push(span);
            }
            if !runtime.try_tick() {
                runtime.tick().await;
            }
        }
    }
    merge(&mut spans);
    if scan.table.homing.is_some() && !(scan.is_local_first() && spans.iter().all(KeySpan::is_point)) {
        let regions = Box::pin(evaluate_regions(scan, runtime)).await?;
        memory.grow(regions.len() * spans.iter().map(span_bytes).sum::<usize>())?;
        spans = spans.iter().flat_map(|span| regions.iter().map(move |region| span_in_region(span, region))).collect();
        if !scan.is_merged() {
            spans.sort_unstable();
        }
    }
    if scan.reverse {
        spans.reverse();
    }
    Ok(spans)
}

/// Returns the regions that a scan of a table that is homed by row has to read.
pub(super) async fn evaluate_regions<'p>(scan: &'p Scan, runtime: &mut Runtime<'p>) -> Result<Vec<&'p str>> {
    let mut regions: Vec<&str> = regions(&scan.table).collect();
    match &scan.regions {
        Regions::All => {}
        Regions::One(value) => {
            let value = runtime.eval(value).await?;
            regions.retain(|region| matches!(&value, Datum::Text(text) if **text == **region));
        }
        Regions::Matching { conditions, .. } => {
            // An error belongs to the filter, which may never evaluate the condition on a row of that region.
            let mut values = conditions.iter().map(|condition| runtime.eval_now(condition));
            regions.retain(|_| !matches!(values.next(), Some(Ok(Datum::Null | Datum::Bool(false)))));
        }
    }
    Ok(regions)
}

/// Returns spans that contain all keys that the statement may read at its snapshot, in any order.
pub(super) fn statement_spans<'a>(runtime: &'a mut Runtime<'_>) -> BoxFuture<'a, Vec<KeySpan>> {
    Box::pin(async move {
        let nodes: Vec<_> = Node::Plan(runtime.root).descendants().collect();
        let (mut spans, mut bytes) = (Vec::new(), 0);
        for node in nodes {
            let known = spans.len();
            match node {
                Node::Plan(plan @ Plan::Scan(scan)) => {
                    spans.extend(possible_spans(plan, scan, runtime).await.unwrap_or_else(|_| vec![KeySpan::ALL]));
                }
                Node::Plan(Plan::Modify(modify)) => spans.extend(checked_spans(modify, runtime)),
                _ => {}
            }
            bytes += spans[known..].iter().map(span_bytes).sum::<usize>();
            if bytes > UNCHECKED_BYTES && bytes > runtime.memory().spare_bytes() / 4 {
                return vec![KeySpan::ALL];
            }
        }
        spans
    })
}

/// Returns spans that contain all keys that any start of the scan node `plan` may read.
async fn possible_spans<'p>(plan: &'p Plan, scan: &'p Scan, runtime: &mut Runtime<'p>) -> Result<Vec<KeySpan>> {
    let (table, unbounded) = (&*scan.table, Bound::Unbounded);
    let whole = |index: usize| IndexCodec::new(table, &table.indexes[index]).span(&[], unbounded, unbounded);
    let are_ranges_fixed = plan.exprs().into_iter().all(is_fixed);
    let mut spans =
        if are_ranges_fixed { evaluate_spans(scan, runtime).await? } else { Vec::from_iter(whole(scan.index)?) };
    if !scan.is_covering() {
        spans.extend(whole(0)?);
    }
    if table.homing.is_none() {
        return Ok(spans);
    }
    let are_regions_fixed = scan.regions.exprs().iter().all(is_fixed);
    let regions = if are_regions_fixed { evaluate_regions(scan, runtime).await? } else { regions(table).collect() };
    let (mut stored, regionless): (Vec<_>, Vec<_>) =
        spans.into_iter().partition(|span| region_of(&span.start).is_some());
    let _memory = runtime.memory().reserve_bytes(regions.len() * regionless.iter().map(span_bytes).sum::<usize>())?;
    for span in &regionless {
        stored.extend(regions.iter().map(|region| span_in_region(span, region)));
    }
    Ok(stored)
}

/// Returns sorted spans of the scanned index that contain those of every start of the scan node `plan`, whose regions
/// must be [fixed](is_fixed).
pub(super) async fn enclosing_spans<'p>(
    plan: &Plan,
    scan: &'p Scan,
    runtime: &mut Runtime<'p>,
) -> Result<Vec<KeySpan>> {
    let mut spans = Vec::new();
    if plan.exprs().into_iter().all(is_fixed) {
        spans = evaluate_spans(scan, runtime).await?;
    } else {
        let codec = IndexCodec::new(&scan.table, &scan.table.indexes[scan.index]);
        for range in &scan.ranges {
            let prefix = range.prefix.iter().map_while(|values| match values {
                KeyValues::Equal(value) if is_fixed(value) => Some(runtime.eval_now(value)),
                _ => None,
            });
            spans.extend(codec.span(&prefix.collect::<Result<Vec<_>>>()?, Bound::Unbounded, Bound::Unbounded)?);
        }
        if scan.table.homing.is_some() {
            let regions = evaluate_regions(scan, runtime).await?;
            spans = spans.iter().flat_map(|span| regions.iter().map(move |it| span_in_region(span, it))).collect();
        }
    }
    merge(&mut spans);
    Ok(spans)
}

/// Returns whether `expr` has one value throughout its statement, and may be evaluated at any time.
pub(super) fn is_fixed(expr: &Expr) -> bool {
    let varies = |node: Node<'_>| match node {
        Node::Expr(Expr { kind: ExprKind::Var(_) | ExprKind::Subquery(_), .. }) => true,
        Node::Expr(Expr { kind: ExprKind::Call(call), .. }) if matches!(call.function.body, Body::Effect(_)) => true,
        node => node.own_volatility() == Volatility::Volatile,
    };
    !Node::Expr(expr).descendants().any(varies)
}

/// Returns the spans that the foreign key checks of `modify` may read. Referential actions can reach any table.
fn checked_spans(modify: &Modify, runtime: &Runtime<'_>) -> Vec<KeySpan> {
    let table = &modify.target.table;
    let only_inserts = matches!(modify.action, Action::Insert { on_conflict: None, .. });
    if !only_inserts && runtime.env().snapshot.foreign_keys_to(table.header.id).next().is_some() {
        return vec![KeySpan::ALL];
    }
    table.foreign_keys.iter().map(|key| relation_span(key.referenced_table)).collect()
}

pub(super) fn span_bytes(span: &KeySpan) -> usize {
    size_of::<KeySpan>() + span.start.as_bytes().len() + span.end.as_bytes().len()
}

/// A [`KeyRange`] whose expressions have been evaluated.
struct RangeValues {
    /// The values of the first keys in the current combination.
    prefix: SmallVec<Datum, 3>,
    /// The positions in `prefix` of the keys that have a list of alternatives, each with that list.
    lists: Vec<(usize, Vec<Datum>)>,
    /// The size of the cross product of `lists`.
    combinations: usize,
    lower: Bound<Datum>,
    upper: Bound<Datum>,
}

impl RangeValues {
    fn new() -> Self {
        let (lower, upper) = (Bound::Unbounded, Bound::Unbounded);
        Self { prefix: SmallVec::new(), lists: Vec::new(), combinations: 1, lower, upper }
    }

    /// Fills in the values of `range`. Returns false if no key can be in it.
    async fn evaluate<'p>(&mut self, range: &'p KeyRange, runtime: &mut Runtime<'p>) -> Result<bool> {
        for key in &range.prefix {
            if let KeyValues::Equal(expr) = key {
                match runtime.eval(expr).await? {
                    Datum::Null => return Ok(false),
                    value => self.prefix.push(value),
                }
                continue;
            }
            let values = alternatives(key, runtime).await?;
            if values.is_empty() {
                return Ok(false);
            }
            let combinations = self.combinations.saturating_mul(values.len());
            if combinations > COMBINATIONS_MAX.max(values.len()).max(self.combinations) {
                return Ok(true);
            }
            self.combinations = combinations;
            self.lists.push((self.prefix.len(), values));
            self.prefix.push(Datum::Null);
        }
        if range.has_bounds() {
            self.lower = bound(&range.lower, runtime).await?;
            self.upper = bound(&range.upper, runtime).await?;
        }
        let is_null = |bound: &_| matches!(bound, Bound::Included(Datum::Null) | Bound::Excluded(Datum::Null));
        Ok(!is_null(&self.lower) && !is_null(&self.upper))
    }

    /// Returns the span for one element of the cross product.
    fn span(&mut self, mut number: usize, codec: &IndexCodec<'_>) -> Result<Option<KeySpan>> {
        for (position, values) in &self.lists {
            self.prefix[*position] = values[number % values.len()].clone();
            number /= values.len();
        }
        match codec.unique_span(&self.prefix)? {
            None => codec.span(&self.prefix, self.lower.as_ref(), self.upper.as_ref()),
            point => Ok(point),
        }
    }
}

async fn alternatives<'p>(key: &'p KeyValues, runtime: &mut Runtime<'p>) -> Result<Vec<Datum>> {
    let mut values = match key {
        KeyValues::Null => return Ok(vec![Datum::Null]),
        KeyValues::Equal(value) => vec![runtime.eval(value).await?],
        KeyValues::AnyOf(array) => match runtime.eval(array).await? {
            Datum::Null => Vec::new(),
            array => array.as_array()?.elements.clone(),
        },
    };
    values.retain(|value| !value.is_null());
    Ok(values)
}

async fn bound<'p>(bound: &'p Bound<Expr>, runtime: &mut Runtime<'p>) -> Result<Bound<Datum>> {
    Ok(match bound {
        Bound::Included(expr) => Bound::Included(runtime.eval(expr).await?),
        Bound::Excluded(expr) => Bound::Excluded(runtime.eval(expr).await?),
        Bound::Unbounded => Bound::Unbounded,
    })
}

/// Sorts spans, and replaces those that overlap with their union.
pub(super) fn merge(spans: &mut Vec<KeySpan>) {
    spans.sort_unstable();
    spans.dedup_by(|next, kept| {
        let overlaps = next.start < kept.end;
        if overlaps && next.end > kept.end {
            kept.end = next.end.clone();
        }
        overlaps
    });
}

/// Formats the spans of a scan for `EXPLAIN`.
pub(in crate::exec) fn describe_spans(scan: &Scan, spans: &[KeySpan]) -> String {
    let index = &scan.table.indexes[scan.index];
    let whole = IndexCodec::new(&scan.table, index).span(&[], Bound::Unbounded, Bound::Unbounded).ok().flatten();
    let key = |key| match display_key(&scan.table, index, key) {
        text if text.len() > DESCRIBED_KEY_BYTES_MAX => {
            format!("{}...", flotilla_sql_types::value::truncate(&text, DESCRIBED_KEY_BYTES_MAX))
        }
        text => text,
    };
    let mut parts = Vec::new();
    for span in spans.iter().take(DESCRIBED_SPANS_MAX) {
        parts.push(match span {
            span if whole.as_ref() == Some(span) => "all".to_owned(),
            span if span.is_point() => key(&span.start),
            span if span.end == span.start.prefix_end() => format!("{}/*", key(&span.start)),
            span => format!("[{}, {})", key(&span.start), key(&span.end)),
        });
    }
    if spans.len() > parts.len() {
        parts.push(format!("and {} more", spans.len() - parts.len()));
    }
    if parts.is_empty() { "none".to_owned() } else { parts.join(", ") }
}

#[cfg(test)]
mod tests {
    use flotilla_types::Key;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn merged_spans_contain_each_key_once(bounds in prop::collection::vec((0..20_u8, 1..6_u8), 0..8)) {
            let key = |byte| Key::new(vec![byte]);
            let span = |(start, length): &(u8, u8)| KeySpan { start: key(*start), end: key(start + length) };
            let spans: Vec<_> = bounds.iter().map(span).collect();
            let mut merged = spans.clone();
            merge(&mut merged);
            prop_assert!(merged.is_sorted());
            for key in (0..26).map(key) {
                let expected = usize::from(spans.iter().any(|span| span.contains(&key)));
                prop_assert_eq!(merged.iter().filter(|span| span.contains(&key)).count(), expected);
            }
        }
    }
}
