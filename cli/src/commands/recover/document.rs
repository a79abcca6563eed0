//! A recovery plan as the operator sees it: a JSON document, and its summary as text.
//!
//! The cluster acts only on the field `encoded`. A checksum covers all fields, so that an edit of the others is
//! rejected and not silently ignored.

use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use bytes::Bytes;
use flotilla_client::Client;
use flotilla_client::json::field::{KeyFormat, time};
use flotilla_proto::v1::{self, affected_transaction::Record};
use flotilla_types::{Key, KeySpan, Timestamp, keys, stable_hash};
use serde_json::{Value, json};

use crate::args::Encoding;
use crate::commands::cluster::cell;
use crate::commands::key_names::{Contents, sql_contents, with_key_names};
use crate::failure::Failure;
use crate::output::{counted, table_text};

/// Maximum number of rows in each table of the summary.
const ROWS_MAX: usize = 50;

/// What the loss of writes means in each keyspace that applications do not write directly.
const CONSEQUENCES: [(KeySpan, &str); 4] = [
    (
        KeySpan { start: keys::SYSTEM, end: keys::SQL },
        "users, passwords, grants, settings, policies and jobs may be outdated; repeat recent revocations",
    ),
    (
        KeySpan { start: keys::SQL, end: keys::COORDINATION },
        "SQL schemas may be outdated; a job repairs indexes and sequences, and reports rows that violate constraints",
    ),
    (
        KeySpan { start: keys::COORDINATION, end: keys::ETCD },
        "all sessions, locks and claims end, and queues and topics may lose or repeat messages",
    ),
    (
        KeySpan { start: keys::ETCD, end: keys::USER },
        "etcd keyspaces in these spans may lose recent writes and leases, and their clients must list again",
    ),
];

pub(super) struct PlanDocument(Value);

impl PlanDocument {
    /// Describes `plan`, with the names of the affected SQL objects as far as the cluster still knows them.
    pub(super) async fn new(client: &Client, plan: &v1::RecoveryPlan) -> Self {
        let contents = sql_contents(client, plan.ranges.iter().map(|range| key_span(range.span.as_ref()))).await;
        let mut document = with_key_names(client, |key_text| Self::render(plan, &contents, key_text)).await;
        document["checksum"] = checksum(&document).into();
        Self(document)
    }

    fn render(plan: &v1::RecoveryPlan, contents: &Contents, key_text: KeyFormat<'_>) -> Value {
        json!({
            "plan": plan.id,
            "cluster": Encoding::HEX.show(&plan.cluster_id),
            "removed_nodes": plan.removed_node_ids,
            "surviving_nodes": plan.surviving_node_ids,
            "spans": Vec::from_iter(plan.ranges.iter().map(|range| range_object(range, contents, key_text))),
            "transactions": Vec::from_iter(plan.transactions.iter().map(|txn| transaction_object(txn, key_text))),
            "transactions_total": plan.transactions_total,
            "warnings": warnings(&plan.ranges),
            "encoded": Encoding::BASE64.show(&plan.encoded),
            "checksum": null,
        })
    }

    pub(super) fn load(path: &Path) -> Result<Self, Failure> {
        let bytes = fs::read(path).map_err(Failure::file(format!("read {}", path.display())))?;
        let mut document: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        if document.get_mut("checksum").map(Value::take).is_none_or(|stated| stated != checksum(&document)) {
            let advice = "run `flotilla recover plan` again";
            return Err(Failure::Usage(format!("{} was edited or is not a recovery plan; {advice}", path.display())));
        }
        Ok(Self(document))
    }

    /// Creates the file. An existing one may be the only record of what an earlier recovery has lost.
    pub(super) fn save(&self, path: &Path) -> Result<(), Failure> {
        let text = format!("{:#}\n", self.0);
        let write = |mut file: File| file.write_all(text.as_bytes()).and_then(|()| file.sync_all());
        // The plan contains keys, and an earlier one is the only record of what its recovery has lost.
        match File::options().write(true).create_new(true).mode(0o600).open(path) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                Err(Failure::Stopped(format!("{} already exists: choose another name, or delete it", path.display())))
            }
            created => created.and_then(write).map_err(Failure::file(format!("create {}", path.display()))),
        }
    }

    pub(super) const fn json(&self) -> &Value {
        &self.0
    }

    pub(super) fn encoded(&self) -> Result<Bytes, Failure> {
        Encoding::BASE64.argument("the plan", self.0["encoded"].as_str().unwrap_or_default())
    }

    pub(super) fn text(&self) -> String {
        let [plan, cluster, removed, surviving] =
            ["plan", "cluster", "removed_nodes", "surviving_nodes"].map(|field| cell(&self.0[field]));
        let (spans, transactions) = (self.list("spans").len() as u64, self.0["transactions_total"].as_u64());
        let sections = [
            format!(
                "plan {plan} for cluster {cluster}\nnodes removed for good: {removed}\nnodes that restart: {surviving}"
            ),
            format!("{} may have lost writes", counted(spans, "span"))
                + &self.table("spans", &["start", "end", "node", "source", "loss", "contents"]),
            format!("{} may be applied only in part", counted(transactions.unwrap_or(0), "known transaction"))
                + &self.table("transactions", &["transaction", "anchor", "record", "outcome"]),
            self.list("warnings").iter().map(|warning| format!("warning: {}\n", cell(warning))).collect(),
        ];
        sections.join("\n\n").trim_end().to_owned()
    }

    fn list(&self, field: &str) -> &[Value] {
        self.0[field].as_array().map_or(&[], Vec::as_slice)
    }

    /// Formats a list as the continuation of its heading.
    fn table(&self, field: &str, columns: &[&str]) -> String {
        let row = |object: &Value| columns.iter().map(|column| cell(&object[*column])).collect();
        let table = table_text(columns, self.list(field).iter().take(ROWS_MAX).map(row));
        match self.list(field).len() {
            0 => String::new(),
            1..=ROWS_MAX => format!(":\n{table}"),
            _ => format!("; these are the first, and the plan file lists more:\n{table}"),
        }
    }
}

fn checksum(document: &Value) -> String {
    format!("{:016x}", document.to_string().bytes().fold(0, |hash, byte| stable_hash(hash, byte.into())))
}

fn key_span(span: Option<&v1::KeySpan>) -> KeySpan {
    let v1::KeySpan { start, end } = span.cloned().unwrap_or_default();
    KeySpan { start: Key::new(start), end: end.map_or(Key::MAX, Key::new) }
}

fn span_object(span: Option<&v1::KeySpan>, key_text: KeyFormat<'_>) -> Value {
    let KeySpan { start, end } = key_span(span);
    let hex = |key: &Key| Encoding::HEX.show(key.as_bytes());
    json!({ "start": key_text(&start), "end": key_text(&end), "start_hex": hex(&start), "end_hex": hex(&end) })
}

fn is_addressing(range: &v1::RecoveredRange) -> bool {
    key_span(range.span.as_ref()).end <= keys::SYSTEM
}

/// Lists what `span` holds: its keyspaces, and the names of its SQL objects.
fn contents_of(span: &KeySpan, contents: &Contents) -> Vec<String> {
    let etcd = keys::etcd_parts(&span.start).map(|(name, _)| name).filter(|name| keys::etcd_span(name).covers(span));
    let tables = match contents.get(span) {
        Some(v1::SpanContents { objects, total }) if *total > 0 => {
            let more = total.checked_sub(objects.len() as u64).filter(|more| *more > 0);
            objects.iter().cloned().chain(more.map(|more| format!("{more} more"))).collect()
        }
        _ => vec!["SQL tables whose names are unknown (if any)".to_owned()],
    };
    let parts = [
        (keys::SYSTEM, vec!["system records".to_owned()]),
        (keys::SQL, vec!["SQL catalog".to_owned()]),
        (keys::SQL_TABLES, tables),
        (keys::COORDINATION, vec!["locks and queues".to_owned()]),
        (keys::ETCD, vec![etcd.map_or_else(|| "etcd keyspaces".to_owned(), |name| format!("etcd:{name}"))]),
        (keys::USER, vec!["application keys".to_owned()]),
    ];
    let ends = Vec::from_iter(parts.iter().skip(1).map(|(start, _)| start.clone()).chain([Key::MAX]));
    let inside = parts.into_iter().zip(ends).filter(|((start, _), end)| *start < span.end && span.start < *end);
    inside.flat_map(|((_, names), _)| names).collect()
}

fn range_object(range: &v1::RecoveredRange, contents: &Contents, key_text: KeyFormat<'_>) -> Value {
    let source = range.source.as_ref();
    let complete_until = source.and_then(|source| source.complete_until).map(Timestamp::from);
    let loss = match (source, complete_until) {
        _ if is_addressing(range) => "none: it is rebuilt".to_owned(),
        (None, _) => "ALL DATA".to_owned(),
        (Some(source), _) if source.damaged => "unknown: the source is damaged".to_owned(),
        (_, Some(until)) => format!("writes after {}", time(until.wall)),
        (_, None) => "writes of any age".to_owned(),
    };
    let mut object = span_object(range.span.as_ref(), key_text);
    object["contents"] = json!(contents_of(&key_span(range.span.as_ref()), contents));
    object["new_range"] = json!(range.range_id);
    object["node"] = json!(range.node_id);
    object["source"] = json!(source.map(|source| format!("r{}", source.range_id)));
    object["last_entry"] = json!(source.map(|source| json!({ "term": source.last_term, "index": source.last_index })));
    object["complete_until"] = json!(complete_until.map(|until| until.to_string()));
    object["loss"] = json!(loss);
    object
}

fn transaction_object(txn: &v1::AffectedTransaction, key_text: KeyFormat<'_>) -> Value {
    let (record, outcome) = match txn.record() {
        Record::Committed => ("committed", "commits, but may have lost writes"),
        Record::Staging => ("staging", "ambiguous: commits if all its intents remain"),
        Record::Pending => ("pending", "ambiguous: aborts, but may have committed"),
        Record::Missing | Record::Unspecified => ("missing", "ambiguous: may abort although it has committed"),
    };
    json!({
        "transaction": Encoding::HEX.show(&txn.txn_id),
        "anchor": key_text(&Key::new(txn.anchor.clone())),
        "record": record,
        "outcome": outcome,
        "spans": Vec::from_iter(txn.spans.iter().map(|span| span_object(Some(span), key_text))),
    })
}

fn warnings(ranges: &[v1::RecoveredRange]) -> Vec<String> {
    let span = |range: &v1::RecoveredRange| key_span(range.span.as_ref());
    let empty: Vec<_> = ranges.iter().filter(|range| range.source.is_none() && !is_addressing(range)).collect();
    let damaged = ranges.iter().filter(|range| range.source.as_ref().is_some_and(|source| source.damaged)).count();
    let mut warnings = Vec::new();
    if !empty.is_empty() {
        warnings.push(format!(
            "no replica of {} has survived; all data there is lost",
            counted(empty.len() as u64, "span")
        ));
    }
    if empty.iter().any(|range| span(range).contains(&keys::SYSTEM)) {
        warnings.push("the system range is lost, with all users, grants, settings, policies and jobs".to_owned());
    }
    if damaged > 0 {
        warnings.push(format!("only a damaged replica of {} has survived", counted(damaged as u64, "span")));
    }
    let is_affected = |keyspace: &KeySpan| ranges.iter().any(|range| span(range).overlaps(keyspace));
    warnings.extend(CONSEQUENCES.into_iter().filter(|(span, _)| is_affected(span)).map(|(_, text)| text.to_owned()));
    warnings
        .push("a transaction that wrote to several ranges may be applied in part even if it is not listed".to_owned());
    warnings
}
