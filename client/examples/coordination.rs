//! A tour of coordination in the Rust SDK: a watch, a session, an election with a fence, a queue and a topic.
//!
//! Usage: `cargo run --release -p flotilla-client --example coordination -- [HOST:PORT [CERTS_DIR]]`

#![expect(clippy::print_stdout, reason = "the example prints its results")]

use std::time::Duration;

use flotilla_client::{Batch, ClaimOptions, Client, Error, NewTask, Options, Span, TxnOptions, WatchOptions};

#[tokio::main]
async fn main() -> Result<(), Error> {
    let address = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:26257".to_owned());
    let options = std::env::args().nth(2).map_or_else(Options::insecure, |dir| Options::secure(dir, "root"));
    tour(Client::connect([address], options).await?).await
}

pub(crate) async fn tour(client: Client) -> Result<(), Error> {
    let mut watch = client.watch(Span::prefix("tour/"), WatchOptions::default()).await?;

    // The SDK keeps a session alive. Its keys are deleted when it ends.
    let session = client.session(Duration::from_secs(10)).await?;
    client.owned_by(&session).put("tour/worker", "online").await?;

    // A fenced write commits only while its lock is held.
    let leader = session.campaign("tour/leader", "10.0.0.7:8080").await?;
    let fenced = client.fenced(leader.fence());
    fenced.queue("tour/invoices").enqueue([NewTask::new("invoice 7")]).await?;
    leader.release().await?;
    if let Err(Error::Rejected { reason, .. }) = fenced.put("tour/sent", "by a former leader").await {
        println!("a write after resigning: {reason}");
    }

    // One transaction completes a task, stores its result and publishes a message.
    let audit = client.topic("tour/events").subscription("audit");
    audit.create().await?;
    for task in &client.queue("tour/invoices").claim(ClaimOptions::default()).await? {
        let process = client.run(TxnOptions::default(), |txn| async move {
            txn.complete("tour/invoices", [task.claim.clone()]).await?;
            txn.put("tour/sent", task.payload.clone()).await?;
            txn.publish("tour/events", [task.payload.clone()]).await
        });
        process.await?;
    }
    for message in audit.pull(10, Duration::from_secs(5)).await? {
        println!("message: {:?}", message.payload);
        audit.acknowledge(message.offset..=message.offset, Batch::new()).await?;
    }
    audit.remove().await?;
    session.close().await?;

    // The watch returns every change in order. Once a timestamp is resolved, no change up to it is missing.
    let last = client.delete("tour/sent").await?;
    while watch.cursor().resolved().is_none_or(|resolved| resolved < last) {
        for event in watch.next().await?.events {
            println!("change: {:?} = {:?}", event.key, event.value);
        }
    }
    Ok(())
}
