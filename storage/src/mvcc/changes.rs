//! Reads all versions of a span within an interval of time.

use bytes::Bytes;
use flotilla_types::{Change, ChangesPage, ChangesRequest, RequestId};

use super::{SCAN_BUDGET_BYTES, SCAN_BUDGET_DELETED, STEP_COST_BYTES, Version, corrupt, decode};
use crate::engine::{EngineError, Reader};
use crate::keys;

/// After this many steps over unwanted versions of one key, a seek is likely to be cheaper.
const STEPS_MAX: usize = 4;

/// Returns one page of the versions that `request` selects, including MVCC tombstones. Versions are not indexed by
/// time, so this visits every key of the span. One call does a bounded amount of work.
///
/// # Errors
/// Fails on a read error or a corrupt version.
pub fn changes(reader: &dyn Reader, request: &ChangesRequest) -> Result<ChangesPage, EngineError> {
    let (lower, upper) = keys::version_span(&request.span);
    let mut cursor = reader.cursor(&lower, &upper);
    let mut valid = cursor.seek(&keys::version(&request.span.start, request.start_up_to.min(request.up_to)))?;
    let (mut page, mut page_bytes, mut cost) = (ChangesPage::default(), 0, 0);
    let (mut current_prefix, mut steps) = (Vec::new(), 0);
    while valid {
        let position = || keys::decode_version(cursor.key()).map_err(|error| corrupt(&error.to_string()));
        let is_exhausted = cost >= SCAN_BUDGET_BYTES || cursor.deleted_skipped() >= SCAN_BUDGET_DELETED;
        if cost > 0 && (is_exhausted || page_bytes >= request.bytes_max) {
            page.resume = Some(position()?);
            break;
        }
        cost += STEP_COST_BYTES + cursor.key().len() + cursor.value().len();
        let (prefix, timestamp) =
            keys::split_version(cursor.key()).ok_or_else(|| corrupt("the key is not a version key"))?;
        if prefix != current_prefix {
            prefix.clone_into(&mut current_prefix);
            steps = 0;
        }
        if request.after < timestamp && timestamp <= request.up_to {
            let Version { request: writer, value, .. } = decode(cursor.key(), cursor.value(), Bytes::copy_from_slice)?;
            let change = Change { key: position()?.0, value, timestamp, writer: writer.unwrap_or(RequestId([0; 16])) };
            page_bytes += change.memory_bytes() as u64;
            page.changes.push(change);
            steps = 0;
        }
        steps += 1;
        valid = if steps <= STEPS_MAX {
            cursor.next()?
        } else if timestamp > request.up_to {
            cursor.seek(&keys::version_with_prefix(&current_prefix, request.up_to))?
        } else {
            cursor.seek(&keys::prefix_end(&current_prefix))?
        };
    }
    Ok(page)
}
