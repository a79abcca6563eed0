//! Logs statements that are slow or wait for locks (docs/guides/monitoring.md, "Finding slow statements").
//!
//! The lines contain no values unless an administrator has set `log_parameter_max_length`.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::{WaitTimes, current_span};
use flotilla_sql_functions::context::{ActivityQuery, LogSettings, Source, StatementClass};
use flotilla_sql_types::error::SqlState;
use flotilla_sql_types::value::{DefaultFormat, NAME_BYTES_MAX, to_text, truncate};
use flotilla_types::{RateLimit, milliseconds};
use futures::FutureExt;
use tracing::field::{DebugValue, debug};

use super::command::Call;
use super::query::Summary;
use super::shared::Shared;
use super::statistics::Usage;

/// Lines that only the cluster setting calls for are limited, because every statement is slow during an outage.
pub(super) const DEFAULT_LINES: RateLimit<Duration> = RateLimit::new(10, Duration::from_secs(10));
/// Maximum length of the parameters of one statement, in bytes.
const PARAMETERS_BYTES_MAX: usize = 4096;
/// Maximum number of blocking sessions in one line.
const BLOCKERS_MAX: usize = 8;
/// A lower `deadlock_timeout` does not make the checks for lock waits more frequent.
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// What the log needs to know of the running statement.
#[derive(Default)]
pub(super) struct LogState {
    pub(super) settings: LogSettings,
    pub(super) class: StatementClass,
    /// Set if values are logged.
    parameters: Option<String>,
}

impl LogState {
    pub(super) fn begin_statement(&mut self, call: &Call<'_>) {
        let is_logged = self.settings.value_bytes > 0 && !call.query.summary().may_have_password();
        (self.class, self.parameters) = (StatementClass::Other, None);
        let Some(prepared) = call.prepared.filter(|_| is_logged && !call.parameters.is_empty()) else { return };
        let mut list = String::new();
        for (number, (value, ty)) in (1..).zip(call.parameters.iter().zip(&prepared.parameters)) {
            let text = if value.is_null() { None } else { to_text(value, *ty, &DefaultFormat).ok() };
            let bytes_max = self.settings.value_bytes.min(PARAMETERS_BYTES_MAX);
            let text = text.map_or_else(|| "NULL".to_owned(), |text| format!("'{}'", truncate(&text, bytes_max)));
            list += &format!("{}${number} = {text}", if number == 1 { "" } else { ", " });
            if list.len() >= PARAMETERS_BYTES_MAX {
                break;
            }
        }
        self.parameters = Some(list);
    }

    /// Logs a statement that has ended after `time`, if the settings call for that.
    pub(super) fn end_statement(
        &self,
        session: &Shared,
        query: &Summary,
        (time, usage): (Duration, &Usage),
        error: Option<SqlState>,
    ) {
        let LogSettings { min_duration, durations, statements, lock_waits, deadlock_timeout, .. } = self.settings;
        let is_slow =
            min_duration.or_else(|| session.node.router.slow_request_threshold()).is_some_and(|it| time >= it);
        let is_requested = durations
            || (is_slow && min_duration.is_some())
            || (lock_waits && usage.waits.locks >= deadlock_timeout)
            || statements.is_some_and(|last| self.class <= last);
        if is_requested {
            self.write(session, query, (time, usage), error, 0);
        } else if is_slow && session.current_settings().source("log_min_duration_statement") == Source::Default {
            let admitted = session.node.default_log_lines.lock().admit(session.node.now());
            admitted.into_iter().for_each(|suppressed| self.write(session, query, (time, usage), error, suppressed));
        }
        if is_slow {
            metrics::counter!("flotilla_sql_slow_statements_total").increment(1);
        }
    }

    #[cold]
    fn write(
        &self,
        session: &Shared,
        query: &Summary,
        (time, usage): (Duration, &Usage),
        error: Option<SqlState>,
        suppressed: u64,
    ) {
        let WaitTimes { locks, storage, consensus, network, admission, retries } = usage.waits;
        let unless_short = |time: Duration| (milliseconds(time) > 0).then(|| rounded(time));
        tracing::info!(
            target: "statement",
            pid = session.process_id,
            user = &*session.user,
            application = application(session),
            duration = rounded(time),
            locks = rounded(locks),
            storage = rounded(storage),
            consensus = rounded(consensus),
            retries = rounded(retries),
            network = unless_short(network),
            admission = unless_short(admission),
            other = unless_short(time.saturating_sub(usage.waits.parts().into_iter().sum())),
            restarts = (usage.retries > 0).then_some(usage.retries),
            rows = usage.rows,
            sqlstate = error.map(|state| state.code()),
            trace_id = current_span().map(|it| display(format!("{:032x}", u128::from_be_bytes(it.context().trace_id())))),
            suppressed = (suppressed > 0).then_some(suppressed),
            statement = text(query, self.settings),
            parameters = self.parameters.as_deref(),
            "statement finished"
        );
    }
}

fn rounded(time: Duration) -> DebugValue<Duration> {
    debug(Duration::from_millis(milliseconds(time)))
}

fn application(session: &Shared) -> Option<String> {
    let name = session.current_settings().get("application_name").filter(|name| !name.is_empty())?;
    Some(truncate(&name, NAME_BYTES_MAX).to_owned())
}

fn text(query: &Summary, settings: LogSettings) -> String {
    if settings.value_bytes > 0 { query.public_text() } else { query.normalized.to_string() }
}

/// Runs the statements of a message, measures their waits, and logs long waits for locks if `watched` is their session.
pub(super) async fn observe<F: Future>(watched: Option<Arc<Shared>>, mut work: Pin<&mut F>) -> F::Output {
    let mut watch = watched.map(|session| watch_lock_waits(session).boxed());
    let both = poll_fn(|context| {
        let polled = work.as_mut().poll(context);
        if let Some(watch) = watch.as_mut().filter(|_| polled.is_pending()) {
            let _ = watch.poll_unpin(context);
        }
        polled
    });
    WaitTimes::measure(pin!(both)).await
}

/// Logs each wait that lasts for `deadlock_timeout`, and again whenever other sessions block it.
async fn watch_lock_waits(session: Arc<Shared>) -> Infallible {
    let (node, mut logged, mut lock_time) = (&session.node, Vec::new(), Duration::ZERO);
    loop {
        let settings = session.current_settings().log;
        let interval = settings.deadlock_timeout.max(CHECK_INTERVAL_MIN);
        node.router.clock().sleep(interval).await;
        // Other processes are involved only if the session has a sign of a wait.
        let (query, progress) = {
            let activity = session.activity.lock();
            (activity.query.clone(), activity.progress)
        };
        let may_wait = std::mem::replace(&mut lock_time, WaitTimes::current().locks) != lock_time
            || session.locks.requested_since().is_some()
            || progress.is_some_and(|progress| progress.job.is_some());
        let Some(query) = query.filter(|_| may_wait) else { continue };
        let all = node.collect(ActivityQuery::SESSIONS, interval / 2).await;
        let Some(own) = all.activity.session(session.process_id) else { continue };
        let waited = all.wait_start(own).map_or(0, |since| node.wall_time() - since);
        let (waited, blockers) = (Duration::from_micros(waited.max(0).cast_unsigned()), all.blockers(own.process_id));
        if waited < settings.deadlock_timeout / 2 || blockers.is_empty() || logged == blockers {
            continue;
        }
        let describe = |process_id: &i32| match all.activity.session(*process_id) {
            Some(it) => format!("pid {process_id} on {} ({}, {})", it.process, it.user, it.state),
            None => "a transaction without a session".to_owned(),
        };
        let names = node.catalog.cached_names();
        tracing::info!(
            target: "statement",
            pid = session.process_id,
            user = &*session.user,
            application = application(&session),
            waited = rounded(waited),
            lock = all.wait_event(own, names.snapshot()),
            object = all.awaited_object(own, &names),
            blocked_by = blockers.iter().take(BLOCKERS_MAX).map(describe).collect::<Vec<_>>().join(", "),
            statement = text(&query, settings),
            "statement is waiting for a lock"
        );
        logged = blockers;
    }
}
