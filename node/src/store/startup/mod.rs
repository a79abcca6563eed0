//! Opening a store directory and recovering its engines.

pub(super) mod boot;
pub(super) mod dir;
pub(super) mod files;
pub(super) mod fresh;
pub(super) mod identity;
