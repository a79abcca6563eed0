//! The job record and its state transitions.

use std::fmt;

use flotilla_types::{Key, NodeId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{SystemError, records};

/// The key prefix of unfinished jobs. Looking for work scans only these.
pub(super) const UNFINISHED: &str = "jobs/unfinished/";
/// The key prefix to which a record moves when its job finishes.
pub(super) const FINISHED: &str = "jobs/finished/";

/// Identifies a job. Ids are assigned in sequence from 1 and never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct JobId(pub u64);

impl JobId {
    pub(super) fn key(self, prefix: &str) -> Key {
        records::key(prefix, &[self.0])
    }
}

impl fmt::Display for JobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The state of a job. The [module documentation](super) shows the transitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobState {
    /// The job waits for a node to adopt it.
    Pending,
    /// A node has adopted the job. If that node fails, another one continues from the last checkpoint.
    Running,
    /// The job does nothing until it is resumed or cancelled.
    Paused,
    /// The job was cancelled or has failed, and its clean-up has not finished.
    Cancelling,
    /// The job has done its work.
    Succeeded,
    /// The job ended with an error.
    Failed,
    /// The job was cancelled and has cleaned up.
    Cancelled,
}

impl JobState {
    /// Returns whether the state is final.
    #[must_use]
    pub const fn is_finished(self) -> bool {
        matches!(self, Self::Succeeded | Self::Failed | Self::Cancelled)
    }

    /// Returns the name of the state in events and metrics.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Running => "running",
            Self::Paused => "paused",
            Self::Cancelling => "cancelling",
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
        }
    }
}

/// An administrator's request to change the state of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Control {
    /// Stop the job, and keep its checkpoint.
    Pause,
    /// Continue a paused job.
    Resume,
    /// Stop the job for good, and run its clean-up.
    Cancel,
}

/// How far a job has come.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Progress {
    /// The completed share of the work, from 0 to 1.
    pub fraction: f64,
    /// What the job is doing or waiting for.
    pub status: String,
}

/// Formats a count with its noun for a job's status, such as `1 replica` or `2 replicas`.
#[must_use]
pub fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// A node's exclusive right to run a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// The node that runs the job.
    pub node: NodeId,
    /// When other nodes may adopt the job, in nanoseconds since the Unix epoch.
    pub expires: u64,
}

/// The description of a job to create.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewJob {
    kind: String,
    description: String,
    payload: Value,
    user: Option<String>,
}

impl NewJob {
    /// Describes a job of a registered `kind`. Keep `payload` small: every node polls the unfinished jobs.
    ///
    /// # Errors
    /// Returns `Invalid` if `payload` has no JSON representation.
    pub fn new(kind: &str, description: impl Into<String>, payload: &impl Serialize) -> Result<Self, SystemError> {
        Ok(Self { kind: kind.to_owned(), description: description.into(), payload: to_json(payload)?, user: None })
    }

    /// Sets [`Job::user`].
    #[must_use]
    pub fn charged_to(self, user: Option<&str>) -> Self {
        Self { user: user.map(str::to_owned), ..self }
    }
}

pub(super) fn to_json(value: &impl Serialize) -> Result<Value, SystemError> {
    serde_json::to_value(value).map_err(|error| SystemError::Invalid(format!("cannot encode a job's data: {error}")))
}

/// The stored record of a job. Times are in nanoseconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Job {
    /// The job's id.
    pub id: JobId,
    /// The name under which the job's [`JobKind`](super::JobKind) is registered.
    pub kind: String,
    /// What the job does, for people.
    pub description: String,
    /// The job's arguments, which never change.
    pub payload: Value,
    /// The user against whose share of each node's running jobs this one counts. `None` for an administrator.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The current state.
    pub state: JobState,
    /// The point from which the job continues after an interruption.
    pub checkpoint: Option<Value>,
    /// The progress that the job last reported.
    pub progress: Progress,
    /// When the job was created.
    pub created: u64,
    /// When a node first adopted the job.
    pub started: Option<u64>,
    /// When the job reached its final state.
    pub finished: Option<u64>,
    /// Why the job failed.
    pub error: Option<String>,
    /// The lease of the job's owner, which may have expired.
    pub lease: Option<Lease>,
    /// The number of adoptions so far. It is the fencing token: an owner may write only while the epoch is its own.
    pub epoch: u64,
    /// Whether the job has begun work that it cannot undo.
    pub cancel_forbidden: bool,
    /// The epochs of the consecutive owners that have failed: their leases expired before they had run the job for a
    /// long time. A node removes its own epoch if it was only cut off, or shut down in order.
    #[serde(default)]
    pub failed_owners: Vec<u64>,
    /// The epoch of the last owner that changed the checkpoint.
    #[serde(default)]
    pub checkpoint_epoch: u64,
    /// If the job was paused because too many owners had failed, the state in which it continues.
    #[serde(default)]
    pub paused_from: Option<JobState>,
}

impl Job {
    pub(super) fn new(id: JobId, new: NewJob, now: u64) -> Self {
        Self {
            id,
            kind: new.kind,
            description: new.description,
            payload: new.payload,
            user: new.user,
            state: JobState::Pending,
            checkpoint: None,
            progress: Progress::default(),
            created: now,
            started: None,
            finished: None,
            error: None,
            lease: None,
            epoch: 0,
            cancel_forbidden: false,
            failed_owners: Vec::new(),
            checkpoint_epoch: 0,
            paused_from: None,
        }
    }

    /// Decodes the payload.
    ///
    /// # Errors
    /// Returns `Corrupt` if it is not a `T`.
    pub fn payload<T: DeserializeOwned>(&self) -> Result<T, SystemError> {
        self.decode(&self.payload)
    }

    /// Decodes the checkpoint, if there is one.
    ///
    /// # Errors
    /// Returns `Corrupt` if it is not a `T`.
    pub fn checkpoint<T: DeserializeOwned>(&self) -> Result<Option<T>, SystemError> {
        self.checkpoint.as_ref().map(|checkpoint| self.decode(checkpoint)).transpose()
    }

    fn decode<T: DeserializeOwned>(&self, value: &Value) -> Result<T, SystemError> {
        T::deserialize(value).map_err(|error| SystemError::Corrupt { key: self.key(), message: error.to_string() })
    }

    pub(super) fn key(&self) -> Key {
        self.id.key(if self.state.is_finished() { FINISHED } else { UNFINISHED })
    }

    /// Returns whether the job has work to do and no valid lease.
    pub(super) fn is_adoptable(&self, now: u64) -> bool {
        matches!(self.state, JobState::Pending | JobState::Running | JobState::Cancelling)
            && self.lease.is_none_or(|lease| lease.expires <= now)
    }

    /// Returns whether the owner that adopted the job at `epoch` still owns it. An expired lease counts until another
    /// node adopts the job, so safety does not depend on clocks.
    pub(super) const fn is_owned_at(&self, epoch: u64) -> bool {
        self.epoch == epoch && self.lease.is_some()
    }

    /// Returns whether the job is paused because too many of its owners have failed.
    #[must_use]
    pub const fn is_paused_after_failures(&self) -> bool {
        self.paused_from.is_some()
    }

    /// Returns whether the job has begun to undo its work, also if failures have paused that.
    #[must_use]
    pub fn is_undoing(&self) -> bool {
        self.paused_from.unwrap_or(self.state) == JobState::Cancelling
    }

    /// Records that the owner of the expired lease has failed. Pauses the job if that makes `failures_max` failures
    /// since the last checkpoint. Progress suggests that the job is not the cause, so three times as many are allowed
    /// in all.
    pub(super) fn record_owner_failure(&mut self, failures_max: u32) {
        let Some(Lease { node, .. }) = self.lease else { return };
        self.failed_owners.push(self.epoch);
        let failures = self.failed_owners.len() as u64;
        let since_checkpoint = self.failed_owners.iter().filter(|epoch| **epoch >= self.checkpoint_epoch).count();
        if since_checkpoint as u64 >= u64::from(failures_max) || failures >= 3 * u64::from(failures_max) {
            let count = counted(failures, "owner");
            self.progress.status =
                format!("{count} in a row failed while running the job, last node {}; resume or cancel it", node.0);
            (self.paused_from, self.state, self.lease) = (Some(self.state), JobState::Paused, None);
        }
    }

    pub(super) fn adopt(&mut self, lease: Lease, now: u64) {
        assert!(self.is_adoptable(now), "adopting {self:?} at {now}");
        self.epoch += 1;
        self.lease = Some(lease);
        self.started.get_or_insert(now);
        if self.state == JobState::Pending {
            self.state = JobState::Running;
        }
    }

    /// Applies `control`. Repeating a request has no effect. The lease stays with the owner, which releases it or
    /// starts the clean-up once it has stopped the job's code.
    pub(super) fn control(&mut self, control: Control) -> Result<(), SystemError> {
        use JobState::{Cancelled, Cancelling, Paused, Pending, Running};
        self.state = match (control, self.state) {
            (Control::Pause, Pending | Running | Paused) => Paused,
            (Control::Resume, Paused) if self.paused_from == Some(Cancelling) => Cancelling,
            (Control::Resume, Paused) if self.lease.is_some() => Running,
            (Control::Resume, Paused) => Pending,
            (Control::Cancel, Pending | Running | Paused) if self.cancel_forbidden => {
                let message =
                    format!("cannot cancel job {}: its last step cannot be undone, so let it finish", self.id);
                return Err(SystemError::Rejected(message));
            }
            (Control::Cancel, Pending | Running | Paused) => Cancelling,
            (Control::Resume, Pending | Running) | (Control::Cancel, Cancelling | Cancelled) => self.state,
            (_, state) => {
                let verb = match control {
                    Control::Pause => "pause",
                    Control::Resume => "resume",
                    Control::Cancel => "cancel",
                };
                let message = format!("cannot {verb} job {}: its state is {}", self.id, state.as_str());
                return Err(SystemError::Rejected(message));
            }
        };
        if self.state != Paused && self.paused_from.take().is_some() {
            (self.failed_owners, self.progress.status) = (Vec::new(), String::new());
        }
        Ok(())
    }

    /// Records that the job's work, or its clean-up, is complete.
    pub(super) fn finish(&mut self, now: u64) {
        self.state = match (self.state, &self.error) {
            (JobState::Running, _) => JobState::Succeeded,
            (JobState::Cancelling, None) => JobState::Cancelled,
            (JobState::Cancelling, Some(_)) => JobState::Failed,
            (state, _) => panic!("job {} cannot finish in state {state:?}", self.id),
        };
        if self.state == JobState::Succeeded {
            self.progress.fraction = 1.0;
        }
        (self.finished, self.lease) = (Some(now), None);
    }

    /// Records a permanent error. After an error in its work the job cleans up; an error in the clean-up ends it.
    pub(super) fn fail(&mut self, error: &str, now: u64) {
        if self.state == JobState::Running {
            (self.state, self.error) = (JobState::Cancelling, Some(error.to_owned()));
            return;
        }
        let cause = self.error.as_deref().unwrap_or("cancelled");
        self.error = Some(format!("{cause}; the clean-up failed: {error}"));
        self.finish(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Lease = Lease { node: NodeId(1), expires: 10 };

    fn running() -> Job {
        let mut job = Job::new(JobId(7), NewJob::new("test", "a test", &[1, 2]).unwrap(), 1);
        job.adopt(LEASE, 2);
        job
    }

    #[test]
    fn adoption_waits_for_expiry_and_fences_the_former_owner() {
        let mut job = running();
        assert!(!job.is_adoptable(9) && job.is_owned_at(1));
        job.adopt(Lease { expires: 20, ..LEASE }, 10);
        assert!(!job.is_owned_at(1) && job.is_owned_at(2), "the epoch counts, even on the same node");
        job.control(Control::Pause).unwrap();
        assert!(!job.is_adoptable(u64::MAX));
    }

    #[test]
    fn controls_are_idempotent_and_cannot_undo_a_cancellation() {
        let mut job = running();
        let steps = [
            (Control::Pause, JobState::Paused),
            (Control::Resume, JobState::Running),
            (Control::Cancel, JobState::Cancelling),
        ];
        for (control, state) in steps {
            for _ in 0..2 {
                job.control(control).unwrap();
                assert_eq!(job.state, state);
            }
        }
        assert_eq!(
            job.control(Control::Resume).unwrap_err().to_string(),
            "cannot resume job 7: its state is cancelling"
        );
    }

    #[test]
    fn a_clean_up_whose_owners_fail_is_paused_and_continues_as_a_clean_up() {
        let mut job = running();
        job.control(Control::Cancel).unwrap();
        job.record_owner_failure(2);
        job.adopt(LEASE, 10);
        job.record_owner_failure(2);
        assert!(job.is_paused_after_failures() && !job.is_adoptable(u64::MAX) && !job.is_owned_at(2));
        job.control(Control::Resume).unwrap();
        assert_eq!((job.state, job.failed_owners.len(), job.paused_from), (JobState::Cancelling, 0, None));
        // The job has no lease now, as after an orderly shutdown of its owner.
        job.record_owner_failure(1);
        assert!(job.is_adoptable(0));
    }

    #[test]
    fn a_job_that_makes_progress_is_paused_after_more_failures() {
        let mut job = running();
        for _ in 0..5 {
            job.checkpoint_epoch = job.epoch;
            job.record_owner_failure(2);
            assert!(!job.is_paused_after_failures());
            job.adopt(LEASE, 10);
        }
        job.checkpoint_epoch = job.epoch;
        job.record_owner_failure(2);
        assert!(job.is_paused_after_failures());
    }

    #[test]
    fn a_failed_clean_up_keeps_both_errors() {
        let mut job = running();
        job.fail("first", 3);
        assert_eq!(job.state, JobState::Cancelling);
        job.fail("second", 4);
        assert_eq!((job.state, job.error.unwrap().as_str()), (JobState::Failed, "first; the clean-up failed: second"));
    }

    #[test]
    fn stored_records_stay_readable() {
        let stored = r#"{"id":7,"kind":"test","description":"a test","payload":[1,2],"state":"running",
            "checkpoint":null,"progress":{"fraction":0.0,"status":""},"created":1,"started":2,"finished":null,
            "error":null,"lease":{"node":1,"expires":10},"epoch":1,"cancel_forbidden":false}"#;
        assert_eq!(serde_json::from_str::<Job>(stored).unwrap(), running());
    }
}
