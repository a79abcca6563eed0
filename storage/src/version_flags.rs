//! The flags in the first byte of an MVCC version's value. Both `mvcc` and the compaction filter in `gc` read them.

/// The version is an MVCC tombstone.
pub(crate) const FLAG_DELETE: u8 = 1;
/// The id of the request that wrote the version follows the flags.
pub(crate) const FLAG_REQUEST: u8 = 2;
