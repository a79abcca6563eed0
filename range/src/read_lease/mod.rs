//! Read leases, with which replicas other than the leader serve linearizable reads (docs/design/read-leases.md).
//!
//! They are a form of quorum leases (Moraru et al., "Paxos Quorum Leases", SoCC 2014) that leaves Raft unchanged. The
//! leader sends *grants* to the *holders* that the range's state names. Before it evaluates a write, it *blocks* the
//! write's keys at every holder, and learns at which timestamps they were read there.
//!
//! ```text
//!  leader    block k ───┐           ┌─► evaluate ─► Raft ─► apply ─► unblock k ───┐
//!                 Grant │           │ GrantAck, with the reads of k               │ Grant, with the applied index
//!  holder    serves k   └─► stops ──┘                                             └─► applies it, and serves k again
//! ```
//!
//! | module | responsibility |
//! |---|---|
//! | `replica::leader::grants` | the leader: grants, blocks, and the writes that wait for them |
//! | `held` | a holder's grants and timestamp cache |
//! | `replica::leased_read` | evaluating a read at a holder |
//! | `renewals`, `received` | extending the grants of all ranges with one message per pair of stores |
//! | `raftstore::read_leases` | dispatching the messages, and the reads that wait at a holder |

mod held;
mod received;
mod renewals;

pub(crate) use held::{Coverage, HeldLease};
pub(crate) use received::ReceivedRenewals;
pub(crate) use renewals::{Quorum, RangeRenewals, Renewals};
