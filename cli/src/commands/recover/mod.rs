//! `flotilla recover`: plans, applies and verifies the recovery from a lost quorum.

mod document;

use std::io::IsTerminal as _;
use std::time::{Duration, Instant};

use flotilla_client::Client;
use flotilla_proto::v1;
use serde_json::json;

use self::document::PlanDocument;
use crate::args::RecoverCommand;
use crate::failure::{Failure, Outcome};
use crate::output::{Output, counted, print_stderr};

const VERIFY_INTERVAL: Duration = Duration::from_secs(1);

const NEXT_STEPS: &str = "next steps:
  1. Start the gateways again, and add new nodes. Until then, a recovered range may have only one replica.
  2. Resolve what is listed as 'to do'. `flotilla events --kind repair` lists it again.
  3. Take a new full backup. Incremental backups cannot build on one from before the recovery.";

pub(crate) async fn run(client: &Client, command: RecoverCommand, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    match command {
        RecoverCommand::Plan { remove, output: file } => {
            let plan = PlanDocument::new(client, &client.plan_recovery(&remove).await?).await;
            file.as_deref().map_or(Ok(()), |file| plan.save(file))?;
            let next = match file {
                Some(file) => format!("stop all gateways and run `flotilla recover apply {}`", file.display()),
                None => "repeat this command with --output FILE".to_owned(),
            };
            output.result(plan.json(), || format!("{}\n\nNothing was changed. To continue, {next}.", plan.text()))?;
            Ok(Outcome::Done)
        }
        RecoverCommand::Apply { file, yes, wait } => {
            let plan = PlanDocument::load(&file)?;
            if !yes {
                confirm(&plan).await?;
            }
            client.apply_recovery(plan.encoded()?).await?;
            if !output.json {
                print_stderr("the lost nodes are removed; waiting for the other nodes to restart and repair the data");
            }
            let outcome = verify(client, wait, output).await?;
            if outcome == Outcome::Done && !output.json {
                print_stderr(NEXT_STEPS);
            }
            Ok(outcome)
        }
        RecoverCommand::Verify { wait } => verify(client, wait.unwrap_or_default(), output).await,
    }
}

async fn confirm(plan: &PlanDocument) -> Result<(), Failure> {
    if !std::io::stdin().is_terminal() {
        return Err(Failure::Usage("a recovery cannot be undone; confirm it on a terminal, or pass --yes".to_owned()));
    }
    print_stderr(&format!("{}\n\nThis cannot be undone. Type 'yes' to apply the plan:", plan.text()));
    match tokio::task::spawn_blocking(|| std::io::stdin().lines().next()).await {
        Ok(Some(Ok(line))) if line.trim() == "yes" => Ok(()),
        _ => Err(Failure::Usage("the plan was not confirmed; nothing was changed".to_owned())),
    }
}

async fn verify(client: &Client, wait: Duration, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    let started = Instant::now();
    let v1::VerifyRecoveryResponse { problem, ranges, repairs_made, repairs_needed } = loop {
        let verified = client.verify_recovery().await.map_err(Failure::from);
        // Requests fail in many ways while the nodes restart. Only a denial will not go away.
        let is_final = verified.as_ref().map_or_else(|failure| failure.status() == 3, |state| state.problem.is_none());
        if is_final || started.elapsed() >= wait {
            break verified?;
        }
        tokio::time::sleep(VERIFY_INTERVAL).await;
    };
    let result = json!({
        "complete": problem.is_none(),
        "ranges": ranges,
        "problem": problem,
        "repaired": repairs_made,
        "to_do": repairs_needed,
    });
    output.result(&result, || {
        let summary = match &problem {
            None => format!("complete: all {} are available", counted(ranges, "range")),
            Some(problem) => format!("not complete: {problem}"),
        };
        let made = repairs_made.iter().map(|repair| format!("repaired: {repair}"));
        let needed = repairs_needed.iter().map(|repair| format!("to do: {repair}"));
        [summary].into_iter().chain(made).chain(needed).collect::<Vec<_>>().join("\n")
    })?;
    Ok(Outcome::of(problem.is_none()))
}
