//! The client commands of the `flotilla` binary, which [`Command`] lists.
//!
//! The binary embeds [`Command`] in its argument parser and passes it to [`run`]. Results go to standard output, as
//! text or, with `--json`, as JSON. Errors and hints go to standard error.

mod args;
mod cert;
mod cluster;
mod encoding;
mod export;
mod failure;
mod import;
mod kv;
mod node;
mod output;
mod placement;
mod progress;
mod protection;
mod rows;
mod system;
mod txn;

use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

pub use args::{Cert, Command, Common, SecurityArgs};
pub use failure::{Failure, Outcome};
pub use placement::whatif::{PlannedLayout, Planner};

use crate::{Client, Options};
use args::{Kv, KvCommand, Node, NodeCommand, Placement, PlacementCommand, User, UserCommand};
use output::{Output, print_stderr};

/// Timeout for reaching the first node. It is short so that a wrong address is reported quickly.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs a command, prints its result or error, and returns the exit status. `planner` serves `placement plan`.
///
/// | status | meaning |
/// |---|---|
/// | 0 | success |
/// | 1 | a negative or incomplete result: key not found, comparison failed, replicas differ, output truncated |
/// | 2 | invalid usage, or the command failed |
pub async fn run(command: Command, planner: Planner) -> ExitCode {
    let to = &mut std::io::stdout();
    let outcome = match command {
        Command::Placement(Placement { common, command: PlacementCommand::Plan { topology, losses } }) => {
            placement::whatif::plan(planner, &topology, &losses.lose, &mut Output { to, json: common.json })
        }
        command => execute(command, to).await,
    };
    exit_status(outcome)
}

/// Runs a `flotilla cert` command like [`run`]. Blocks on disk I/O.
#[must_use]
pub fn run_cert(command: Cert) -> ExitCode {
    exit_status(cert::execute(command, &mut std::io::stdout()))
}

/// Prints the error of a command, if there is one, and returns the exit status.
fn exit_status(outcome: Result<Outcome, Failure>) -> ExitCode {
    match outcome {
        Ok(Outcome::Done) => ExitCode::SUCCESS,
        Ok(Outcome::Negative) => ExitCode::FAILURE,
        Err(failure) => {
            if !matches!(failure, Failure::Closed) {
                print_stderr(&format!("error: {failure}"));
            }
            if let Some(hint) = failure.hint() {
                print_stderr(&format!("hint: {hint}"));
            }
            ExitCode::from(failure.status())
        }
    }
}

/// Runs a command against a cluster, and writes its result to `to`.
///
/// # Errors
/// Returns a [`Failure`] if the command failed or its result is incomplete.
pub async fn execute(command: Command, to: &mut (dyn Write + Send)) -> Result<Outcome, Failure> {
    let mut common = command.common().clone();
    // For these commands, --password-file contains the new password and not the caller's.
    let sets_password = matches!(
        &command,
        Command::User(User { command: UserCommand::Create { .. } | UserCommand::SetPassword { .. }, .. })
    );
    let new_password_file = common.security.password_file.take_if(|_| sets_password);
    // Node discovery pays off only for commands that send many requests. A decommission needs it, because it may remove
    // the node that --host names.
    let discover_nodes = matches!(
        &command,
        Command::Kv(Kv { command: KvCommand::Import(_) | KvCommand::Export(_), .. })
            | Command::Node(Node { command: NodeCommand::Decommission { .. }, .. })
    );
    let timeout = CONNECT_TIMEOUT.min(common.timeout);
    let options = Options { timeout, discover_nodes, ..common.security.options()? };
    let client = Client::connect(common.host, options).await?.with_timeout(common.timeout);
    let mut output = Output { to, json: common.json };
    let outcome = match command {
        Command::Kv(kv) => kv::run(&client, kv, &mut output).await,
        Command::Node(node) => node::run(&client, node.command, &mut output).await,
        Command::Range(range) => cluster::range(&client, range.encoding, range.command, &mut output).await,
        Command::Placement(placement) => placement::run(&client, placement.command, &mut output).await,
        Command::Policy(policy) => placement::policy::run(&client, policy.encoding, policy.command, &mut output).await,
        Command::Txn(txn) => txn::run(&client, &txn.command, &mut output).await,
        Command::Protection(protection) => {
            protection::run(&client, protection.encoding, protection.command, &mut output).await
        }
        Command::Debug(debug) => cluster::debug(&client, &debug.command, &mut output).await,
        Command::Settings(settings) => system::settings::run(&client, settings.command, &mut output).await,
        Command::User(user) => {
            system::users::user(&client, user.command, new_password_file.as_deref(), &mut output).await
        }
        Command::Role(role) => system::users::role(&client, role.command, &mut output).await,
        Command::Grant(grant) => system::users::grant(&client, &grant.privilege, &grant.to, &mut output).await,
        Command::Revoke(revoke) => system::users::revoke(&client, &revoke.privilege, &revoke.from, &mut output).await,
        Command::Jobs(jobs) => system::jobs::run(&client, jobs.command, &mut output).await,
        Command::Events(events) => system::events::run(&client, events, &mut output).await,
        Command::Init(init) => cluster::init(&client, &init.settings, &mut output).await,
        Command::Status(_) => cluster::status(&client, &mut output).await,
    };
    let outcome = outcome?;
    match failure::printed(output.to.flush()) {
        Ok(()) | Err(Failure::Closed) => Ok(outcome),
        Err(failure) => Err(failure),
    }
}
