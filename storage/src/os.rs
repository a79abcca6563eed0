//! What a store needs from the operating system besides its files: descriptors, free disk space, thread scheduling and
//! a safe way to exit.

pub mod exit;
pub mod open_files;
pub mod reserve;
pub mod scheduling;
