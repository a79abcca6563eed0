//! CPU profiles for `/debug/pprof/profile`, in the protobuf format that `go tool pprof` reads.
//!
//! While a profile is collected, the pprof crate interrupts running threads with `SIGPROF` and records their stacks.
//! The signal handler needs no lock or allocation that the interrupted thread could hold, provided that glibc is 2.35
//! or newer, which finds unwind tables without a lock. Between profiles, the timer is off and profiling costs nothing.

use std::time::Duration;

use pprof::ProfilerGuardBuilder;
use pprof::protos::Message;
use thiserror::Error;
use tokio::sync::Mutex;

/// Samples per second of CPU time. 99 instead of 100 avoids sampling in lockstep with work that runs every 10 ms.
const FREQUENCY: i32 = 99;
/// Maximum duration of a profile. The samples accumulate in memory, and then in a temporary file.
pub(crate) const DURATION_MAX: Duration = Duration::from_secs(300);

/// Held while a profile is collected, because the process has only one profiling timer.
static RUNNING: Mutex<()> = Mutex::const_new(());

/// A profile could not be collected.
#[derive(Debug, Error)]
pub(crate) enum ProfileError {
    #[error("another profile is being collected; retry when it has finished")]
    Busy,
    #[error("cannot collect a profile: {0}")]
    Profiler(#[from] pprof::Error),
    #[error("cannot encode the profile: {0}")]
    Encode(String),
    #[error("the profiler thread failed: {0}")]
    Thread(#[from] tokio::task::JoinError),
}

/// Profiles the process for `duration` and returns the encoded profile. Dropping the future stops the profiler.
pub(crate) async fn collect(duration: Duration) -> Result<Vec<u8>, ProfileError> {
    let _running = RUNNING.try_lock().map_err(|_| ProfileError::Busy)?;
    // Starting the profiler and building the report read symbols from the binary, which must not block the runtime.
    let start = || ProfilerGuardBuilder::default().frequency(FREQUENCY).build();
    let profiler = tokio::task::spawn_blocking(start).await??;
    tokio::time::sleep(duration).await;
    let encode = move || {
        let profile = profiler.report().build()?.pprof()?;
        profile.write_to_bytes().map_err(|error| ProfileError::Encode(error.to_string()))
    };
    tokio::task::spawn_blocking(encode).await?
}

#[cfg(test)]
mod tests {
    use std::hint::black_box;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use pprof::protos::Profile;

    use super::*;

    #[inline(never)]
    fn burn_some_time(stop: &AtomicBool) {
        let mut sum = 0_u64;
        while !stop.load(Ordering::Relaxed) {
            sum = (0..10_000).fold(sum, |sum, n| black_box(sum.wrapping_mul(31).wrapping_add(n)));
        }
    }

    /// Returns the number of samples from the burner thread, and how many of them include `burn_some_time`.
    fn burner_samples(profile: &Profile) -> (i64, i64) {
        let text = |index: i64| profile.string_table[index as usize].as_str();
        let function = |id: &u64| {
            let location = profile.location.iter().find(|location| location.id == *id).unwrap();
            text(profile.function.iter().find(|known| known.id == location.line[0].function_id).unwrap().name)
        };
        let burner = profile.sample.iter().filter(|sample| text(sample.label[0].str) == "burner");
        burner.fold((0, 0), |(all, burnt), sample| {
            let burns = sample.location_id.iter().any(|id| function(id).contains("burn_some_time"));
            (all + sample.value[0], burnt + if burns { sample.value[0] } else { 0 })
        })
    }

    #[tokio::test]
    async fn profile_names_the_busy_function_and_its_thread() {
        let (stop, time) = (Arc::new(AtomicBool::new(false)), Duration::from_secs(1));
        let burn = {
            let stop = Arc::clone(&stop);
            move || burn_some_time(&stop)
        };
        let burner = std::thread::Builder::new().name("burner".to_owned()).spawn(burn).unwrap();
        let (first, concurrent) = tokio::join!(collect(time), collect(time));
        let mut profile = Profile::parse_from_bytes(&first.unwrap()[..]).unwrap();
        // On a loaded machine, the burner may get too little CPU time during one profile.
        for _ in 0..20 {
            if burner_samples(&profile).0 > 10 {
                break;
            }
            profile = Profile::parse_from_bytes(
                &collect(time).await.expect("a profile can start once the previous one has ended")[..],
            )
            .unwrap();
        }
        stop.store(true, Ordering::Relaxed);
        burner.join().unwrap();
        assert!(matches!(concurrent, Err(ProfileError::Busy)));
        let (all, burnt) = burner_samples(&profile);
        assert!(all > 10 && burnt * 2 > all, "{burnt} of {all}");
        assert_eq!(profile.string_table[0], "");
        assert!(collect(Duration::from_millis(1)).await.is_ok(), "a profile can start once the previous one has ended");
    }
}
