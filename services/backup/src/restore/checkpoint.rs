//! The stored progress of a restore.

use flotilla_system::jobs::{JobContext, JobUpdate};
use flotilla_types::{KeySpan, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::destination::Destination;
use crate::Result;
use crate::collection::{BackupView, Collection};
use crate::environment::Environment;

/// The number of notes in the job's status. The node's log has all of them.
const NOTES_MAX: usize = 20;

/// One load of a standby.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Step {
    /// Counts from 1. A range rejects the writes of a step once it has seen a later one.
    pub(super) number: u64,
    /// The end of the previous step, or `None` if this step reads rows instead of changes.
    pub(super) after: Option<Timestamp>,
    pub(super) at: Timestamp,
    /// Whether the step completes a promotion.
    pub(super) is_last: bool,
}

impl Step {
    pub(super) async fn view(self, env: &Environment, collection: &Collection) -> Result<BackupView> {
        match self.after {
            Some(after) => BackupView::of_changes(collection.clone(), after, self.at, &env.metadata).await,
            None => {
                BackupView::open(collection.clone(), collection.covering(self.at).await?.id, self.at, &env.metadata)
                    .await
            }
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Stage {
    /// Checks the files, so that damage is found before anything is written. `remaining` is as in `Loading`.
    Verifying { remaining: Vec<KeySpan> },
    /// Takes the destination offline, and scatters it. Until it is offline, any keys there belong to clients.
    TakingOffline,
    /// Writes the rows. `remaining` holds the keys of the backup that each partition has yet to load.
    Loading { remaining: Vec<KeySpan> },
    /// A standby has completed its step, and waits for changes.
    Following,
    /// Creates the SQL descriptors and the policies. From here on, the job cannot be cancelled.
    Publishing,
    /// The destination has its final content: all rows, or none.
    BringingOnline,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Checkpoint {
    pub(super) stage: Stage,
    /// The spans that are written. They are stored so that the clean-up does not need the backup.
    pub(super) destinations: Vec<KeySpan>,
    /// The result of [`SqlCatalog::reserve`](crate::SqlCatalog::reserve), if SQL objects are restored.
    pub(super) first_sql_id: Option<u32>,
    /// When the first owner started its work or the step, in nanoseconds since the Unix epoch.
    pub(super) began: u64,
    pub(super) rows: u64,
    /// The position of [`SqlCatalog::advance_sequences`](crate::SqlCatalog::advance_sequences).
    pub(super) sequences: Option<Value>,
    /// What had to be left out or changed.
    pub(super) notes: Vec<String>,
    /// The current step, in a standby.
    #[serde(default)]
    pub(super) step: Option<Step>,
}

impl Checkpoint {
    pub(super) fn destination<'a>(&self, env: &'a Environment, context: &JobContext) -> Destination<'a> {
        Destination { env, job: context.job().id, spans: self.destinations.clone() }
    }

    /// Returns the update that stores this checkpoint with another stage and more notes.
    pub(super) fn advanced(&self, stage: Stage, notes: Vec<String>) -> Result<JobUpdate> {
        let mut next = Self { stage, ..self.clone() };
        for note in notes {
            tracing::info!(note, "a restore deviates from its backup");
            next.notes.push(note);
        }
        if next.notes.len() > NOTES_MAX {
            next.notes.truncate(NOTES_MAX);
            next.notes.push("see the log of the job's node for more".to_owned());
        }
        JobUpdate::default().checkpoint(&next)
    }
}
