//! Store startup: locking and validating the directory, creating a new store, and opening the engines of an existing
//! one.

pub(super) mod boot;
pub(super) mod dir;
pub(super) mod files;
pub(super) mod fresh;
pub(super) mod identity;
pub(super) mod watch;
