//! `flotilla barrier`: barriers and double barriers.

use std::time::Duration;

use flotilla_client::Client;
use serde_json::json;

use super::session::CommandSession;
use crate::args::BarrierCommand;
use crate::failure::{Failure, Outcome};
use crate::output::{Output, print_stderr};

pub(crate) async fn run(client: &Client, command: BarrierCommand, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    let (result, succeeded, otherwise) = match command {
        BarrierCommand::Raise { name } => ("raised", client.barrier(&name).raise(None).await?, "already raised"),
        BarrierCommand::Wait { name, wait } => {
            ("passed", client.barrier(&name).wait(wait.limit()).await?, "still raised")
        }
        BarrierCommand::Lower { name } => {
            client.barrier(&name).lower().await?;
            output.result(&json!({ "lowered": true }), || "lowered".to_owned())?;
            return Ok(Outcome::Done);
        }
        BarrierCommand::Enter { name, participants, wait, session } => {
            let mut held = CommandSession::open(client, session).await?;
            let outcome = enter(&mut held, &name, participants, wait.limit()).await;
            return held.finish(outcome).await;
        }
    };
    output.result(&json!({ result: succeeded }), || if succeeded { result } else { otherwise }.to_owned())?;
    Ok(Outcome::of(succeeded))
}

async fn enter(held: &mut CommandSession, name: &str, participants: u32, wait: Duration) -> Result<Outcome, Failure> {
    let session = held.session.clone();
    let barrier = session.double_barrier(name, participants);
    if !held.signals.interruptible(barrier.enter(wait)).await?? {
        print_stderr(&format!("not all {participants} participants have entered '{name}'"));
        return Ok(Outcome::Negative);
    }
    let lost = format!("the others may have left '{name}': this session ended, or was not renewed within --ttl");
    let outcome = if held.has_command() { held.hold(&[], session.unconfirmed(), lost).await? } else { Outcome::Done };
    if held.signals.received.is_none() {
        held.signals.interruptible(barrier.leave(Duration::MAX)).await??;
    }
    Ok(outcome)
}
