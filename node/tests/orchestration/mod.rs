//! Tests of what an orchestrator relies on: readiness, rolling restarts, `init`, logs, and the disk fault marker.

mod blocked_output;
mod disk_fault;
mod init;
mod logging;
mod rolling_restart;
mod versions;
