//! The rule for where a range may be split automatically.

use flotilla_types::{Key, KeySpan, keys};

/// Returns the key at which to split `span` in place of `candidate`, or `None` if that would leave one side empty,
/// or if the keys around `candidate` must stay together.
///
/// Every advised split key, by size or by load, passes through this function. A layer that stores one row under several
/// keys, such as SQL with column families, must round `candidate` down to the first key of its row here.
pub(super) fn split_key(span: &KeySpan, candidate: &Key) -> Option<Key> {
    // An append to an etcd log writes a new entry, the head and leases. In one range, that takes one consensus round.
    let divides_etcd_append = keys::etcd_parts(candidate).is_some_and(|(_, rest)| rest >= keys::ETCD_HEAD);
    (span.start < *candidate && *candidate < span.end && !divides_etcd_append).then(|| candidate.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_head_and_the_leases_of_an_etcd_log_stay_with_its_newest_entries() {
        let split = |part: &[u8]| split_key(&keys::etcd_span("k"), &keys::etcd("k", &[part])).is_some();
        assert!(split(b"data/key/a") && split(b"log/entry/1"));
        assert!(!split(b"log/head") && !split(b"log/lease/1"));
    }
}
