//! `/debug/pprof/profile`: where the process spends its CPU time, in the format of `go tool pprof` and its relatives.
//!
//! While a profile is taken, a signal interrupts the threads that work, a hundred times in each second of CPU time, and notes who called
//! whom. The handler takes no lock and no memory that the interrupted thread may be in the middle of: stacks are unwound with
//! tables that glibc (2.35 or newer) finds without a lock. Otherwise nothing is there, no timer and no handler.

use std::collections::HashMap;
use std::time::{Duration, SystemTime};

use pprof::{ProfilerGuardBuilder, Report};
use prost::Message;
use thiserror::Error;
use tokio::sync::Mutex;

/// Samples in a second of CPU time. Not a hundred: what the process itself does every ten milliseconds would always be met, or never.
const FREQUENCY: i32 = 99;
/// Longest profile. What it has seen is kept in memory, and then in a file.
pub(crate) const TIME_MAX: Duration = Duration::from_secs(300);

/// One at a time: they would share the timer.
static RUNNING: Mutex<()> = Mutex::const_new(());

/// There is no profile.
#[derive(Debug, Error)]
pub(crate) enum ProfileError {
    #[error("another profile is being taken: come again when it is done")]
    Busy,
    #[error("take a profile: {0}")]
    Profiler(#[from] pprof::Error),
    #[error("take a profile: {0}")]
    Thread(#[from] tokio::task::JoinError),
}

/// Watches the process for so long. Who drops the future ends the profile.
pub(crate) async fn take(time: Duration) -> Result<Vec<u8>, ProfileError> {
    let _only = RUNNING.try_lock().map_err(|_| ProfileError::Busy)?;
    // To begin and to end read the program's file, for the names of its functions: nothing for a thread that has sockets to serve.
    let start = || ProfilerGuardBuilder::default().frequency(FREQUENCY).build();
    let profiler = tokio::task::spawn_blocking(start).await??;
    let began = SystemTime::now();
    tokio::time::sleep(time).await;
    let encoded = tokio::task::spawn_blocking(move || {
        let report = profiler.report().build()?;
        Ok::<_, pprof::Error>(profile(&report, began, time).encode_to_vec())
    });
    Ok(encoded.await??)
}

/// A report as a message. A function is told once, however often it was met.
fn profile(report: &Report, began: SystemTime, time: Duration) -> Profile {
    let mut profile = Profile::default();
    let mut names = Names::default();
    let count = ValueType { kind: names.index("samples"), unit: names.index("count") };
    let cpu = ValueType { kind: names.index("cpu"), unit: names.index("nanoseconds") };
    let thread = names.index("thread");
    let period = 1_000_000_000 / i64::from(FREQUENCY);
    let mut functions: HashMap<i64, u64> = HashMap::new();
    for (stack, samples) in &report.data {
        let symbols = stack.frames.iter().flatten().map(|symbol| names.index(&symbol.name()));
        let location_id = symbols.map(|name| {
            let next = functions.len() as u64 + 1;
            *functions.entry(name).or_insert_with(|| {
                profile.function.push(Function { id: next, name, system_name: name });
                profile.location.push(Location { id: next, line: vec![Line { function_id: next }] });
                next
            })
        });
        let location_id = location_id.collect();
        let samples = i64::try_from(*samples).unwrap_or(i64::MAX);
        let label = vec![Label { key: thread, text: names.index(&stack.thread_name_or_id()) }];
        profile.sample.push(Sample { location_id, value: vec![samples, samples.saturating_mul(period)], label });
    }
    let nanos = |time: Duration| i64::try_from(time.as_nanos()).unwrap_or(i64::MAX);
    profile.sample_type = vec![count, cpu];
    profile.period_type = Some(cpu);
    profile.period = period;
    profile.time_nanos = nanos(began.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default());
    profile.duration_nanos = nanos(time);
    profile.string_table = names.all;
    profile
}

/// Every text of a profile, told once. The first is always empty.
struct Names {
    all: Vec<String>,
    known: HashMap<String, i64>,
}

impl Default for Names {
    fn default() -> Self {
        Self { all: vec![String::new()], known: HashMap::from([(String::new(), 0)]) }
    }
}

impl Names {
    fn index(&mut self, name: &str) -> i64 {
        if let Some(known) = self.known.get(name) {
            return *known;
        }
        let next = i64::try_from(self.all.len()).unwrap_or(i64::MAX);
        self.all.push(name.to_owned());
        self.known.insert(name.to_owned(), next);
        next
    }
}

// What is needed of google/pprof's `proto/profile.proto`. Texts are places in `string_table`.

#[derive(Clone, PartialEq, Message)]
struct Profile {
    #[prost(message, repeated, tag = "1")]
    sample_type: Vec<ValueType>,
    #[prost(message, repeated, tag = "2")]
    sample: Vec<Sample>,
    #[prost(message, repeated, tag = "4")]
    location: Vec<Location>,
    #[prost(message, repeated, tag = "5")]
    function: Vec<Function>,
    #[prost(string, repeated, tag = "6")]
    string_table: Vec<String>,
    #[prost(int64, tag = "9")]
    time_nanos: i64,
    #[prost(int64, tag = "10")]
    duration_nanos: i64,
    #[prost(message, optional, tag = "11")]
    period_type: Option<ValueType>,
    #[prost(int64, tag = "12")]
    period: i64,
}

#[derive(Clone, Copy, PartialEq, Eq, Message)]
struct ValueType {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(int64, tag = "2")]
    unit: i64,
}

#[derive(Clone, PartialEq, Message)]
struct Sample {
    /// The innermost function first.
    #[prost(uint64, repeated, tag = "1")]
    location_id: Vec<u64>,
    #[prost(int64, repeated, tag = "2")]
    value: Vec<i64>,
    #[prost(message, repeated, tag = "3")]
    label: Vec<Label>,
}

#[derive(Clone, Copy, PartialEq, Eq, Message)]
struct Label {
    #[prost(int64, tag = "1")]
    key: i64,
    #[prost(int64, tag = "2")]
    text: i64,
}

#[derive(Clone, PartialEq, Message)]
struct Location {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(message, repeated, tag = "4")]
    line: Vec<Line>,
}

#[derive(Clone, Copy, PartialEq, Eq, Message)]
struct Line {
    #[prost(uint64, tag = "1")]
    function_id: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Message)]
struct Function {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(int64, tag = "2")]
    name: i64,
    #[prost(int64, tag = "3")]
    system_name: i64,
}

#[cfg(test)]
mod tests {
    use std::hint::black_box;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    #[inline(never)]
    fn burn_some_time(enough: &AtomicBool) {
        let mut sum = 0_u64;
        while !enough.load(Ordering::Relaxed) {
            sum = (0..10_000).fold(sum, |sum, n| black_box(sum.wrapping_mul(31).wrapping_add(n)));
        }
    }

    /// How often the thread was met that burns time, and how often of these in the function that does it.
    fn met(profile: &Profile) -> (i64, i64) {
        let text = |index: i64| profile.string_table[index as usize].as_str();
        let function = |id: &u64| {
            let location = profile.location.iter().find(|location| location.id == *id).unwrap();
            text(profile.function.iter().find(|known| known.id == location.line[0].function_id).unwrap().name)
        };
        let burner = profile.sample.iter().filter(|sample| text(sample.label[0].text) == "burner");
        burner.fold((0, 0), |(all, burnt), sample| {
            let burns = sample.location_id.iter().any(|id| function(id).contains("burn_some_time"));
            (all + sample.value[0], burnt + if burns { sample.value[0] } else { 0 })
        })
    }

    #[tokio::test]
    async fn it_names_the_function_that_takes_the_time_and_its_thread() {
        let (enough, time) = (Arc::new(AtomicBool::new(false)), Duration::from_secs(1));
        let burn = {
            let enough = Arc::clone(&enough);
            move || burn_some_time(&enough)
        };
        let burner = std::thread::Builder::new().name("burner".to_owned()).spawn(burn).unwrap();
        let (taken, refused) = tokio::join!(take(time), take(time));
        let mut profile = Profile::decode(&taken.unwrap()[..]).unwrap();
        // Others may have had the processor, but not for so long.
        for _ in 0..20 {
            if met(&profile).0 > 10 {
                break;
            }
            profile = Profile::decode(&take(time).await.expect("the next one may")[..]).unwrap();
        }
        enough.store(true, Ordering::Relaxed);
        burner.join().unwrap();
        assert!(matches!(refused, Err(ProfileError::Busy)));
        let (all, burnt) = met(&profile);
        assert!(all > 10 && burnt * 2 > all, "{burnt} of {all}");
        assert_eq!(profile.string_table[0], "");
        assert!(take(Duration::from_millis(1)).await.is_ok(), "the next one may");
    }
}
