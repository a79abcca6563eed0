//! The point operations that run beside a large statement: reads and updates of single rows of a table of their own.

use std::cell::Cell;
use std::time::{Duration, Instant};

use futures::future::try_join_all;

use crate::cluster::sql;
use crate::error::{ServerError, TargetError};
use crate::scenario::versus::postgres::Database;
use crate::target::Session;

/// Each client has rows of its own, so that no operation conflicts with another.
const ROWS_PER_CLIENT: i32 = 1_000;
/// One in this many operations is an update.
const UPDATE_PERIOD: u64 = 5;
const SELECT: &str = "SELECT value FROM points WHERE id = $1";
const UPDATE: &str = "UPDATE points SET value = value + 1 WHERE id = $1";
const WARM_UP: Duration = Duration::from_secs(1);
const IDLE_DURATION: Duration = Duration::from_secs(3);

/// The clients, which use the same server as the large statements.
pub(super) struct Points {
    system: &'static str,
    sessions: Vec<Session>,
}

impl Points {
    /// Creates the table and connects the clients.
    pub(super) async fn prepare(database: &Database, clients: u32) -> Result<Self, ServerError> {
        let (system, rows) = (database.system.name(), clients.cast_signed() * ROWS_PER_CLIENT);
        database.query("CREATE TABLE points (id integer PRIMARY KEY, value bigint NOT NULL)").await?;
        database.query(&format!("INSERT INTO points SELECT generate_series(0, {rows}), 0; ANALYZE points")).await?;
        let mut sessions = Vec::new();
        for _ in 0..clients {
            sessions.push(sql::connect(system, &database.addresses[0], sql::DATABASE).await?);
        }
        Ok(Self { system, sessions })
    }

    /// Returns the operations per second while nothing else runs.
    pub(super) async fn idle_rate(&self) -> Result<f64, ServerError> {
        let wait = |duration: Duration| async move {
            tokio::time::sleep(duration).await;
            Ok::<(), ServerError>(())
        };
        self.rate_beside(wait(WARM_UP)).await?;
        self.rate_beside(wait(IDLE_DURATION)).await
    }

    /// Runs the clients until `work` ends, and returns their operations per second. Fails if `work` or a client does.
    pub(super) async fn rate_beside(
        &self,
        work: impl Future<Output = Result<(), ServerError>>,
    ) -> Result<f64, ServerError> {
        let (began, count, is_done) = (Instant::now(), Cell::new(0), Cell::new(false));
        let measure = async {
            let result = work.await;
            is_done.set(true);
            result.map(|()| count.get() as f64 / began.elapsed().as_secs_f64())
        };
        let clients = self.sessions.iter().zip(0..).map(|(session, number)| client(session, number, &count, &is_done));
        let (rate, clients) = tokio::join!(measure, sql::run(self.system, "a point operation", try_join_all(clients)));
        clients.and(rate)
    }
}

async fn client(session: &Session, number: i32, count: &Cell<u64>, is_done: &Cell<bool>) -> Result<(), TargetError> {
    let mut operations: u64 = 0;
    while !is_done.get() {
        operations += 1;
        let id = number * ROWS_PER_CLIENT + (operations * 7_919 % ROWS_PER_CLIENT as u64) as i32;
        if operations.is_multiple_of(UPDATE_PERIOD) {
            session.change(UPDATE, &[&id]).await?;
        } else {
            session.row(SELECT, &[&id]).await?;
        }
        count.set(count.get() + 1);
    }
    Ok(())
}
