//! Looks up many sorted keys, few of which usually exist.

use bytes::Bytes;
use flotilla_types::{Key, KeySpan, Timestamp};

use super::{Version, decode};
use crate::engine::{EngineError, Reader};
use crate::keys;

/// The number of stored versions that the cursor steps over before it seeks, which costs about ten steps.
const STEPS_MAX: usize = 8;

/// Calls `visit` for each of `rows` whose key has a version, with its position and the newest version. The keys must be
/// sorted and distinct. An empty span costs one seek, and so does one with few versions between each two rows.
///
/// # Errors
/// Fails on a read error or a corrupt version.
pub fn newest_of_sorted(
    reader: &dyn Reader,
    rows: &[(Key, Bytes)],
    mut visit: impl FnMut(usize, Version),
) -> Result<(), EngineError> {
    let Some(((first, _), (last, _))) = rows.first().zip(rows.last()) else { return Ok(()) };
    let (lower, upper) = keys::version_span(&KeySpan { start: first.clone(), end: last.next() });
    let mut cursor = reader.cursor(&lower, &upper);
    if !cursor.seek(&lower)? {
        return Ok(());
    }
    for (position, (key, _)) in rows.iter().enumerate() {
        let first = keys::inline_version(key, Timestamp::MAX);
        let (prefix, mut steps) = (keys::filter_prefix(&first), 0);
        while cursor.key() < prefix {
            steps += 1;
            let is_valid = if steps <= STEPS_MAX { cursor.next()? } else { cursor.seek(prefix)? };
            if !is_valid {
                return Ok(());
            }
        }
        if cursor.key().starts_with(prefix) {
            visit(position, decode(cursor.key(), cursor.value(), Bytes::copy_from_slice)?);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use flotilla_types::keys::user;
    use proptest::prelude::*;

    use super::*;
    use crate::engine::{Engine, WriteBatch};
    use crate::memory::MemoryEngine;
    use crate::mvcc;

    proptest! {
        #[test]
        fn sorted_lookups_agree_with_point_lookups(
            stored in prop::collection::vec((prop::collection::vec(0u8..3, 0..3), 1u64..4, any::<bool>()), 0..40),
            wanted in prop::collection::btree_set(prop::collection::vec(0u8..3, 0..3), 0..8),
        ) {
            let (engine, mut batch) = (MemoryEngine::new(), WriteBatch::default());
            for (key, wall, has_value) in stored {
                mvcc::write(&mut batch, &user(&key), Timestamp::from_wall(wall), has_value.then_some(&b"v"[..]), None);
            }
            engine.write(&batch).unwrap();
            let rows: Vec<_> = wanted.iter().map(|key| (user(key), Bytes::new())).collect();
            let mut found = vec![None; rows.len()];
            newest_of_sorted(&engine, &rows, |position, version| found[position] = Some(version)).unwrap();
            let expected: Vec<_> = rows.iter().map(|(key, _)| mvcc::newest(&engine, key).unwrap()).collect();
            prop_assert_eq!(found, expected);
        }
    }
}
