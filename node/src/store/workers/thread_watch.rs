//! Finds hung file operations and a lack of CPU, by sampling the store's threads in `/proc`.
//!
//! RocksDB has no hook around its file operations, and most of them happen on its own threads. The kernel, however,
//! shows the system call in which each thread is blocked, and how many bytes it has transferred. A storage thread that
//! waits for work, for a lock or for a rate limit does so on a futex. One that stays blocked in any other way, and
//! transfers nothing, waits for a file. A long compaction or scan is no hang, because its bytes keep rising.
//!
//! HAZARD: a storage thread must not wait with `thread::sleep`, or on a socket. That would count as a hang.

use std::collections::BTreeMap;
use std::fs::{read_dir, read_link, read_to_string};
use std::path::{Path, PathBuf};
use std::time::Duration;

use flotilla_range::liveness::FILE_DELAY_MAX;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// The beginnings of the names of the storage threads. Store liveness tracks the log writer and the raftstore itself.
const STORAGE_THREADS: [&str; 11] = [
    "rocksdb:",
    "flusher",
    "io-",
    "read-",
    "snapshot-out",
    "hasher",
    "scrubber",
    "measurer",
    "reclaimer",
    "disk",
    "spill",
];
/// A thread that has read or written this much has made progress.
const PROGRESS_BYTES: u64 = 16 << 10;
/// So has one that has woken this often between two samples, as in a series of short syncs or deletions. That does not
/// hold for one of `SLEEPS`, in which a thread waits to retry an operation.
const PROGRESS_WAKEUPS: u64 = 10;
const SLEEPS: [libc::c_long; 4] = [libc::SYS_nanosleep, libc::SYS_clock_nanosleep, libc::SYS_ppoll, libc::SYS_pselect6];

/// The samples of the threads of this process.
#[derive(Default)]
pub(crate) struct ThreadWatch {
    /// By their directories in `/proc`.
    threads: BTreeMap<PathBuf, Thread>,
    /// The monotonic time of the last sample.
    sampled_at: Duration,
    has_logged_hang: bool,
}

#[derive(Default)]
struct Thread {
    name: String,
    /// Whether `name` has been read twice. A thread has the name of its parent at first.
    is_named: bool,
    /// The bytes that the thread had transferred when it blocked, and for how long it has been seen blocked since.
    blocked: Option<(u64, Duration)>,
    /// The total nanoseconds that the thread has waited for a CPU, and how often it has got one.
    scheduled: Option<(u64, u64)>,
    run_queue_delay: Duration,
}

impl ThreadWatch {
    pub(crate) fn new() -> Self {
        let own = Path::new("/proc/thread-self");
        if read_to_string(own.join("syscall")).is_err() || transferred_bytes(own).is_none() {
            tracing::warn!(
                "cannot read /proc/thread-self/syscall or /proc/thread-self/io; a hung file operation is detected \
                 only if it blocks the Raft log or the raftstore"
            );
        }
        Self::default()
    }

    /// Returns for how long the thread that has been blocked the longest has made no progress.
    pub(crate) fn file_delay(&self) -> Duration {
        self.threads.values().map(Thread::blocked_for).max().unwrap_or_default()
    }

    /// Returns the mean time for which the most delayed raftstore thread has recently waited for a CPU.
    pub(crate) fn run_queue_delay(&self) -> Duration {
        self.threads.values().map(|thread| thread.run_queue_delay).max().unwrap_or_default()
    }

    /// Samples the threads if that is due at the monotonic time `mono`. Never waits for a disk.
    pub(crate) fn sample(&mut self, mono: Duration) {
        if mono < self.sampled_at + SAMPLE_INTERVAL {
            return;
        }
        // A pause of the whole process is no hang.
        let elapsed = (mono - std::mem::replace(&mut self.sampled_at, mono)).min(SAMPLE_INTERVAL * 3 / 2);
        let Ok(entries) = read_dir("/proc/self/task") else { return };
        let mut known = std::mem::take(&mut self.threads);
        for dir in entries.flatten().map(|entry| entry.path()) {
            let mut thread = known.remove(&dir).unwrap_or_default();
            thread.sample(&dir, elapsed);
            self.threads.insert(dir, thread);
        }
        let hung = self.threads.iter().find(|(_, thread)| thread.blocked_for() >= FILE_DELAY_MAX);
        match (hung, std::mem::replace(&mut self.has_logged_hang, hung.is_some())) {
            (Some((dir, thread)), false) => tracing::warn!(
                thread = thread.name,
                file = awaited_file(dir).map(tracing::field::debug),
                "a file operation hangs; check the disk"
            ),
            (None, true) => tracing::info!("no file operation hangs any longer"),
            _ => {}
        }
    }
}

impl Thread {
    fn blocked_for(&self) -> Duration {
        self.blocked.map_or(Duration::ZERO, |(_, time)| time)
    }

    fn sample(&mut self, dir: &Path, elapsed: Duration) {
        if !self.is_named {
            self.is_named = !self.name.is_empty();
            self.name = read_to_string(dir.join("comm")).unwrap_or_default().trim_end().to_owned();
        }
        if self.name == "raftstore" {
            let before = std::mem::replace(&mut self.scheduled, scheduled(dir));
            let mean = |((waited, runs), (waited_before, runs_before)): ((u64, u64), (u64, u64))| {
                waited.saturating_sub(waited_before).checked_div(runs.saturating_sub(runs_before))
            };
            self.run_queue_delay = Duration::from_nanos(self.scheduled.zip(before).and_then(mean).unwrap_or(0));
        } else if STORAGE_THREADS.iter().any(|name| self.name.starts_with(name)) {
            self.blocked = self.next_blocked(dir, elapsed);
        }
    }

    fn next_blocked(&mut self, dir: &Path, elapsed: Duration) -> Option<(u64, Duration)> {
        // The file has the number of the system call and its arguments, -1 during a page fault, or "running".
        let syscall = read_to_string(dir.join("syscall")).ok()?;
        let number = syscall.split(' ').next()?.parse::<libc::c_long>().ok();
        // After a stop of the process, a wait with a timeout continues as `restart_syscall`.
        if matches!(number, Some(libc::SYS_futex | libc::SYS_restart_syscall)) {
            return None;
        }
        let bytes = transferred_bytes(dir)?;
        let earlier = std::mem::replace(&mut self.scheduled, scheduled(dir));
        let wakeups = self.scheduled.zip(earlier).map_or(0, |((_, runs), (_, before))| runs.saturating_sub(before));
        let completes_calls = wakeups >= PROGRESS_WAKEUPS && number.is_some_and(|number| !SLEEPS.contains(&number));
        match (self.blocked.filter(|(before, _)| bytes < before + PROGRESS_BYTES && !completes_calls), number) {
            (blocked, None) => blocked,
            (Some((before, time)), Some(_)) => Some((before, time + elapsed)),
            (None, Some(_)) => Some((bytes, Duration::ZERO)),
        }
    }
}

/// Returns the bytes that the thread of `dir` has read and written, including those of the page cache.
fn transferred_bytes(dir: &Path) -> Option<u64> {
    let text = read_to_string(dir.join("io")).ok()?;
    let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok());
    Some(field("rchar: ")? + field("wchar: ")?)
}

/// Returns the value for [`Thread::scheduled`].
fn scheduled(dir: &Path) -> Option<(u64, u64)> {
    let text = read_to_string(dir.join("schedstat")).ok()?;
    let mut fields = text.split_whitespace().skip(1).map(|field| field.parse().ok());
    fields.next()?.zip(fields.next()?)
}

/// Returns the file of the system call in which the thread of `dir` is blocked, if its first argument is a descriptor.
fn awaited_file(dir: &Path) -> Option<PathBuf> {
    let syscall = read_to_string(dir.join("syscall")).ok()?;
    let descriptor = u32::from_str_radix(syscall.split(' ').nth(1)?.strip_prefix("0x")?, 16).ok()?;
    read_link(format!("/proc/self/fd/{descriptor}")).ok().filter(|_| descriptor > 2)
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn only_a_thread_that_is_blocked_in_a_file_without_progress_hangs() {
        let (mut reader, mut writer) = std::io::pipe().unwrap();
        let ((send_dir, dirs), (start, started)) = (mpsc::channel(), mpsc::channel::<()>());
        let run = move || {
            send_dir.send(std::fs::canonicalize("/proc/thread-self").unwrap()).unwrap();
            started.recv().unwrap();
            reader.read_to_end(&mut Vec::new()).unwrap();
        };
        // The name is set below, so that the stores of other tests in this process ignore the thread.
        let handle = std::thread::spawn(run);
        let dir = dirs.recv().unwrap();
        let mut thread = Thread { name: "rocksdb:low".to_owned(), is_named: true, ..Thread::default() };
        let wait_in = |number: libc::c_long, bytes: u64| {
            let is_in_call = || read_to_string(dir.join("syscall")).unwrap().starts_with(&format!("{number} "));
            while transferred_bytes(&dir).unwrap() < bytes || !is_in_call() {
                std::thread::yield_now();
            }
        };
        let mut sample_in = |number, bytes| {
            wait_in(number, bytes);
            thread.sample(&dir, SAMPLE_INTERVAL);
            thread.blocked_for().as_secs()
        };
        assert_eq!([(); 3].map(|()| sample_in(libc::SYS_futex, 0)), [0, 0, 0]);
        start.send(()).unwrap();
        assert_eq!([(); 3].map(|()| sample_in(libc::SYS_read, 0)), [0, 1, 2]);
        assert!(awaited_file(&dir).unwrap().to_string_lossy().starts_with("pipe:"));
        let bytes = transferred_bytes(&dir).unwrap() + PROGRESS_BYTES;
        writer.write_all(&[0; PROGRESS_BYTES as usize]).unwrap();
        assert_eq!(sample_in(libc::SYS_read, bytes), 0);
        for count in 1..=PROGRESS_WAKEUPS {
            writer.write_all(&[0]).unwrap();
            wait_in(libc::SYS_read, bytes + count);
        }
        assert_eq!([(); 2].map(|()| sample_in(libc::SYS_read, 0)), [0, 1], "many short calls are progress");
        drop(writer);
        handle.join().unwrap();
    }
}
