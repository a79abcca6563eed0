//! Measures the time from a put to its event, with one watcher and puts at a fixed rate.
//!
//! A client cannot observe the moment of a commit, which lies between the start of the put and its acknowledgement. The
//! latency is therefore reported from both.

use std::collections::HashMap;
use std::path::Path;
use std::time::{Duration, Instant};

use etcd_client::WatchStream;
use flotilla_client::{Client, Watch};
use futures::{StreamExt, TryStreamExt, stream};

use super::comparison::Clusters;
use super::delivery::{Pending, value, wait_for};
use super::outcome::{Case, Figures, quantile_ms};
use crate::args::{ClusterArgs, Coordination as Args};
use crate::cluster;
use crate::error::BenchError;
use crate::report::versus::Side;
use crate::runner::pace::Arrivals;
use crate::runner::record::histogram;
use crate::target::{Target, Watcher};
use crate::workload::keys::{PREFIX, hash, key};

/// Number of keys over which the puts are scattered.
const KEYS: u64 = 1_000_000_000;
/// Maximum number of puts in flight.
const WRITERS: usize = 256;

/// The times of one put.
struct Put {
    number: u64,
    scheduled: Instant,
    acknowledged: Instant,
}

/// Compares the systems for each number of ranges.
pub(super) async fn measure(args: &Args, dir: &Path) -> Result<Vec<Case>, BenchError> {
    let mut clusters = Clusters::start(args, dir).await?;
    let client = Client::open(&clusters.flotilla.args()).await?;
    let (mut cases, mut current) = (Vec::new(), 1);
    for ranges in args.ranges.0.iter().copied() {
        cluster::split_evenly(&client, KEYS, current, ranges).await?;
        cluster::wait_until_settled(&mut clusters.flotilla).await?;
        current = ranges;
        let measure = async |side, cluster: &ClusterArgs| match side {
            Side::Etcd => latencies::<WatchStream>(args, cluster).await,
            Side::Flotilla | Side::Raised | Side::Previous => latencies::<Watch>(args, cluster).await,
        };
        cases.extend(clusters.compare(args.rounds, &format!("-{ranges}"), measure).await?);
    }
    Ok(cases)
}

async fn latencies<W: Watcher>(args: &Args, cluster: &ClusterArgs) -> Result<Figures, BenchError> {
    let puts_in = |time: Duration| (time.as_secs_f64() * f64::from(args.rate)).ceil() as u64;
    let warm_up = puts_in(args.warm_up);
    let count = warm_up + puts_in(args.round_duration);
    let writer = W::Writer::open(cluster).await?;
    let mut watcher = wait_for(|| "the watch to open".to_owned(), W::open(&cluster.host[0], cluster, PREFIX)).await?;
    // Dropping the pacer blocks this thread briefly, so it must outlive the arrival of the last event.
    let arrivals = Arrivals::start(args.rate);
    let (puts, received) = tokio::try_join!(write(&writer, &arrivals, count), receive(&mut watcher, count))?;

    let [mut from_send, mut from_ack, mut put_latency] = [3; 3].map(histogram);
    let micros = |from: Instant, to: Instant| to.saturating_duration_since(from).as_micros() as u64;
    for put in puts.iter().filter(|put| put.number >= warm_up) {
        from_send.saturating_record(micros(put.scheduled, received[&put.number]));
        from_ack.saturating_record(micros(put.acknowledged, received[&put.number]));
        put_latency.saturating_record(micros(put.scheduled, put.acknowledged));
    }
    Ok(vec![
        ("from_send_p50_ms", quantile_ms(&from_send, 0.5)),
        ("from_send_p99_ms", quantile_ms(&from_send, 0.99)),
        ("from_ack_p50_ms", quantile_ms(&from_ack, 0.5)),
        ("from_ack_p99_ms", quantile_ms(&from_ack, 0.99)),
        ("put_p50_ms", quantile_ms(&put_latency, 0.5)),
        ("put_p99_ms", quantile_ms(&put_latency, 0.99)),
    ])
}

/// Writes the values `0..count` at the times that `arrivals` schedules.
async fn write(writer: &impl Target, arrivals: &Arrivals, count: u64) -> Result<Vec<Put>, BenchError> {
    let due = stream::iter(0..count).filter_map(|number| async move { Some((number, arrivals.next().await?)) });
    let put = |(number, scheduled)| async move {
        writer.write(key(hash(number) % KEYS), value(number)).await?;
        Ok(Put { number, scheduled, acknowledged: Instant::now() })
    };
    due.map(put).buffer_unordered(WRITERS).try_collect().await
}

/// Returns the time at which each of the values `0..count` arrives. Fails if one is missing or repeated.
pub(super) async fn receive(watcher: &mut impl Watcher, count: u64) -> Result<HashMap<u64, Instant>, BenchError> {
    let (mut pending, mut received) = (Pending::default(), HashMap::with_capacity(count as usize));
    pending.add(count);
    while pending.count() > 0 {
        let values = wait_for(|| format!("{} of {count} events", pending.count()), watcher.next_values()).await?;
        let now = Instant::now();
        for value in values {
            received.insert(pending.deliver(&value)?, now);
        }
    }
    Ok(received)
}
