//! Tests of what an orchestrator relies on: readiness, rolling restarts, `init`, and the disk fault marker.

mod disk_fault;
mod init;
mod logging;
mod rolling_restart;
mod versions;
