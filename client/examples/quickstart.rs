//! A tour of the Rust SDK: put, get, transactions, ambiguous results and causality tokens.
//!
//! Usage: `cargo run --release -p flotilla-client --example quickstart -- [HOST:PORT [CERTS_DIR]]`

#![expect(clippy::print_stdout, reason = "the example prints its results")]

use flotilla_client::{Batch, Branch, Client, Error, Options, Transact, Txn, TxnOptions};

type AnyError = Box<dyn std::error::Error + Send + Sync>;

#[tokio::main]
async fn main() -> Result<(), AnyError> {
    let address = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:26257".to_owned());
    let options = std::env::args().nth(2).map_or_else(Options::insecure, |dir| Options::secure(dir, "root"));
    let client = Client::connect([address], options).await?;

    // Single-key operations are linearizable.
    client.put("rust/greeting", "hello").await?;
    if let Some(found) = client.get("rust/greeting").await? {
        println!("greeting = {:?}, written at {}", found.value, found.written_at);
    }

    // A conditional transaction takes one request. This one opens two accounts unless the first exists.
    let open = Transact::new()
        .compare("rust/alice", None)
        .success(Branch::new().put("rust/alice", "100").put("rust/bob", "0"));
    println!("accounts opened: {}", client.transact(open).await?.succeeded);

    // An interactive transaction. `run` commits it, and reruns the closure after a conflict.
    let transfer = client
        .run(TxnOptions::default(), |txn| async move {
            let (alice, bob) = (lock_balance(&txn, "rust/alice").await?, lock_balance(&txn, "rust/bob").await?);
            txn.put("rust/alice", (alice - 30).to_string()).await?;
            txn.put("rust/bob", (bob + 30).to_string()).await?;
            Ok::<_, AnyError>(alice - 30)
        })
        .await?;
    println!(
        "alice has {} after {} attempt(s), committed at {}",
        transfer.value, transfer.attempts, transfer.timestamp
    );

    // The commit timestamp is a causality token: a transaction that presents it is ordered after the transfer.
    let after_transfer = TxnOptions { causality_token: Some(transfer.timestamp), ..TxnOptions::default() };
    let bob = client.run(after_transfer, |txn| async move { txn.get("rust/bob").await }).await?;
    println!("bob has {:?}", bob.value.map(|found| found.value));

    // The SDK retries until its timeout. If the outcome is still unknown then, repeat the write with the same id.
    let visits = match client.increment("rust/visits", 1).await {
        Err(Error::Ambiguous { request_id: Some(id), .. }) => client.resuming(id).increment("rust/visits", 1).await?,
        result => result?,
    };
    println!("visits = {visits}");

    // A rejected request had no effect. Branch on its reason, never on its message.
    if let Err(Error::Rejected { reason, message, .. }) = client.increment("rust/greeting", 1).await {
        println!("{reason}: {message}");
    }

    let keys = ["rust/greeting", "rust/alice", "rust/bob", "rust/visits"];
    client.batch(keys.into_iter().fold(Batch::new(), Batch::delete)).await?;
    Ok(())
}

/// Locks an account until the transaction ends, and returns its balance.
async fn lock_balance(txn: &Txn, account: &'static str) -> Result<i64, AnyError> {
    let found = txn.get_for_update(account).await?.ok_or("no such account")?;
    Ok(std::str::from_utf8(&found.value)?.parse()?)
}
