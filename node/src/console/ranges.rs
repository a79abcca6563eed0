//! Pages of ranges. They come from the placement driver or, while that is unavailable, from this node's replicas.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_client::json::descriptor;
use flotilla_client::json::field::key_span;
use flotilla_placement::{ListedRange, Problems, RangePage, RangeQuery};
use flotilla_proto::internal as wire;
use flotilla_range::raftstore::RangeStatus;
use flotilla_sql_lite::KeyNames;
use flotilla_types::{Key, KeySpan, RangeId, StoreId, keys};
use serde_json::{Value, json};

use crate::rpc::NodeContext;

const PAGE_SIZE: usize = 50;
const STORE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) fn query(request: &wire::ListRangesRequest) -> RangeQuery {
    RangeQuery {
        span: KeySpan::prefix(Key::new(request.prefix.clone())),
        range: request.range_id.map(RangeId),
        store: request.store_id.map(StoreId),
        problems_only: request.problems_only,
        offset: request.offset as usize,
        limit: PAGE_SIZE,
        summarized: request.summarized.iter().map(key_span).collect(),
    }
}

pub(super) fn message(page: &RangePage) -> wire::ListRangesResponse {
    let ranges = page.ranges.iter().map(|range| wire::ListedRange {
        descriptor: Some((&range.descriptor).into()),
        leader: range.leader.map(|store| store.0),
        read_lease_holders: range.holders.iter().map(|store| store.0).collect(),
        bytes: range.size_bytes,
        requests_per_second: range.requests,
        problems: problem_names(range.problems),
    });
    let summaries = page.summaries.iter().map(|summary| wire::SpanSummary {
        ranges: summary.ranges,
        ranges_with_problems: summary.ranges_with_problems,
        own_bytes: summary.own_bytes,
        shared_bytes: summary.shared_bytes,
        stores: summary.stores.iter().map(|store| store.0).collect(),
        leaders: summary.leaders.iter().map(|store| store.0).collect(),
    });
    wire::ListRangesResponse {
        matching: page.matching as u64,
        ranges: ranges.collect(),
        summaries: summaries.collect(),
    }
}

fn problem_names(Problems { unavailable, under_replicated, over_replicated, violating }: Problems) -> Vec<String> {
    let names = [
        (unavailable, "unavailable"),
        (under_replicated, "under-replicated"),
        (violating, "violates policy"),
        (over_replicated, "over-replicated"),
    ];
    names.into_iter().filter(|(present, _)| *present).map(|(_, name)| name.to_owned()).collect()
}

/// Removes the values of SQL rows from the bounds of the ranges, for a user outside `admin`.
pub(super) fn hide_row_values(page: &mut wire::ListRangesResponse) {
    for range in page.ranges.iter_mut().filter_map(|range| range.descriptor.as_mut()) {
        let span = KeySpan { start: Key::new(range.start.clone()), end: Key::new(range.end.clone()) };
        let KeySpan { start, end } = span.without_row_values();
        (range.start, range.end) = (start.into_bytes(), end.into_bytes());
    }
}

pub(super) fn to_json(page: &wire::ListRangesResponse, names: &KeyNames) -> Value {
    let ranges = page.ranges.iter().map(|range| {
        let mut object =
            range.descriptor.as_ref().map_or_else(|| json!({}), |it| descriptor(it, &|key| names.key(key)));
        object["leader"] = range.leader.into();
        object["read_leases"] = range.read_lease_holders.clone().into();
        object["bytes"] = range.bytes.into();
        object["requests_per_second"] = range.requests_per_second.into();
        object["problems"] = range.problems.clone().into();
        object
    });
    json!({ "matching": page.matching, "page_size": PAGE_SIZE, "ranges": ranges.collect::<Value>() })
}

/// Lists the ranges that have a replica on this node. Their problems follow from which nodes this one can reach.
pub(super) async fn read_local(context: &dyn NodeContext) -> Result<Vec<ListedRange>, String> {
    let replicas = tokio::time::timeout(STORE_TIMEOUT, context.replica_statuses()).await;
    let replicas = replicas.map_err(|_| format!("this node's store did not respond within {STORE_TIMEOUT:?}"))?;
    let live = context.members().into_iter().filter(|node| node.live).map(|node| node.node.into()).collect();
    Ok(replicas.into_iter().map(|replica| describe_local(replica, &live)).collect())
}

fn describe_local(status: RangeStatus, live: &BTreeSet<StoreId>) -> ListedRange {
    let RangeStatus { descriptor, leader, size_bytes, read_lease_holders, .. } = status;
    let unavailable = !descriptor.is_quorum(|replica| live.contains(&replica.store));
    let under_replicated = descriptor.replicas.iter().any(|replica| !live.contains(&replica.store));
    ListedRange {
        descriptor,
        leader: leader.filter(|leader| !unavailable && live.contains(leader)),
        holders: read_lease_holders,
        size_bytes,
        requests: None,
        problems: Problems { unavailable, under_replicated, ..Problems::default() },
    }
}

/// Parses the start of a key as it is displayed. Text without the name of a keyspace is an application key. A SQL table
/// may be given by its name or its id, and the rest of its key is ignored.
pub(super) fn parse_key(text: &str, names: &KeyNames) -> Key {
    if let Some((name, row)) = text.strip_prefix("/etcd/").and_then(|body| body.split_once('/')) {
        return if row == "Max" { keys::etcd_span(name).end } else { keys::etcd(name, &[unescape(row).as_slice()]) };
    }
    if text == keys::USER.to_string() {
        return keys::USER;
    }
    if let Some(row) = text.strip_prefix("/sql/catalog/") {
        return Key::new([keys::SQL_CATALOG.as_bytes(), &unescape(row)].concat());
    }
    let table = text.strip_prefix("/sql/").and_then(|body| body.split(['@', '/']).next()).unwrap_or_default();
    let is_named =
        |(name, span): &(String, KeySpan)| name == table || span.start.to_string() == format!("/sql/{table}");
    if let Some((_, span)) = names.tables().take_while(|_| !table.is_empty()).find(is_named) {
        return span.start;
    }
    let mut keyspaces = (1..0x10_u8).map(|byte| Key::new(vec![byte])).chain([keys::user(b"")]);
    let named = keyspaces.find_map(|start| {
        let body = text.strip_prefix(&start.to_string()).filter(|_| text.starts_with('/'))?;
        Some(Key::new([start.as_bytes(), &unescape(body)].concat()))
    });
    named.unwrap_or_else(|| keys::user(&unescape(text)))
}

/// Replaces `\\` and `\xNN` by the bytes that they stand for.
fn unescape(text: &str) -> Vec<u8> {
    let (mut bytes, mut rest) = (Vec::new(), text);
    while let Some((plain, escaped)) = rest.split_once('\\') {
        let hex = escaped.strip_prefix('x').and_then(|digits| u8::from_str_radix(digits.get(..2)?, 16).ok());
        bytes.extend(plain.bytes().chain([hex.unwrap_or(b'\\')]));
        rest = if hex.is_some() { &escaped[3..] } else { escaped.strip_prefix('\\').unwrap_or(escaped) };
    }
    bytes.extend(rest.bytes());
    bytes
}

#[cfg(test)]
mod tests {
    use flotilla_types::RangeDescriptor;

    use super::*;
    use crate::fixture::range_on;

    fn parse_key(text: &str) -> Key {
        super::parse_key(text, &KeyNames::default())
    }

    #[test]
    fn displayed_keys_can_be_parsed() {
        for key in [keys::user(b"a\\x41\x00\xff/sql/"), keys::system("jobs"), keys::SQL_CATALOG.next()] {
            assert_eq!(parse_key(&key.to_string()), key);
        }
        assert_eq!(parse_key("\\x04é\\xé\\"), keys::user("\x04é\\xé\\".as_bytes()));
    }

    #[test]
    fn rows_of_etcd_keyspaces_are_displayed_as_paths() {
        let KeySpan { start, end } = keys::etcd_span("k8s");
        let row = keys::etcd("k8s", &[b"data/key//a\0"]);
        for (key, text) in [(start, "/etcd/k8s/"), (row, "/etcd/k8s/data/key//a\\x00"), (end, "/etcd/k8s/Max")] {
            assert_eq!(key.to_string(), text);
            assert_eq!(parse_key(text), key);
        }
    }

    #[test]
    fn pages_are_ordered_and_filtered() {
        let range = |id: u64| {
            let span = KeySpan::prefix(keys::user(format!("{id:03}").as_bytes()));
            let descriptor = RangeDescriptor { range: RangeId(id), span, ..range_on(if id == 9 { 2 } else { 1 }) };
            let problems = Problems { unavailable: id == 70, violating: id == 3, ..Problems::default() };
            ListedRange { descriptor, leader: None, holders: Vec::new(), size_bytes: None, requests: None, problems }
        };
        let shuffled: Vec<_> = (0..120).map(|n| range(n * 49 % 120)).collect();
        let list = |change: fn(&mut wire::ListRangesRequest)| {
            let mut request = wire::ListRangesRequest::default();
            change(&mut request);
            let page = query(&request).page_of(&shuffled);
            (page.matching, Vec::from_iter(page.ranges.iter().map(|range| range.descriptor.range.0)))
        };
        assert_eq!(list(|request| request.offset = 50), (120, (50..100).collect()));
        assert_eq!(list(|request| request.offset = 100), (120, (100..120).collect()));
        assert_eq!(list(|request| request.offset = 120), (120, Vec::new()));
        assert_eq!(list(|request| request.prefix = parse_key("04").into_bytes()), (10, (40..50).collect()));
        assert_eq!(list(|request| request.problems_only = true), (2, vec![70, 3]));
        assert_eq!(list(|request| request.store_id = Some(2)), (1, vec![9]));
        assert_eq!(list(|request| request.range_id = Some(5)), (1, vec![5]));

        let sized: Vec<_> = shuffled.into_iter().map(|range| ListedRange { size_bytes: Some(10), ..range }).collect();
        let span = |start: &str, end: &str| KeySpan { start: parse_key(start), end: parse_key(end) }.into();
        let summarized = vec![span("002", "0095"), span("0095", "0096"), span("2", "3")];
        let page = query(&wire::ListRangesRequest { summarized, ..Default::default() }).page_of(&sized);
        let totals =
            page.summaries.iter().map(|it| (it.ranges, it.ranges_with_problems, it.own_bytes, it.shared_bytes));
        assert_eq!(Vec::from_iter(totals), [(8, 1, 70, 10), (1, 0, 0, 10), (0, 0, 0, 0)]);
    }
}
