//! Checks that run before the Raft log is opened. They cover two failures that raft-engine would silently ignore: a
//! missing log file, and pages that a failed fsync left only in the page cache.

use std::fs::{self, DirEntry, File};
use std::path::Path;

use rustix::fs::{Advice, fadvise};

use crate::log::LogFatal;

/// Checks that the log files are numbered consecutively, then syncs them and evicts them from the page cache.
///
/// # Errors
/// Fails if a file is missing from the sequence, or on an I/O error.
pub(super) fn check(dir: &Path) -> Result<(), LogFatal> {
    let io = |error: std::io::Error| LogFatal::Io(format!("check the log files: {error}"));
    let name = |entry: std::io::Result<DirEntry>| Ok(entry?.file_name().to_string_lossy().into_owned());
    let names: Vec<String> = fs::read_dir(dir).and_then(|entries| entries.map(name).collect()).map_err(io)?;
    let number = |name: &String| name.strip_suffix(".raftlog")?.parse::<u64>().ok();
    let mut numbers: Vec<u64> = names.iter().filter_map(number).collect();
    numbers.sort_unstable();
    if let Some(gap) = numbers.windows(2).find(|pair| pair[1] != pair[0] + 1) {
        let message =
            format!("the file after {:016}.raftlog is missing, so recovery would discard all older files", gap[0]);
        return Err(LogFatal::Damaged(message));
    }
    // `.rewrite` files hold the old entries that purges have copied.
    for name in names.iter().filter(|name| name.ends_with(".raftlog") || name.ends_with(".rewrite")) {
        let file = File::open(dir.join(name)).map_err(io)?;
        file.sync_data().map_err(io)?;
        // Force recovery to read from disk. A cached page whose fsync failed must not be mistaken for durable data.
        fadvise(&file, 0, None, Advice::DontNeed).map_err(|error| io(error.into()))?;
    }
    Ok(())
}
