//! The shell's session with the server: one query at a time, Ctrl-C, and reconnecting.

use futures::future::{FutureExt, OptionFuture};
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::connection::{Connection, Event, Request, Status, Target};
use super::error::{Error, Report};
use super::output::{Row, print_stderr};

const CLOSED_BY_USER: &str = "Ctrl-C closed it";

pub(super) struct Session {
    target: Target,
    database: String,
    /// `None` after the connection was lost. The next query opens a new one.
    connection: Option<Connection>,
    /// Set in an interactive session. Otherwise SIGINT ends the process, and the server then cancels the query.
    interrupts: Option<Signal>,
    is_interrupted: bool,
    /// The error of the running query, which is reported at the end of the response.
    failure: Option<Report>,
}

impl Session {
    pub(super) async fn open(target: Target, database: String) -> Result<Self, Error> {
        let connection = Some(target.connect(&database).await?);
        Ok(Self { target, database, connection, interrupts: None, is_interrupted: false, failure: None })
    }

    pub(super) fn database(&self) -> &str {
        &self.database
    }

    /// Returns `None` if the connection was lost.
    pub(super) fn status(&self) -> Option<Status> {
        self.connection.as_ref().map(|connection| connection.status)
    }

    /// Returns a sentence that names the database, the user and the server.
    pub(super) fn describe(&self) -> String {
        let Some(Connection { address, .. }) = &self.connection else { return "Not connected.".to_owned() };
        let user = self.target.config.get_user().unwrap_or_default();
        format!("Connected to database \"{}\" as user \"{user}\" at {address}.", self.database)
    }

    /// Replaces the connection by a new one to `database`. If that fails, the old connection stays.
    pub(super) async fn connect(&mut self, database: String) -> Result<(), Error> {
        let connection = self.target.connect(&database).await?;
        self.close().await;
        (self.database, self.connection) = (database, Some(connection));
        Ok(())
    }

    /// Closes the connection, which rolls back an open transaction.
    pub(super) async fn close(&mut self) {
        let Some(mut connection) = self.connection.take() else { return };
        if connection.status == Status::InTransaction {
            print_stderr("warning: the open transaction is rolled back");
        }
        // If this fails, the connection is closed already.
        let _ = connection.send(Request::Terminate).await;
    }

    /// Makes the next SIGINT cancel the running query and reject later ones, until this is called again. A second
    /// SIGINT closes the connection, in case the server does not react.
    pub(super) async fn watch_interrupts(&mut self) -> Result<(), Error> {
        // Lets the runtime deliver earlier signals, which must not cancel the next query, to the old listener.
        tokio::task::yield_now().await;
        let interrupts = signal(SignalKind::interrupt());
        self.interrupts = Some(interrupts.map_err(|error| Error::usage(format!("cannot handle Ctrl-C: {error}")))?);
        self.is_interrupted = false;
        Ok(())
    }

    /// Sends a query. The caller must then call [`Self::next`] until that returns `None` or an error.
    pub(super) async fn start(&mut self, sql: &str) -> Result<(), Error> {
        let interrupt = self.interrupts.as_mut().and_then(|interrupts| interrupts.recv().now_or_never());
        if self.is_interrupted || interrupt.is_some() {
            return Err(Error::Interrupted);
        }
        if sql.contains('\0') {
            return Err(Error::usage("the statement contains a zero byte"));
        }
        if self.connection.is_none() {
            self.connect(self.database.clone()).await?;
            print_stderr(&format!("{} This is a new session, with the default settings.", self.describe()));
        }
        self.send(Request::Query(sql)).await
    }

    pub(super) async fn send(&mut self, request: Request<'_>) -> Result<(), Error> {
        let connection = self.connection.as_mut().expect("a query has been started");
        match unless_interrupted(&mut self.interrupts, connection.send(request)).await {
            Some(result) => result.map_err(|error| self.disconnect(error.to_string())),
            // The protocol cannot continue after a part of a message.
            None => Err(self.disconnect(CLOSED_BY_USER.to_owned())),
        }
    }

    /// Returns the next event of the query `sql`, or `None` at its end. Never returns `Error` or `Ready` as an event.
    pub(super) async fn next(&mut self, sql: &str) -> Result<Option<Event>, Error> {
        loop {
            let connection = self.connection.as_mut().expect("a query has been started");
            match unless_interrupted(&mut self.interrupts, connection.receive()).await {
                None => self.cancel().await?,
                Some(Err(error)) => return Err(self.disconnect(error.to_string())),
                Some(Ok(Event::Error(report))) if report.is_fatal() => {
                    return Err(self.disconnect(format!("{} (SQLSTATE {})", report.message, report.state)));
                }
                Some(Ok(Event::Error(report))) => self.failure = Some(report),
                Some(Ok(Event::Ready)) => return self.failure.take().map_or(Ok(None), |it| Err(it.into_error(sql))),
                Some(Ok(event)) => return Ok(Some(event)),
            }
        }
    }

    /// Runs a query whose result is small, and returns its rows.
    pub(super) async fn fetch(&mut self, sql: &str) -> Result<Vec<Row>, Error> {
        self.start(sql).await?;
        let mut rows = Vec::new();
        while let Some(event) = self.next(sql).await? {
            if let Event::Row(row) = event {
                rows.push(row);
            }
        }
        Ok(rows)
    }

    async fn cancel(&mut self) -> Result<(), Error> {
        if std::mem::replace(&mut self.is_interrupted, true) {
            return Err(self.disconnect(CLOSED_BY_USER.to_owned()));
        }
        print_stderr("\nCancelling. Press Ctrl-C again to close the connection.");
        let connection = self.connection.as_ref().expect("a query has been started");
        match unless_interrupted(&mut self.interrupts, self.target.cancel(connection)).await {
            Some(result) => result.map_err(|error| self.disconnect(format!("cannot cancel the statement: {error}"))),
            None => Err(self.disconnect(CLOSED_BY_USER.to_owned())),
        }
    }

    fn disconnect(&mut self, reason: String) -> Error {
        (self.connection, self.failure) = (None, None);
        Error::ConnectionLost(reason)
    }
}

/// Returns the result of `work`, or `None` if a signal arrives first.
async fn unless_interrupted<T>(interrupts: &mut Option<Signal>, work: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        Some(_) = OptionFuture::from(interrupts.as_mut().map(Signal::recv)) => None,
        result = work => Some(result),
    }
}
