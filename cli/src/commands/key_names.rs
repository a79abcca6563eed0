//! Shows keys with the names of their SQL tables and indexes, which only the cluster knows.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use flotilla_client::Client;
use flotilla_client::json::field::{KEY_IDS, KeyFormat};
use flotilla_proto::v1;
use flotilla_types::{Key, KeySpan, Keyspace, keys};

use crate::output::print_stderr;

/// The numbers of keys and of spans in one request.
const KEYS_MAX: usize = 1000;
const SPANS_MAX: usize = 100;
const TABLES: KeySpan = KeySpan { start: keys::SQL_TABLES, end: keys::COORDINATION };

/// The SQL objects in some spans.
pub(crate) type Contents = BTreeMap<KeySpan, v1::SpanContents>;

/// Returns the contents of those `spans` that can have keys of tables, as far as the cluster provides them.
pub(crate) async fn sql_contents(client: &Client, spans: impl Iterator<Item = KeySpan>) -> Contents {
    let mut contents = Contents::new();
    for spans in Vec::from_iter(spans.filter(|span| span.overlaps(&TABLES))).chunks(SPANS_MAX) {
        let Ok(described) = client.describe_keys(&[], spans).await else { break };
        contents.extend(spans.iter().cloned().zip(described.spans));
    }
    contents
}

/// Returns the result of `render`, which is called once more beforehand to find the keys that it formats. If the
/// cluster does not provide the names, the keys have ids.
pub(crate) async fn with_key_names<T>(client: &Client, render: impl Fn(KeyFormat<'_>) -> T) -> T {
    let used = RefCell::new(BTreeSet::new());
    render(&|key| {
        used.borrow_mut().extend((key.keyspace() == Keyspace::Sql).then(|| key.clone()));
        String::new()
    });
    let mut texts = BTreeMap::<Key, String>::new();
    for keys in Vec::from_iter(used.into_inner()).chunks(KEYS_MAX) {
        match client.describe_keys(keys, &[]).await {
            Ok(described) => texts.extend(keys.iter().cloned().zip(described.keys)),
            Err(error) => {
                print_stderr(&format!(
                    "note: tables are shown by their ids, because their names are unavailable: {error}"
                ));
                break;
            }
        }
    }
    render(&|key| texts.get(key).cloned().unwrap_or_else(|| KEY_IDS(key)))
}
