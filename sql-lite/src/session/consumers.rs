//! The sessions and jobs that hold memory, for the node's last resort against running out of it.

use std::sync::Arc;

use flotilla_sql_functions::context::JobMemory;

use super::engine::NodeState;
use super::shared::Shared;

/// A session, or a running step of a job.
pub struct SqlConsumer {
    /// The session's user, or the owner of the job's table.
    pub user: Arc<str>,
    /// The memory that was charged to it when it was listed, in bytes.
    pub bytes: usize,
    holder: Holder,
}

enum Holder {
    Session(Arc<Shared>),
    Job(Arc<JobMemory>),
}

impl SqlConsumer {
    /// Makes the running statement or the job fail with SQLSTATE 53200. Ends a session that is idle, or whose statement
    /// has been evicted before. This may be called on any thread, and does not wait for the memory to be freed.
    pub fn evict(&self) {
        match &self.holder {
            Holder::Session(session) => session.cancel.evict(session.is_active()),
            Holder::Job(job) => job.evict(),
        }
    }
}

pub(super) fn list(node: &NodeState) -> Vec<SqlConsumer> {
    let of_session = |session: Arc<Shared>| SqlConsumer {
        user: Arc::clone(&session.user),
        bytes: session.total_memory.used_bytes() + session.temporaries.bytes(),
        holder: Holder::Session(session),
    };
    let of_job = |job: Arc<JobMemory>| SqlConsumer {
        user: Arc::clone(&job.owner),
        bytes: job.budget.used_bytes(),
        holder: Holder::Job(job),
    };
    node.sessions().into_iter().map(of_session).chain(node.memory.jobs().into_iter().map(of_job)).collect()
}
