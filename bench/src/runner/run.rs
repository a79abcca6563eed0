//! Executes one run of a workload: starts the clients, warms up, measures, and collects server metrics before and
//! after.
//!
//! An operation is recorded if it *starts* within the measurement window, even if it finishes later. Selecting by end
//! time would drop the slowest operations. A workload with several modes divides the window into equal phases, and
//! server CPU time is attributed to the mode of each phase.

use std::future::Future;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use flotilla_client::Client;
use futures::FutureExt;
use indicatif::{ProgressBar, ProgressStyle};
use parking_lot::{Mutex, MutexGuard};
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::pace::{Arrivals, Load};
use super::record::{OpResult, Recorder};
use super::scrape::{MetricsSnapshot, process_cpu, total_cpu};
use crate::args::RunArgs;
use crate::error::BenchError;
use crate::table::table;

/// Refresh interval of the progress display.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// At the end of a run, operations that are overdue by more than this are counted as unsent.
const OVERDUE: Duration = Duration::from_millis(100);
/// Polling interval of [`RunState::wait_until_recorded`].
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Number of recorders that the clients share. One per client would fill the CPU caches when there are thousands of
/// clients, and eight are enough to make lock contention rare.
const RECORDERS: usize = 8;

/// The operations that clients run. `C` is the type of the database client.
pub(crate) trait Workload<C = Client>: Send + Sync + 'static {
    /// Runs one operation.
    fn operate(&self, client: &C, context: OpContext<'_>) -> impl Future<Output = OpResult> + Send;

    /// Returns how long a client of a closed loop waits before its next operation. The wait is not part of the latency.
    fn pause(&self, _context: OpContext<'_>) -> Duration {
        Duration::ZERO
    }

    /// Returns the number of extra clients that check invariants or add background load. They are numbered after the
    /// load clients and are not rate-limited.
    fn checker_clients(&self) -> u32 {
        0
    }

    /// Returns the mode of each phase of the measurement window, in order. Modes are numbered from 0.
    fn phases(&self) -> Vec<usize> {
        vec![0]
    }
}

/// The context in which a client runs one operation.
pub(crate) struct OpContext<'a> {
    /// Index of the client.
    pub(crate) client: u32,
    /// Mode of the current phase. See [`Workload::phases`].
    pub(crate) mode: usize,
    /// The time from which the operation's latency is measured.
    pub(crate) scheduled: Instant,
    /// The client's own random number generator.
    pub(crate) random: &'a mut StdRng,
}

/// The raw measurements of one run.
pub(crate) struct RawRun {
    pub(crate) load: Load,
    pub(crate) duration: Duration,
    /// Latencies and errors of all clients.
    pub(crate) record: Recorder,
    /// Number of successful operations of each load client.
    pub(crate) per_client: Vec<u64>,
    pub(crate) before: MetricsSnapshot,
    pub(crate) after: MetricsSnapshot,
    /// CPU time of this process, in seconds.
    pub(crate) own_cpu: Option<f64>,
    /// Time and CPU spent in each mode, indexed by mode.
    pub(crate) modes: Vec<ModeCost>,
}

/// Time and CPU spent in all phases of one mode.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ModeCost {
    pub(crate) duration: Duration,
    /// CPU time of all nodes, in seconds. `None` if it is unavailable for any of the phases.
    pub(crate) server_cpu: Option<f64>,
}

/// State shared by all clients of a run.
struct RunState<W> {
    workload: W,
    seed: u64,
    /// Number of finished operations, for the progress display.
    done: AtomicU64,
    mode: AtomicUsize,
    /// Whether the measurement window is open.
    recording: AtomicBool,
    /// Mode of the most recently recorded operation, or `usize::MAX` before the first one.
    last_recorded_mode: AtomicUsize,
    /// Start of the measurement window.
    began: OnceLock<Instant>,
    /// Time of the latest successful operation, in microseconds since the start of the window.
    last_success_us: AtomicU64,
    stop: AtomicBool,
    /// Wakes the pausing clients after `stop` has been set.
    stopped: Notify,
    /// `None` in a closed loop.
    arrivals: Option<Arrivals>,
    /// The operation timeout. An operation that could not be started within it is dropped, because a real caller would
    /// have given up.
    timeout: Duration,
    recorders: [Mutex<Recorder>; RECORDERS],
}

/// Runs `workload` with clients that all share `client`. Returns the measurements and the workload with its final
/// state.
pub(crate) async fn measure<C: Clone + Send + Sync + 'static, W: Workload<C>>(
    client: &C,
    workload: W,
    args: &RunArgs,
    load: Load,
) -> Result<(RawRun, W), BenchError> {
    measure_each(std::slice::from_ref(client), workload, args, load).await
}

/// Runs `workload` like [`measure`], but assigns the elements of `connected` to the clients round-robin.
///
/// Fails if the initial server metrics are unavailable or a client task panics. Failed operations are only counted.
pub(crate) async fn measure_each<C: Clone + Send + Sync + 'static, W: Workload<C>>(
    connected: &[C],
    workload: W,
    args: &RunArgs,
    load: Load,
) -> Result<(RawRun, W), BenchError> {
    measure_until(connected, workload, args, load, std::future::pending()).await
}

/// Runs a workload with one phase like [`measure`], but starts `task` after the warm-up and measures until it ends.
/// Also returns the result of `task`. Fails if `task` fails or takes longer than `args.duration`.
pub(crate) async fn measure_during<C: Clone + Send + Sync + 'static, W: Workload<C>, T>(
    client: &C,
    workload: W,
    args: &RunArgs,
    load: Load,
    task: impl Future<Output = Result<T, BenchError>>,
) -> Result<(RawRun, W, T), BenchError> {
    let mut result = Err(BenchError::Task(format!("timed out after {:?}", args.duration)));
    let end = async { result = task.await };
    let (measured, workload) = measure_until(std::slice::from_ref(client), workload, args, load, end).await?;
    Ok((measured, workload, result?))
}

/// Implements [`measure_each`]. Polls `end` during the measurement, and ends the current phase when it completes.
async fn measure_until<C: Clone + Send + Sync + 'static, W: Workload<C>>(
    connected: &[C],
    workload: W,
    args: &RunArgs,
    load: Load,
    end: impl Future<Output = ()>,
) -> Result<(RawRun, W), BenchError> {
    let mut end = pin!(end.fuse());
    let clients = load.clients;
    let phases = workload.phases();
    let all = clients + workload.checker_clients();
    let state = Arc::new(RunState {
        workload,
        seed: args.seed,
        done: AtomicU64::new(0),
        mode: AtomicUsize::new(phases.first().copied().unwrap_or_default()),
        recording: AtomicBool::new(false),
        last_recorded_mode: AtomicUsize::new(usize::MAX),
        began: OnceLock::new(),
        last_success_us: AtomicU64::new(0),
        stop: AtomicBool::new(false),
        stopped: Notify::new(),
        arrivals: load.rate.map(Arrivals::start),
        timeout: args.cluster.timeout,
        recorders: std::array::from_fn(|_| Mutex::new(Recorder::new())),
    });
    let mut tasks = JoinSet::new();
    for (number, client) in (0..all).zip(connected.iter().cycle()) {
        // Checker clients are not rate-limited.
        let paced = number < clients;
        tasks.spawn(client_loop(client.clone(), Arc::clone(&state), number, paced));
    }
    let bar = ProgressBar::new_spinner();
    style(&bar, "{spinner} {msg}");
    show_progress(&state, &bar, clients, "warming up", args.warm_up).await;

    let before = MetricsSnapshot::take(&args.cluster).await?;
    let mut after = before.clone();
    let zero = ModeCost { duration: Duration::ZERO, server_cpu: Some(0.0) };
    let mut modes = vec![zero; phases.iter().max().map_or(0, |last| last + 1)];
    let own_before = process_cpu(std::process::id()).ok();
    let began = *state.began.get_or_init(Instant::now);
    state.recording.store(true, Ordering::Relaxed);
    let phase_length = args.duration / u32::try_from(phases.len()).unwrap_or(u32::MAX).max(1);
    for mode in phases {
        let phase_start = Instant::now();
        state.mode.store(mode, Ordering::Relaxed);
        tokio::select! {
            () = show_progress(&state, &bar, clients, "measuring", phase_length) => {}
            () = &mut end => {}
        }
        state.wait_until_recorded(mode).await;
        let now = snapshot_or_fallback(args).await;
        let cpu = now.cpu_since(&after);
        modes[mode].duration += phase_start.elapsed();
        modes[mode].server_cpu = modes[mode].server_cpu.zip(cpu).map(|(sum, cpu)| sum + cpu);
        after = now;
    }
    state.recording.store(false, Ordering::Relaxed);
    let duration = began.elapsed();
    // Report the operations that never started: they would have had the highest latencies.
    let overdue = state.arrivals.as_ref().map_or(0, |arrivals| arrivals.overdue(OVERDUE));
    let own_cpu = own_before.and_then(|before| Some(process_cpu(std::process::id()).ok()? - before));

    state.stop.store(true, Ordering::Relaxed);
    state.stopped.notify_waiters();
    state.arrivals.iter().for_each(Arrivals::stop);
    let mut per_client = vec![0; clients as usize];
    while let Some(joined) = tasks.join_next().await {
        let (number, succeeded) = joined.map_err(|error| BenchError::Task(error.to_string()))?;
        if let Some(count) = per_client.get_mut(number as usize) {
            *count = succeeded;
        }
    }
    bar.finish_and_clear();
    let state = Arc::into_inner(state)
        .ok_or_else(|| BenchError::Task("a client still holds the workload after the run".to_owned()))?;
    let mut record = Recorder::new();
    for partial in state.recorders {
        record.merge(&partial.into_inner());
    }
    record.unsent += overdue;
    // A closed loop that retries on overload limits its own load, so a rejection there is an error.
    if load.rate.is_none() && !args.cluster.no_wait && record.rejected > 0 {
        record.errors.insert("REJECTED".to_owned(), std::mem::take(&mut record.rejected));
    }
    Ok((RawRun { load, duration, record, per_client, before, after, own_cpu, modes }, state.workload))
}

/// Collects server metrics during a run. An unreachable node may have been killed on purpose, so a failure does not
/// abort the run: the snapshot then has no metrics, and CPU time only if /proc still provides it.
async fn snapshot_or_fallback(args: &RunArgs) -> MetricsSnapshot {
    MetricsSnapshot::take(&args.cluster).await.unwrap_or_else(|error| {
        note!("warning: server metrics are unavailable for this run: {error}");
        let processes = &args.cluster.server_pids;
        MetricsSnapshot {
            cpu_seconds: total_cpu(processes).ok().filter(|_| !processes.is_empty()),
            ..MetricsSnapshot::default()
        }
    })
}

/// Updates the progress display until `duration` has elapsed.
async fn show_progress<W>(state: &RunState<W>, bar: &ProgressBar, clients: u32, stage: &str, duration: Duration) {
    let began = Instant::now();
    let mut last = (began, state.done.load(Ordering::Relaxed));
    while began.elapsed() < duration {
        tokio::time::sleep(PROGRESS_INTERVAL.min(duration.saturating_sub(began.elapsed()))).await;
        let now = (Instant::now(), state.done.load(Ordering::Relaxed));
        let rate = (now.1 - last.1) as f64 / (now.0 - last.0).as_secs_f64().max(1e-9);
        if !bar.is_hidden() {
            let [passed, all] = [began.elapsed(), duration].map(|time| time.as_secs());
            let [p50, p99, errors] = state.progress_cells();
            let row = vec![clients.to_string(), format!("{passed} of {all}"), format!("{rate:.0}"), p50, p99, errors];
            let header = ["clients", "seconds", "ops/s", "p50 ms", "p99 ms", "errors"];
            bar.set_message(format!("{stage}\n{}", table(&header, std::iter::once(row))));
            bar.tick();
        }
        last = now;
    }
}

/// Runs operations until the run stops. Returns the client's index and its number of recorded successful operations.
async fn client_loop<C: Sync, W: Workload<C>>(
    client: C,
    state: Arc<RunState<W>>,
    number: u32,
    paced: bool,
) -> (u32, u64) {
    let mut random = StdRng::seed_from_u64(state.seed ^ (u64::from(number) + 1) << 32);
    let mut succeeded = 0;
    while !state.stop.load(Ordering::Relaxed) {
        let due = match state.arrivals.as_ref().filter(|_| paced) {
            None => {
                let mode = state.mode.load(Ordering::Relaxed);
                let context = OpContext { client: number, mode, scheduled: Instant::now(), random: &mut random };
                let pause = state.workload.pause(context);
                if !pause.is_zero() && state.stops_within(pause).await {
                    break;
                }
                Instant::now()
            }
            Some(arrivals) => match arrivals.next().await {
                Some(due) => due,
                None => break,
            },
        };
        let mode = state.mode.load(Ordering::Relaxed);
        // Decide at the start whether to record the operation. Deciding at the end would drop the slow ones.
        let recording = state.recording.load(Ordering::Relaxed);
        if due.elapsed() > state.timeout {
            state.record(number).unsent += u64::from(recording);
            continue;
        }
        let context = OpContext { client: number, mode, scheduled: due, random: &mut random };
        let done = state.workload.operate(&client, context).await;
        state.done.fetch_add(1, Ordering::Relaxed);
        if recording {
            let at = state.began.get().map_or(Duration::ZERO, Instant::elapsed);
            let pause = if done.result.is_ok() { state.since_success(at) } else { Duration::ZERO };
            state.record(number).add(&done, due.elapsed(), at, pause);
            succeeded += u64::from(done.result.is_ok());
            if paced {
                state.last_recorded_mode.store(mode, Ordering::Relaxed);
            }
        }
        if done.result.is_err() {
            // An operation that fails immediately never yields. Without this, the task would occupy its thread forever,
            // even during runtime shutdown.
            tokio::task::yield_now().await;
        }
    }
    (number, succeeded)
}

impl<W> RunState<W> {
    /// Waits until an operation of `mode` has been recorded, for at most the operation timeout. If the machine stalls,
    /// a short phase could otherwise end without any operation.
    async fn wait_until_recorded(&self, mode: usize) {
        let began = Instant::now();
        while self.last_recorded_mode.load(Ordering::Relaxed) != mode && began.elapsed() < self.timeout {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits for `duration` or until the run stops. Returns whether it has stopped.
    async fn stops_within(&self, duration: Duration) -> bool {
        // Create the future before reading the flag, so that a notification between the two is not missed.
        let stopped = self.stopped.notified();
        self.stop.load(Ordering::Relaxed) || tokio::time::timeout(duration, stopped).await.is_ok()
    }

    /// Notes a success at time `at` and returns the time since the previous success of any client.
    fn since_success(&self, at: Duration) -> Duration {
        let now = u64::try_from(at.as_micros()).unwrap_or(u64::MAX);
        Duration::from_micros(now.saturating_sub(self.last_success_us.fetch_max(now, Ordering::Relaxed)))
    }

    /// Formats p50 and p99 of the last complete second and the total error count for the progress display.
    fn progress_cells(&self) -> [String; 3] {
        let second = self.began.get().and_then(|began| began.elapsed().as_secs().checked_sub(1));
        let Some(second) = second.and_then(|second| usize::try_from(second).ok()) else {
            return ["-", "-", "-"].map(str::to_owned);
        };
        let recorders = self.recorders.iter().map(|record| record.lock());
        let (second, errors) = Recorder::progress(recorders, second);
        let ms = |micros: u64| format!("{:.1}", micros as f64 / 1e3);
        [ms(second.p50_us), ms(second.p99_us), errors.to_string()]
    }

    /// Locks the recorder that `client` shares with other clients.
    fn record(&self, client: u32) -> MutexGuard<'_, Recorder> {
        self.recorders[client as usize % RECORDERS].lock()
    }
}

pub(crate) fn style(bar: &ProgressBar, template: &str) {
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::ClusterArgs;
    use crate::error::TargetError;
    use crate::runner::record::OpKind;

    /// A workload whose operations take longer than its phases.
    struct Slow;

    impl Workload<()> for Slow {
        fn phases(&self) -> Vec<usize> {
            vec![0, 1]
        }

        async fn operate(&self, (): &(), context: OpContext<'_>) -> OpResult {
            tokio::time::sleep(Duration::from_millis(20)).await;
            OpResult::plain([OpKind::Put, OpKind::Transact][context.mode], Ok::<_, TargetError>(()))
        }
    }

    #[tokio::test]
    async fn phase_lasts_until_one_of_its_operations_is_recorded() {
        let cluster = ClusterArgs { timeout: Duration::from_secs(60), ..ClusterArgs::default() };
        let args = RunArgs::once(cluster, Duration::ZERO, Duration::from_millis(2), 1);
        let (measured, _) = measure(&(), Slow, &args, Load { clients: 1, rate: None }).await.unwrap();
        assert!(measured.record.kinds().eq([OpKind::Put, OpKind::Transact]));
    }

    /// A workload whose second client pauses for much longer than the run lasts.
    struct Pauses;

    impl Workload<()> for Pauses {
        fn pause(&self, context: OpContext<'_>) -> Duration {
            [Duration::from_millis(1), Duration::from_secs(3_600)][context.client as usize]
        }

        async fn operate(&self, (): &(), _: OpContext<'_>) -> OpResult {
            OpResult::plain(OpKind::Put, Ok::<_, TargetError>(()))
        }
    }

    #[tokio::test]
    async fn end_of_the_run_interrupts_a_pause() {
        let cluster = ClusterArgs { timeout: Duration::from_secs(60), ..ClusterArgs::default() };
        let args = RunArgs::once(cluster, Duration::ZERO, Duration::from_millis(2), 1);
        let run = measure(&(), Pauses, &args, Load { clients: 2, rate: None });
        let (measured, _) = tokio::time::timeout(Duration::from_secs(60), run).await.unwrap().unwrap();
        assert!(measured.per_client[0] > 0 && measured.per_client[1] == 0, "{:?}", measured.per_client);
    }

    /// A workload that always fails immediately and counts its invocations.
    struct Fails(AtomicU64);

    impl Workload<()> for Fails {
        async fn operate(&self, (): &(), _: OpContext<'_>) -> OpResult {
            assert!(self.0.fetch_add(1, Ordering::Relaxed) < 9, "the failing client never yielded");
            OpResult::plain(OpKind::Put, Err::<(), _>(TargetError::Address(String::new())))
        }
    }

    #[tokio::test]
    async fn client_yields_after_immediate_failure() {
        let state = Arc::new(RunState {
            workload: Fails(AtomicU64::new(0)),
            seed: 1,
            done: AtomicU64::new(0),
            mode: AtomicUsize::new(0),
            recording: AtomicBool::new(false),
            last_recorded_mode: AtomicUsize::new(usize::MAX),
            began: OnceLock::new(),
            last_success_us: AtomicU64::new(0),
            stop: AtomicBool::new(false),
            stopped: Notify::new(),
            arrivals: None,
            timeout: Duration::from_secs(10),
            recorders: std::array::from_fn(|_| Mutex::new(Recorder::new())),
        });
        let others = async { state.stop.store(true, Ordering::Relaxed) };
        let ((number, succeeded), ()) = tokio::join!(client_loop((), Arc::clone(&state), 3, true), others);
        assert_eq!((number, succeeded), (3, 0));
    }
}
