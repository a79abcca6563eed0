//! The arguments of `flotilla queue` and `flotilla topic`.

use std::time::Duration;

use clap::{Args, Subcommand};

use super::{ChildArgs, Common, Encoding, FenceArgs, WaitArgs};

/// The arguments of `flotilla queue`.
#[derive(Debug, Clone, Args)]
pub struct Queue {
    #[command(flatten)]
    pub common: Common,
    #[command(flatten)]
    pub encoding: Encoding,
    #[command(subcommand)]
    pub command: QueueCommand,
}

/// The subcommands of `flotilla queue`.
#[derive(Debug, Clone, Subcommand)]
pub enum QueueCommand {
    /// Add tasks atomically, and print their ids.
    Put {
        /// The queue's name.
        queue: String,
        /// The payload of each task, or `-` to read raw bytes from standard input.
        #[arg(required = true, value_name = "PAYLOAD")]
        payloads: Vec<String>,
        /// The time before the tasks can be claimed.
        #[arg(long, value_name = "TIME", default_value = "0s", value_parser = humantime::parse_duration)]
        delay: Duration,
        /// The number of claims after which a task becomes a dead letter.
        #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
        attempts: u32,
        #[command(flatten)]
        fences: FenceArgs,
    },
    /// Claim tasks, and print the claim, attempt and payload of each. Exits with status 1 if the wait ends first.
    Claim {
        #[command(flatten)]
        claim: ClaimArgs,
        /// Maximum number of tasks, from 1 to 256.
        #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=256))]
        limit: u32,
    },
    /// Complete claimed tasks atomically.
    Complete {
        /// The queue's name.
        queue: String,
        /// The claims, as printed by `flotilla queue claim`.
        #[arg(required = true, value_name = "CLAIM")]
        claims: Vec<String>,
        #[command(flatten)]
        fences: FenceArgs,
    },
    /// Give up a claim, so that the task is retried or becomes a dead letter.
    Fail {
        /// The queue's name.
        queue: String,
        /// The claim, as printed by `flotilla queue claim`.
        claim: String,
        /// A description of the failure, which a dead letter keeps.
        #[arg(long, value_name = "TEXT", default_value = "")]
        error: String,
        /// The delay before the next attempt. Default: 1s, doubled for each attempt up to 5m.
        #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
        retry_after: Option<Duration>,
        /// Make the task a dead letter even if it has attempts left.
        #[arg(long, conflicts_with = "retry_after")]
        permanent: bool,
    },
    /// Run a command for one task after another, with the payload on its standard input.
    ///
    /// A task is completed if the command exits with status 0, and fails otherwise. Its lease is extended while the
    /// command runs. With --max-wait or --no-wait, the worker exits when no task becomes due in that time.
    Work(Work),
    /// Count the tasks. Exits with status 1 if there are too many to count.
    Stats {
        /// The queue's name.
        queue: String,
    },
    /// List, requeue and delete the tasks that have used up their attempts.
    #[command(subcommand)]
    Dead(DeadCommand),
}

/// The arguments with which tasks are claimed.
#[derive(Debug, Clone, Args)]
pub struct ClaimArgs {
    /// The queue's name.
    pub queue: String,
    /// The time for which no other worker gets a claimed task, from 100ms to 24h.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = humantime::parse_duration)]
    pub lease: Duration,
    #[command(flatten)]
    pub wait: WaitArgs,
}

/// The arguments of `flotilla queue work`.
#[derive(Debug, Clone, Args)]
#[command(mut_arg("command", |command| command.required(true)))]
pub struct Work {
    #[command(flatten)]
    pub claim: ClaimArgs,
    /// Exit after running the command this many times. Default: no limit.
    #[arg(long, value_name = "N")]
    pub count: Option<u64>,
    #[command(flatten)]
    pub child: ChildArgs,
}

/// The subcommands of `flotilla queue dead`.
#[derive(Debug, Clone, Subcommand)]
pub enum DeadCommand {
    /// List the dead letters. Exits with status 1 if there are more than --limit.
    Ls {
        /// The queue's name.
        queue: String,
        /// Maximum number of dead letters; 0 for no limit.
        #[arg(long, value_name = "N", default_value_t = 100)]
        limit: usize,
    },
    /// Return dead letters to their queue, with all their attempts.
    Requeue(DeadLetterArgs),
    /// Delete dead letters.
    Delete(DeadLetterArgs),
}

/// The arguments that select dead letters.
#[derive(Debug, Clone, Args)]
pub struct DeadLetterArgs {
    /// The queue's name.
    pub queue: String,
    /// Task ids, as printed by `flotilla queue dead ls`. Those that are not dead letters are ignored.
    #[arg(required = true, value_name = "TASK")]
    pub tasks: Vec<String>,
}

/// The arguments of `flotilla topic`.
#[derive(Debug, Clone, Args)]
pub struct Topic {
    #[command(flatten)]
    pub common: Common,
    #[command(flatten)]
    pub encoding: Encoding,
    #[command(subcommand)]
    pub command: TopicCommand,
}

/// The subcommands of `flotilla topic`.
#[derive(Debug, Clone, Subcommand)]
pub enum TopicCommand {
    /// Append messages atomically. Only existing subscriptions receive them.
    Publish {
        /// The topic's name.
        topic: String,
        /// The payload of each message, or `-` to read raw bytes from standard input.
        #[arg(required = true, value_name = "PAYLOAD")]
        payloads: Vec<String>,
        #[command(flatten)]
        fences: FenceArgs,
    },
    /// Create a subscription, unless it exists.
    Subscribe(SubscriptionArgs),
    /// Remove a subscription, if it exists.
    Unsubscribe(SubscriptionArgs),
    /// Print a subscription's next messages, and then acknowledge them. Exits with status 1 if the wait ends first.
    Pull {
        #[command(flatten)]
        subscription: SubscriptionArgs,
        /// Maximum number of messages, from 1 to 1024.
        #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1024))]
        limit: u32,
        /// Do not acknowledge the messages, so that the next pull returns them again.
        #[arg(long)]
        no_ack: bool,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// List the subscriptions, with the number of messages that each has not acknowledged.
    Stats {
        /// The topic's name.
        topic: String,
    },
}

/// The arguments that name a subscription.
#[derive(Debug, Clone, Args)]
pub struct SubscriptionArgs {
    /// The topic's name.
    pub topic: String,
    /// The subscription's name.
    pub subscription: String,
}
