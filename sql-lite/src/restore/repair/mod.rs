//! The job that repairs SQL objects after a recovery from a lost quorum (docs/design/recovery.md, "Repairs").
//!
//! The rows of a table are the truth, and are never changed or deleted. The job corrects what follows from them, and
//! reports the constraints that they violate. A transaction whose record was lost may be applied in part in any range,
//! so the job checks all tables and not only those in the recovered spans.
//!
//! | module | responsibility |
//! |---|---|
//! | `pass` | the order of the scans, and what each one checks in a batch of rows |
//! | `conclusion` | what a finished scan reports, and changes in the descriptor |
//! | `objects` | references to lost roles, lost policies, and rows whose descriptor is lost |
//!
//! Each batch is a serializable transaction of its own, so clients can use the tables meanwhile.

mod conclusion;
mod objects;
mod pass;

use std::time::Duration;

use flotilla_kv::TxnOptions;
use flotilla_sql_exec::catalog::{Catalog, TxnCatalog};
use flotilla_sql_exec::transaction::Transaction;
use flotilla_sql_types::error::{Result, SqlState};
use flotilla_system::SystemError;
use flotilla_system::jobs::{JobContext, JobKind, Jobs};
use flotilla_system::repair::{self, Finding, Loss, Repair, Step};
use flotilla_types::{Key, KeySpan, WorkClass, keys};
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};

use self::pass::{Pass, Tally};
use super::system_error;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of rows in the successive attempts at a batch. Fewer rows conflict less often, and need less memory.
const BATCH_ROWS: [u64; 4] = [512, 64, 8, 1];

/// Implements the kind of job [`repair::REPAIR_SQL`].
pub(crate) struct RepairJob(pub(crate) Catalog);

impl JobKind for RepairJob {
    fn resume<'a>(&'a self, context: &'a JobContext) -> BoxFuture<'a, Result<(), SystemError>> {
        Box::pin(async move {
            let loss: Loss = context.job().payload()?;
            let repair = SqlRepair { catalog: &self.0, jobs: context.jobs(), scope: Scope::Recovery(&loss) };
            repair::run(context, &repair).await
        })
    }

    fn clean_up<'a>(&'a self, _: &'a JobContext) -> BoxFuture<'a, Result<(), SystemError>> {
        Box::pin(std::future::ready(Ok(())))
    }
}

/// What to repair.
#[derive(Clone, Copy)]
pub(super) enum Scope<'a> {
    /// Everything that a recovery may have damaged.
    Recovery(&'a Loss),
    /// The sequences of the tables that were restored into these spans, for the columns that have no index to search.
    Restore(&'a [KeySpan]),
}

/// The next step of a repair.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Position(Stage);

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
enum Stage {
    #[default]
    Roles,
    /// Chooses the pass that follows this one, or else the first.
    After(Option<Pass>),
    Scan {
        pass: Pass,
        resume: Option<Key>,
        tally: Tally,
    },
    /// Changes the descriptor. The findings are stored before, because a repeated scan would no longer make them.
    Conclude {
        pass: Pass,
        tally: Tally,
    },
    /// Searches for storage without a descriptor, from this key on.
    Storage(Option<Key>),
}

/// One node's access to what a repair needs.
pub(super) struct SqlRepair<'a> {
    pub(super) catalog: &'a Catalog,
    pub(super) jobs: &'a Jobs,
    pub(super) scope: Scope<'a>,
}

impl Repair for SqlRepair<'_> {
    type Position = Position;

    fn step(&self, Position(stage): Position) -> BoxFuture<'_, Result<Step<Position>, SystemError>> {
        Box::pin(async move {
            let (next, findings) = match (self.advance(stage.clone()).await, stage) {
                (Ok(advanced), _) => advanced,
                (Err(error), Stage::Scan { pass, .. } | Stage::Conclude { pass, .. }) => {
                    let state = error.state;
                    let error = system_error(error);
                    if error.is_transient() && state != SqlState::OUT_OF_MEMORY {
                        return Err(error);
                    }
                    // One damaged table must not keep the others from being repaired.
                    let snapshot = self.catalog.current(self.deadline()).await.map_err(system_error)?;
                    (Some(Stage::After(Some(pass))), vec![conclusion::failure(&snapshot, pass, state)])
                }
                (Err(error), _) => return Err(system_error(error)),
            };
            Ok(Step { next: next.map(Position), findings })
        })
    }

    fn describe(&self, Position(stage): &Position) -> String {
        match stage {
            Stage::Roles | Stage::After(None) => "checking owners and grants".to_owned(),
            Stage::After(Some(pass)) | Stage::Scan { pass, .. } | Stage::Conclude { pass, .. } => pass.describe(),
            Stage::Storage(_) => "searching for rows without a table".to_owned(),
        }
    }
}

impl SqlRepair<'_> {
    fn deadline(&self) -> Duration {
        self.catalog.router().clock().mono() + REQUEST_TIMEOUT
    }

    async fn begin(&self) -> Result<TxnCatalog> {
        let router = self.catalog.router().in_class(WorkClass::Background);
        let catalog = self.catalog.attach(Transaction::begin(&router, TxnOptions::default())?, None);
        catalog.begin_statement().await.map(|()| catalog)
    }

    /// Does the work of one stage. Returns the next, or `None` at the end.
    async fn advance(&self, stage: Stage) -> Result<(Option<Stage>, Vec<Finding>)> {
        match (stage, self.scope) {
            (Stage::Roles, Scope::Restore(_)) => Ok((Some(Stage::After(None)), Vec::new())),
            (Stage::Roles, Scope::Recovery(loss)) => {
                let findings = self.remove_lost_roles().await?;
                if findings.is_empty() {
                    self.derive_policies().await?;
                }
                let rest = loss.affects(&KeySpan::prefix(keys::SQL)).then_some(Stage::After(None));
                Ok((if findings.is_empty() { rest } else { Some(Stage::Roles) }, findings))
            }
            (Stage::After(last), scope) => {
                let next = Pass::after(last, &self.catalog.current(self.deadline()).await?, scope);
                let next = next.map(|pass| Stage::Scan { pass, resume: None, tally: Tally::default() });
                Ok((next.or(matches!(scope, Scope::Recovery(_)).then_some(Stage::Storage(None))), Vec::new()))
            }
            (Stage::Scan { pass, resume, tally }, _) => self.scan(pass, resume, tally).await,
            (Stage::Conclude { pass, tally }, _) => {
                let catalog = self.begin().await?;
                conclusion::apply(&catalog, pass, &tally);
                catalog.commit().await?;
                Ok((Some(Stage::After(Some(pass))), Vec::new()))
            }
            (Stage::Storage(from), _) => {
                let (next, finding) = self.find_lost_storage(from).await?;
                Ok((next.map(|key| Stage::Storage(Some(key))), Vec::from_iter(finding)))
            }
        }
    }

    /// Checks the next batch of a pass.
    async fn scan(&self, pass: Pass, resume: Option<Key>, before: Tally) -> Result<(Option<Stage>, Vec<Finding>)> {
        let mut sizes = BATCH_ROWS.into_iter().peekable();
        loop {
            let (catalog, mut tally) = (self.begin().await?, before.clone());
            let rows_max = sizes.next().unwrap_or(1);
            match Box::pin(self.check_batch(&catalog, pass, resume.clone(), rows_max, &mut tally)).await {
                Ok(Scanned::Until(resume)) => {
                    return Ok((Some(Stage::Scan { pass, resume: Some(resume), tally }), Vec::new()));
                }
                Ok(Scanned::All) => {
                    let findings = conclusion::findings(&catalog.snapshot(), pass, &tally)?;
                    let next =
                        if findings.is_empty() { Stage::After(Some(pass)) } else { Stage::Conclude { pass, tally } };
                    return Ok((Some(next), findings));
                }
                Ok(Scanned::Nothing) => return Ok((Some(Stage::After(Some(pass))), Vec::new())),
                Err(error) => {
                    let is_too_large =
                        [SqlState::PROGRAM_LIMIT_EXCEEDED, SqlState::OUT_OF_MEMORY].contains(&error.state);
                    if sizes.peek().is_none() || !(is_too_large || error.is_retryable()) {
                        return Err(error);
                    }
                }
            }
        }
    }
}

/// How far a pass has come.
enum Scanned {
    Until(Key),
    All,
    /// The object has been dropped, or another job is responsible for it.
    Nothing,
}
