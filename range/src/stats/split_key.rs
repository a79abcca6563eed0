//! The rule for where a range may be split automatically.

use flotilla_types::{Key, KeySpan};

/// Returns the key at which to split `span` in place of `candidate`, or `None` if that would leave one side empty.
///
/// Every advised split key, by size or by load, passes through this function. A layer that stores one row under several
/// keys, such as SQL with column families, must round `candidate` down to the first key of its row here.
pub(super) fn split_key(span: &KeySpan, candidate: &Key) -> Option<Key> {
    (span.start < *candidate && *candidate < span.end).then(|| candidate.clone())
}
