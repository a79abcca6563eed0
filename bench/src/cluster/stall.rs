//! Stalls the disk of one node, by preloading the library `stall.c` into the nodes.
//!
//! Only the threads that sync a file block, so the node keeps its connections and responds on them. This needs a C
//! compiler, but no privileges and no test hook in the server.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::program::Program;
use crate::error::BenchError;

const COMPILE_TIMEOUT: Duration = Duration::from_secs(60);
const LIBRARY: &str = "stall.so";

/// The compiled library, and the directory of the files that control it.
pub(crate) struct DiskStall {
    dir: PathBuf,
}

impl DiskStall {
    /// Compiles the library in `dir` with `cc`.
    pub(crate) async fn compile(dir: &Path) -> Result<Self, BenchError> {
        let (source, library) = (dir.join("stall.c"), dir.join(LIBRARY));
        tokio::fs::write(&source, include_str!("stall.c")).await?;
        let arguments = ["-shared", "-fPIC", "-o"].map(PathBuf::from).into_iter().chain([library, source]);
        Program::new("cc").output(arguments, COMPILE_TIMEOUT).await?;
        Ok(Self { dir: dir.to_owned() })
    }

    /// Returns the environment variables that load the library into a process.
    pub(super) fn environment(&self) -> Vec<(&'static str, PathBuf)> {
        vec![("LD_PRELOAD", self.dir.join(LIBRARY)), ("STALL_DIR", self.dir.clone())]
    }

    /// Blocks all syncs of the process `pid`, or unblocks them if `stalled` is false.
    pub(crate) async fn set(&self, pid: u32, stalled: bool) -> std::io::Result<()> {
        let file = self.dir.join(format!("stall-{pid}"));
        if stalled { tokio::fs::write(file, "").await } else { tokio::fs::remove_file(file).await }
    }
}
