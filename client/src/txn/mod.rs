//! Interactive transactions.
//!
//! ```text
//!  begin ─► step ─► step ─► … ─► commit ─► response ────────────────────► committed or failed
//!    ▲        │ stream breaks       │ no response
//!    └─ run ◄─┘ (not committed)     └─► Outcome RPC to any node ────────► committed, aborted or CommitUnknown
//! ```
//!
//! A transaction is one bidirectional stream to one node, its gateway (`session.rs`). If the stream ends without a
//! commit, the gateway rolls the transaction back. `steps.rs` and `scan.rs` implement reads and writes, `commit.rs`
//! begins and ends transactions, and `run.rs` retries them.
//!
//! Steps are not pipelined, so each costs a round trip. `Client::transact` and `Client::batch` are cheaper where they
//! suffice.

mod commit;
mod options;
mod outcome;
mod run;
mod scan;
mod session;
mod steps;

pub use commit::OpenTxn;
pub use options::{HistoricalRead, TxnOptions, Wait};
pub use outcome::Outcome;
pub use run::Committed;
pub use scan::TxnScan;
pub use steps::{Compared, Lock, Txn};
