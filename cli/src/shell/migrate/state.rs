//! The record of a migration, in the schema `flotilla_migration` of the target database.
//!
//! Every transaction that a process commits in the target also updates the record, on the condition that it still has
//! the process's token and the position that the process last saw. A change is therefore applied once, also after a
//! crash, after an ambiguous commit, and with a second process.

use flotilla_pgoutput::Lsn;

use super::Migration;
use super::server::{Failure, Result, Server, Session, literal, literals, persist};

pub(super) const DROP: &str = "DROP SCHEMA IF EXISTS flotilla_migration CASCADE";

/// How far a migration has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    /// The tables are being created and filled. The slot, if there is one, is of no use to another process.
    Copying,
    /// The tables have the rows as of the record's position.
    Indexing,
    Following,
    /// `finish` may have made the source read-only, and may have begun to set up the way back.
    Switching,
    /// Applications may write to Flotilla.
    Switched,
    /// The source is read-only by default, and the changes that it had during the switch have been reported.
    Reported,
    /// `finish` has done all its steps, and has started the way back. Without one, the record is removed instead.
    Finished,
    /// `back` may have made Flotilla read-only.
    Returning,
    /// Applications may write to PostgreSQL again.
    Returned,
}

impl Phase {
    const ALL: [Self; 9] = [
        Self::Copying,
        Self::Indexing,
        Self::Following,
        Self::Switching,
        Self::Switched,
        Self::Reported,
        Self::Finished,
        Self::Returning,
        Self::Returned,
    ];
}

/// The record, as the process that owns it has last seen it.
#[derive(Clone)]
pub(super) struct Record {
    /// The name of the slots, the publications and the subscription.
    pub(super) name: String,
    token: u64,
    pub(super) phase: Phase,
    /// The target has the source's transactions that end at or below this position. The slot never passes it.
    pub(super) lsn: Lsn,
}

impl Record {
    /// Returns the statements that create the record. `schema` holds the statements of the source's schema, each with
    /// the phase in which it runs, and `columns` the rows of `schema::columns`.
    pub(super) fn create(source: &str, schema: &[(Phase, String)], columns: &[Vec<String>]) -> Vec<String> {
        let (name, source) = (format!("flotilla_migration_{:08x}", rand::random::<u32>()), literal(source));
        let tables = format!(
            "CREATE SCHEMA flotilla_migration; \
             CREATE TABLE flotilla_migration.state \
                 (name text PRIMARY KEY, source text, token text, phase text, lsn text); \
             CREATE TABLE flotilla_migration.statements (number int PRIMARY KEY, due_in text, sql text); \
             CREATE TABLE flotilla_migration.columns \
                 (name text, id text, version text, file text, table_version text); \
             INSERT INTO flotilla_migration.state VALUES ('{name}', {source}, '', '{:?}', '0/0')",
            Phase::Copying
        );
        let statement =
            |(number, (phase, sql)): (usize, &(Phase, String))| format!("({number}, '{phase:?}', {})", literal(sql));
        let statements = Vec::from_iter(schema.iter().enumerate().map(statement));
        let columns = Vec::from_iter(columns.iter().map(|row| format!("({})", literals(row))));
        let mut all = vec![tables];
        for (table, rows) in [("statements", statements), ("columns", columns)] {
            all.extend(
                rows.chunks(100)
                    .map(|rows| format!("INSERT INTO flotilla_migration.{table} VALUES {}", rows.join(", "))),
            );
        }
        all
    }

    /// Replaces the token by that of this process. `source` identifies the source.
    pub(super) async fn take_over(target: &Server, source: &str) -> Result<Self> {
        let token = rand::random();
        persist(async || Self::phase(target).await).await?;
        let update = format!(
            "UPDATE flotilla_migration.state SET token = '{token}' WHERE source = {} RETURNING name, phase, lsn",
            literal(source)
        );
        let (database, rows) = (&target.database, target.run(&update).await?);
        target.set_fence(Some(format!("SELECT FROM flotilla_migration.state WHERE token = '{token}' FOR UPDATE")));
        let other = || Failure::new(format!("the migration into the database {database} has another source"));
        Self::from_row(rows.first().ok_or_else(other)?, token)
    }

    /// Returns the stored phase. Does not retry, so that a wrong address is reported.
    pub(super) async fn phase(target: &Server) -> Result<Phase> {
        let absent = || Failure::new(format!("there is no migration into the database {}", target.database));
        let mut session = connect_if_begun(target).await?.ok_or_else(absent)?;
        Ok(Self::from_row(&session.query("SELECT name, phase, lsn FROM flotilla_migration.state").await?.concat(), 0)?
            .phase)
    }

    /// Fails if `finish` has switched, but has not done its last step.
    pub(super) fn reject_incomplete_switch(&self) -> Result<()> {
        let problem = "the migration has switched to Flotilla, but is incomplete: run `flotilla migrate finish` again";
        if matches!(self.phase, Phase::Switched | Phase::Reported) { Err(Failure::new(problem)) } else { Ok(()) }
    }

    /// Returns the record with another position.
    pub(super) fn at(&self, lsn: Lsn) -> Self {
        Self { lsn, ..self.clone() }
    }

    fn from_row(row: &[String], token: u64) -> Result<Self> {
        let parse = || {
            let [name, phase, lsn] = row else { return None };
            let phase = Phase::ALL.into_iter().find(|known| format!("{known:?}") == *phase)?;
            // The name is used in statements without quotes.
            let name =
                Some(name.clone()).filter(|it| it.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_'))?;
            Some(Self { name, token, phase, lsn: lsn.parse().ok()? })
        };
        parse().ok_or_else(|| Failure::new("the table flotilla_migration.state was changed by hand"))
    }

    /// Reads the record again, after any commit that is still in flight. Fails if another process has taken over.
    pub(super) async fn reload(&self, session: &mut Session) -> Result<Self> {
        let query =
            format!("SELECT name, phase, lsn FROM flotilla_migration.state WHERE token = '{}' FOR UPDATE", self.token);
        match session.query(&query).await {
            Ok(rows) => Self::from_row(rows.first().ok_or(Failure::TakenOver)?, self.token),
            Err(failure) if matches!(failure.state(), "42P01" | "3F000") => Err(Failure::TakenOver),
            Err(failure) => Err(failure),
        }
    }

    /// Replaces the stored record by `next` within the transaction of `session`. Fails with a transient error unless it
    /// equals `self`. The caller must then reload it.
    pub(super) async fn replace(&self, next: &Self, session: &mut Session) -> Result<()> {
        let Self { token, phase, lsn, .. } = self;
        let update = format!(
            "UPDATE flotilla_migration.state SET phase = '{:?}', lsn = '{}' \
             WHERE token = '{token}' AND phase = '{phase:?}' AND lsn = '{lsn}' RETURNING name",
            next.phase, next.lsn
        );
        match session.query(&update).await {
            Ok(rows) if rows.is_empty() => {
                self.reload(session).await.and(Err(Failure::Transient("a commit was late".to_owned())))
            }
            Err(failure) if matches!(failure.state(), "42P01" | "3F000") => Err(Failure::TakenOver),
            result => result.map(drop),
        }
    }

    /// Commits the transaction of `session` together with `phase`, unless another process has taken over.
    pub(super) async fn commit(&self, phase: Phase, session: &mut Session) -> Result<()> {
        self.replace(&Self { phase, ..self.clone() }, session).await?;
        session.query("COMMIT").await.map(drop)
    }

    /// Stores a new phase, and with `lsn` a new position.
    pub(super) async fn enter(&mut self, phase: Phase, lsn: Option<Lsn>, target: &Server) -> Result<()> {
        let store = async || {
            let mut session = target.connect().await?;
            let current = self.reload(&mut session).await?;
            let next = Self { phase, lsn: lsn.unwrap_or(current.lsn), ..current.clone() };
            current.replace(&next, &mut session).await.map(|()| next)
        };
        *self = persist(store).await?;
        Ok(())
    }
}

/// Returns a session in the target database, if that has a record.
async fn connect_if_begun(target: &Server) -> Result<Option<Session>> {
    let mut session = match target.connect().await {
        Err(failure) if failure.state() == "3D000" => return Ok(None),
        session => session?,
    };
    let query =
        "SELECT pg_has_role(nspowner, 'admin', 'MEMBER') FROM pg_namespace WHERE nspname = 'flotilla_migration'";
    match session.value(query).await?.as_str() {
        "" => Ok(None),
        "t" => Ok(Some(session)),
        // The command would run the statements in that schema.
        _ => {
            Err(Failure::new("the schema flotilla_migration in Flotilla does not belong to an administrator: drop it"))
        }
    }
}

impl Migration {
    /// Returns whether a migration has begun. Does not retry, so that a wrong address is reported.
    pub(super) async fn has_record(&self) -> Result<bool> {
        Ok(connect_if_begun(&self.target).await?.is_some())
    }
}
