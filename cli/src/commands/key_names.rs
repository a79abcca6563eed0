//! Shows keys with the names of their SQL tables and indexes, which only the cluster knows.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use flotilla_client::Client;
use flotilla_client::json::field::{KEY_IDS, KeyFormat};
use flotilla_types::{Key, Keyspace};

use crate::output::print_stderr;

/// The number of keys in one request.
const KEYS_MAX: usize = 1000;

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
