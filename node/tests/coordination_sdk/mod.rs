//! The SDK's wrappers and the commands for watches, coordination and messaging, against real nodes.

mod cli;
#[expect(dead_code, reason = "the tests do not call `main`")]
#[path = "../../../client/examples/coordination.rs"]
mod example;
mod failover;
mod recipes;
mod watch;

use std::time::Duration;

use flotilla_client::{Client, Error, Event, Reason, Watch};

use crate::test_node::{eventually, soon};

/// The TTL of sessions that must not expire. It is longer than any wait of a test.
const LONG_TTL: Duration = Duration::from_secs(3600);

/// Reads from a watch until it has returned at least `count` events.
async fn events(watch: &mut Watch, count: usize) -> Vec<Event> {
    let read = async {
        let mut events = Vec::new();
        while events.len() < count {
            events.extend(watch.next().await.unwrap().events);
        }
        events
    };
    soon("the events of a watch", read).await
}

async fn wait_for_waiters(client: &Client, lock: &str, count: u32) {
    eventually("a lock's queue", async || (client.lock_state(lock).await.ok()?.waiters == count).then_some(())).await;
}

fn reason<T>(result: Result<T, Error>) -> Option<Reason> {
    result.err()?.reason()
}
