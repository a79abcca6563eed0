//! `flotilla lock` and `flotilla elect`.

use flotilla_client::{Client, Holder, LockOptions};
use serde_json::{Value, json};

use super::session::CommandSession;
use crate::args::{Elect, Encoding, Lock, SessionArgs};
use crate::failure::{Failure, Outcome};
use crate::output::{Output, print_stderr};

pub(crate) async fn lock(client: &Client, args: Lock, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    let options = LockOptions { wait: args.wait.limit(), ..LockOptions::default() };
    hold(client, &args.name, options, args.session, output).await
}

pub(crate) async fn elect(client: &Client, args: Elect, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    if let Some(value) = args.value {
        let options = LockOptions { value: value.into(), wait: args.wait.limit() };
        return hold(client, &args.name, options, args.session, output).await;
    }
    if args.observe {
        let mut observer = client.observe_lock(&args.name);
        loop {
            let (object, text) = describe(observer.next().await?.holder.as_ref());
            output.record(&object, || text)?;
        }
    }
    let leader = client.lock_state(&args.name).await?.holder;
    let (object, text) = describe(leader.as_ref());
    output.result(&object, || text)?;
    Ok(Outcome::of(leader.is_some()))
}

fn describe(leader: Option<&Holder>) -> (Value, String) {
    let Some(Holder { token, value, .. }) = leader else { return (Value::Null, "no leader".to_owned()) };
    let encoding = Encoding::default();
    let object = encoding.with_field(json!({ "token": token.to_string() }), "value", value);
    (object, format!("{token}\t{}", encoding.show(value)))
}

async fn hold(
    client: &Client,
    name: &str,
    options: LockOptions,
    args: SessionArgs,
    output: &mut Output<'_>,
) -> Result<Outcome, Failure> {
    let mut held = CommandSession::open(client, args).await?;
    // The guard outlives the session, so that closing the session is the only request that releases the lock.
    let mut guard = None;
    let outcome = async {
        guard = held.signals.interruptible(held.session.lock_with(name, options)).await??;
        let Some(guard) = &guard else {
            print_stderr(&format!("'{name}' is held by another session"));
            return Ok(Outcome::Negative);
        };
        let lost = format!("'{name}' may have another holder: its session ended, or was not renewed within --ttl");
        // After an outage, the lock can be granted before the next keepalive has succeeded.
        let confirmed = tokio::time::timeout(client.timeout(), held.session.confirmed());
        if held.signals.interruptible(confirmed).await? != Ok(true) {
            return Err(Failure::Lost(lost));
        }
        let fence = guard.fence().to_string();
        if !held.has_command() {
            output.result(&json!({ "fence": fence }), || fence.clone())?;
        }
        held.hold(&[("FLOTILLA_FENCE", fence)], guard.session().unconfirmed(), lost).await
    }
    .await;
    held.finish(outcome).await
}
