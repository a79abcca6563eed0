//! Interactive transactions.
//!
//! ```text
//!  begin ─► step ─► step ─► … ─► commit ─► response ────────────────────► committed or failed
//!    ▲        │ stream breaks       │ no response
//!    └─ run ◄─┘ (not committed)     └─► Outcome RPC to any node ────────► committed, aborted or CommitUnknown
//! ```
//!
//! A transaction is one bidirectional stream to one node, its gateway (`session.rs`). If the stream ends without a
//! commit, the gateway rolls the transaction back. `steps.rs`, `batch.rs` and `scan.rs` implement reads and writes,
//! `commit.rs` begins and ends transactions, and `run.rs` retries them.
//!
//! Steps are not pipelined, so each costs a round trip to the gateway. `Txn::get_many` and `Txn::write_many` combine
//! several keys in one step, and `Client::transact` and `Client::batch` are cheaper still where they suffice.

mod batch;
mod commit;
mod options;
mod outcome;
mod run;
mod scan;
mod session;
mod steps;

pub use batch::Writes;
pub use commit::OpenTxn;
pub use options::{HistoricalRead, TxnOptions, Wait};
pub use outcome::Outcome;
pub use run::Committed;
pub use scan::TxnScan;
pub use steps::{Compared, Lock, Txn};
