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

    /// Blocks the syncs of the process `pid` for the files whose path contains `part`.
    pub(crate) async fn block(&self, pid: u32, part: &str) -> std::io::Result<()> {
        // The process must not see the file while it is still empty.
        let new = self.dir.join("stall-new");
        tokio::fs::write(&new, format!("sync {part}")).await?;
        tokio::fs::rename(new, self.control_file(pid)).await
    }

    pub(crate) async fn unblock(&self, pid: u32) -> std::io::Result<()> {
        tokio::fs::remove_file(self.control_file(pid)).await
    }

    fn control_file(&self, pid: u32) -> PathBuf {
        self.dir.join(format!("stall-{pid}"))
    }
}
