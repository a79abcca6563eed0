//! The client commands of the `flotilla` binary, which [`Command`] lists.
//!
//! The binary embeds [`Command`] in its argument parser and passes it to [`run`]. Results go to standard output, as
//! text or, with `--json`, as JSON. Errors and hints go to standard error.

mod cert;
mod cluster;
mod coordination;
mod debug_zip;
mod etcd;
mod key_names;
mod kv;
mod node;
mod placement;
mod protection;
mod recover;
mod startup;
mod system;
mod txn;

use std::io::Write;
use std::pin::Pin;
use std::process::ExitCode;
use std::time::Duration;

use flotilla_client::{Client, Discovery, Options};

use crate::args::{
    Cert, Command, DebugCommand, Etcd, EtcdCommand, Kv, KvCommand, Node, NodeCommand, Placement, PlacementCommand,
    Queue, QueueCommand, Range, RangeCommand, User, UserCommand,
};
use crate::failure::{self, Failure, Outcome};
use crate::output::{Output, print_stderr};

#[cfg(any(test, feature = "fuzzing"))]
pub use kv::fuzz;
pub use placement::whatif::Planner;

/// How long a command retries while all addresses refuse its connections. It is short so that a wrong address is
/// reported quickly.
const REFUSED_WAIT: Duration = Duration::from_secs(5);
/// The default timeout of `range merge`, which may have to copy every replica of a range first.
const MERGE_TIMEOUT: Duration = Duration::from_secs(600);

/// Runs a command, prints its result or error, and returns the exit status. `planner` serves `placement plan`.
///
/// | status | meaning |
/// |---|---|
/// | 0 | success |
/// | 1 | a negative or incomplete result: key not found, comparison failed, replicas differ, output truncated |
/// | 2 | invalid usage, or the command failed |
/// | 3 | the user is not authenticated, or lacks a permission |
/// | 141 | the reader closed the pipe before it had all keys and values |
///
/// A command that runs another program, such as `lock`, returns that program's status.
pub fn run(command: Command, planner: Planner) -> Pin<Box<dyn Future<Output = ExitCode>>> {
    // An `async fn` is compiled again in each crate that awaits it. A boxed future is compiled only here.
    Box::pin(async move {
        let to = &mut std::io::stdout();
        let outcome = match command {
            Command::Placement(Placement { common, command: PlacementCommand::Plan { topology, losses, compare } }) => {
                placement::whatif::plan(
                    planner,
                    &topology,
                    &losses.lose,
                    compare,
                    &mut Output { to, json: common.json },
                )
            }
            command => execute(command, to).await,
        };
        exit_status(outcome)
    })
}

/// Runs a `flotilla cert` command like [`run`]. Blocks on disk I/O.
pub fn run_cert(command: Cert) -> ExitCode {
    exit_status(cert::execute(command, &mut std::io::stdout()))
}

/// Prints the error of a command, if there is one, and returns the exit status.
fn exit_status(outcome: Result<Outcome, Failure>) -> ExitCode {
    match outcome {
        Ok(Outcome::Done) => ExitCode::SUCCESS,
        Ok(Outcome::Negative) => ExitCode::FAILURE,
        Ok(Outcome::Exited(status)) => ExitCode::from(status),
        Err(failure) => {
            if !matches!(failure, Failure::Closed | Failure::Interrupted(_)) {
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
    // This one uses only the etcd API, and so needs neither --host nor its credentials.
    if let Command::Etcd(Etcd { command: EtcdCommand::Export(args), .. }) = &command {
        return etcd::export::run(args, common.timeout(), &mut Output { to, json: common.json }).await;
    }
    // For these commands, --password-file contains the new password and not the caller's.
    let sets_password = matches!(
        &command,
        Command::User(User { command: UserCommand::Create { .. } | UserCommand::SetPassword { .. }, .. })
    );
    let new_password_file = common.security.password_file.take_if(|_| sets_password);
    // Node discovery pays off only for commands that send many requests. A decommission needs it, because it may remove
    // the node that --host names. Commands that run indefinitely must outlast the node that they started with.
    let needs_discovery = matches!(
        &command,
        Command::Kv(Kv { command: KvCommand::Import(_) | KvCommand::Export(_), .. })
            | Command::Node(Node { command: NodeCommand::Decommission { .. }, .. })
            | Command::Etcd(Etcd { command: EtcdCommand::Import(_) | EtcdCommand::Drop { .. }, .. })
            | Command::Backup(_)
            | Command::Restore(_)
            | Command::Standby(_)
            | Command::Watch(_)
            | Command::Lock(_)
            | Command::Elect(_)
            | Command::Group(_)
            | Command::Barrier(_)
            | Command::Queue(Queue { command: QueueCommand::Work(_), .. })
    );
    let discovery = if needs_discovery { common.discovery } else { Discovery::Never };
    // `ready` needs no credentials, so it must not prompt for a password.
    let mut options = match &command {
        Command::Ready(_) => Options::new(common.security.security()?),
        _ => common.security.options()?,
    };
    let is_merge = matches!(command, Command::Range(Range { command: RangeCommand::Merge { .. }, .. }));
    let timeout = if is_merge { common.timeout.unwrap_or(MERGE_TIMEOUT) } else { common.timeout() };
    (options.timeout, options.hard_timeout) = (timeout, common.timeout.is_some());
    (options.discovery, options.refused_wait) = (discovery, Some(REFUSED_WAIT));
    let connect = || Client::connect(&common.host, options.clone());
    let mut output = Output { to, json: common.json };
    let outcome = match command {
        Command::Kv(kv) => kv::run(&connect().await?, kv, &mut output).await,
        Command::Watch(watch) => coordination::watch::run(&connect().await?, &watch, &mut output).await,
        Command::Lock(lock) => coordination::lock::lock(&connect().await?, lock, &mut output).await,
        Command::Elect(elect) => coordination::lock::elect(&connect().await?, elect, &mut output).await,
        Command::Queue(queue) => coordination::queue::run(&connect().await?, queue, &mut output).await,
        Command::Topic(topic) => coordination::topic::run(&connect().await?, topic, &mut output).await,
        Command::Group(group) => coordination::group::run(&connect().await?, group.command, &mut output).await,
        Command::Barrier(barrier) => coordination::barrier::run(&connect().await?, barrier.command, &mut output).await,
        Command::Etcd(args) => etcd::run(&connect().await?, args.command, timeout, &mut output).await,
        Command::Node(node) => node::run(&connect().await?, &options, node.command, &mut output).await,
        Command::Recover(recover) => recover::run(&connect().await?, recover.command, &mut output).await,
        Command::Range(range) => cluster::range(&connect().await?, range.encoding, range.command, &mut output).await,
        Command::Placement(placement) => placement::run(&connect().await?, placement.command, &mut output).await,
        Command::Policy(policy) => {
            placement::policy::run(&connect().await?, policy.encoding, policy.command, &mut output).await
        }
        Command::Txn(txn) => txn::run(&connect().await?, &txn.command, &mut output).await,
        Command::Backup(backup) => system::backup::run(&connect().await?, backup.command, &mut output).await,
        Command::Restore(restore) => system::backup::restore(&connect().await?, restore, &mut output).await,
        Command::Standby(standby) => system::backup::standby(&connect().await?, standby.command, &mut output).await,
        Command::Protection(protection) => {
            protection::run(&connect().await?, protection.encoding, protection.command, &mut output).await
        }
        Command::Debug(debug) => match debug.command {
            DebugCommand::Checksum { range } => cluster::checksum(&connect().await?, range, &mut output).await,
            DebugCommand::Zip(zip) => debug_zip::run(&zip, &common, &options, &mut output).await,
        },
        Command::Settings(settings) => system::settings::run(&connect().await?, settings.command, &mut output).await,
        Command::Version(version) => system::version::run(&connect().await?, version.command, &mut output).await,
        Command::Jobs(jobs) => system::jobs::run(&connect().await?, jobs.command, &mut output).await,
        Command::Events(events) => system::events::run(&connect().await?, events, &mut output).await,
        Command::Init(init) => startup::init(&init, &options, &mut output).await,
        Command::Ready(ready) => startup::ready(&ready, &options, &mut output).await,
        Command::Status(status) => cluster::status(&connect().await?, status.check, &mut output).await,
        Command::User(user) => {
            system::users::user(&connect().await?, user.command, new_password_file.as_deref(), &mut output).await
        }
        Command::Role(role) => system::users::role(&connect().await?, role.command, &mut output).await,
        Command::Token(token) => system::users::token(&connect().await?, token.command, &mut output).await,
        Command::Grant(grant) => {
            system::users::grant(&connect().await?, &grant.privilege, &grant.to, &mut output).await
        }
        Command::Revoke(revoke) => {
            system::users::revoke(&connect().await?, &revoke.privilege, &revoke.from, &mut output).await
        }
    };
    let outcome = outcome?;
    match failure::printed(output.to.flush()) {
        Ok(()) | Err(Failure::Closed) => Ok(outcome),
        Err(failure) => Err(failure),
    }
}
