//! Runs the user's command, forwards signals to it, and stops it when its lock or claim is lost.
//!
//! The command gets a process group of its own, so that signals also reach the processes that it starts. The exception
//! is a command whose standard input is a terminal, which it could not read from another group.

use std::future::poll_fn;
use std::io::IsTerminal as _;
use std::os::unix::process::ExitStatusExt as _;
use std::pin::pin;
use std::process::Stdio;
use std::task::Poll;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rustix::process::{Pid, Signal, kill_process, kill_process_group, test_kill_process_group};
use tokio::io::AsyncWriteExt as _;
use tokio::signal::unix::{self, SignalKind};

use crate::args::ChildArgs;
use crate::failure::Failure;

/// Interval at which a process group that is being stopped is checked for remaining processes.
const GROUP_POLL: Duration = Duration::from_millis(20);
/// A signal that is repeated within this time counts once. timeout(1) signals both the process and its group, and the
/// second signal must not interrupt the cleanup that the first has started.
const REPEAT_WINDOW: Duration = Duration::from_millis(500);

/// The signals that would otherwise end this process before it has cleaned up.
pub(crate) struct Signals {
    listeners: Vec<(Signal, unix::Signal)>,
    /// The latest signal that [`Self::next`] has returned.
    pub(super) received: Option<Signal>,
    received_at: Instant,
}

impl Signals {
    pub(crate) fn install() -> Result<Self, Failure> {
        let listen = |signal: Signal| Ok((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
        let hangup = (!ignores_hangup()).then_some(Signal::HUP);
        let listeners = [Signal::INT, Signal::TERM, Signal::QUIT].into_iter().chain(hangup).map(listen);
        let listeners = listeners.collect::<Result<_, _>>().map_err(Failure::file("install signal handlers"))?;
        Ok(Self { listeners, received: None, received_at: Instant::now() })
    }

    pub(super) async fn next(&mut self) -> Signal {
        loop {
            let signal = poll_fn(|context| {
                let mut listeners = self.listeners.iter_mut();
                let ready =
                    listeners.find_map(|(signal, queue)| queue.poll_recv(context).is_ready().then_some(*signal));
                ready.map_or(Poll::Pending, Poll::Ready)
            })
            .await;
            if self.record(signal, Instant::now()) {
                return signal;
            }
        }
    }

    /// Records a signal, and returns `false` if it only repeats the previous one.
    fn record(&mut self, signal: Signal, now: Instant) -> bool {
        let is_new = self.received != Some(signal) || now >= self.received_at + REPEAT_WINDOW;
        if is_new {
            (self.received, self.received_at) = (Some(signal), now);
        }
        is_new
    }

    /// Runs `work`, but returns [`Failure::Interrupted`] if a signal arrives first.
    pub(crate) async fn interruptible<T>(&mut self, work: impl Future<Output = T>) -> Result<T, Failure> {
        tokio::select! {
            biased;
            signal = self.next() => Err(Failure::Interrupted(status_of_signal(signal.as_raw()))),
            output = work => Ok(output),
        }
    }
}

/// Returns whether this process was started with SIGHUP ignored, as by `nohup`. A handler would undo that.
fn ignores_hangup() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| u128::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.is_some_and(|mask| mask & (1 << (Signal::HUP.as_raw() - 1)) != 0)
}

/// Returns the status that a shell reports for a process that `signal` has killed.
pub(super) const fn status_of_signal(signal: i32) -> u8 {
    128 | signal as u8
}

/// Runs a command with additional environment `variables`, and returns its exit status. Without `input`, the command
/// inherits standard input. If `lost` completes first, stops the command and returns that failure.
pub(super) async fn run(
    args: &ChildArgs,
    variables: &[(&str, String)],
    input: Option<Bytes>,
    signals: &mut Signals,
    lost: impl Future<Output = Failure>,
) -> Result<u8, Failure> {
    let mut child = Child::spawn(args, variables, input.is_some())?;
    let pipe = child.process.stdin.take();
    let feed = async {
        if let Some((mut pipe, input)) = pipe.zip(input) {
            // A command need not read its input. Only its exit status counts.
            let _ = pipe.write_all(&input).await;
        }
        std::future::pending().await
    };
    let (mut feed, mut lost) = (pin!(feed), pin!(lost));
    loop {
        tokio::select! {
                    // If this process was paused, the command may have finished after the loss. That must not be a
                    // success.
                    biased;
                    failure = &mut lost => {
                        child.stop(args.kill_after).await;
                        return Err(failure);
                    }
                    signal = signals.next() => child.forward(signal),
                    status = child.process.wait() => {
                        let status = status.map_err(Failure::file("wait for the command"))?;
        if signals.received.is_some() {
        // The rest of an interrupted command must not keep running after the lock is released.
        child.stop(args.kill_after).await;
        }
                        return Ok(status.signal().map_or(status.code().unwrap_or_default() as u8, status_of_signal));
                    }
                    () = &mut feed => {}
                }
    }
}

struct Child {
    process: tokio::process::Child,
    /// The command's process group, unless it shares that of this process.
    group: Option<Pid>,
}

impl Child {
    fn spawn(args: &ChildArgs, variables: &[(&str, String)], has_input: bool) -> Result<Self, Failure> {
        let (program, arguments) = args.command.split_first().expect("the caller has checked that there is a command");
        let mut command = tokio::process::Command::new(program);
        command.args(arguments).envs(variables.iter().cloned()).kill_on_drop(true);
        command.stdin(if has_input { Stdio::piped() } else { Stdio::inherit() });
        let has_group = has_input || !std::io::stdin().is_terminal();
        if has_group {
            command.process_group(0);
        }
        let process = command.spawn().map_err(|error| Failure::Spawn { program: program.into(), error })?;
        Ok(Self { group: pid(&process).filter(|_| has_group), process })
    }

    fn forward(&self, signal: Signal) {
        // A terminal sends these two to its whole foreground group, and many programs treat a second one as an abort.
        if self.group.is_some() || ![Signal::INT, Signal::QUIT].contains(&signal) {
            self.send(signal);
        }
    }

    fn send(&self, signal: Signal) {
        // The processes may have exited already.
        let _ = match (self.group, pid(&self.process)) {
            (Some(group), _) => kill_process_group(group, signal),
            (None, process) => process.map_or(Ok(()), |process| kill_process(process, signal)),
        };
    }

    /// Sends SIGTERM, and SIGKILL if any process of the command is left after `kill_after`.
    async fn stop(&mut self, kill_after: Duration) {
        self.send(Signal::TERM);
        let exited = async {
            let _ = self.process.wait().await;
            while self.group.is_some_and(|group| test_kill_process_group(group).is_ok()) {
                tokio::time::sleep(GROUP_POLL).await;
            }
        };
        if tokio::time::timeout(kill_after, exited).await.is_err() {
            self.send(Signal::KILL);
        }
    }
}

/// Returns the id of a process, or `None` once its exit status has been collected.
fn pid(process: &tokio::process::Child) -> Option<Pid> {
    Pid::from_raw(process.id()?.try_into().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signal_that_is_repeated_at_once_counts_once() {
        let now = Instant::now();
        let mut signals = Signals { listeners: Vec::new(), received: None, received_at: now };
        let sent = [(Signal::TERM, now), (Signal::TERM, now), (Signal::INT, now), (Signal::INT, now + REPEAT_WINDOW)];
        assert_eq!(sent.map(|(signal, at)| signals.record(signal, at)), [true, false, true, true]);
    }
}
