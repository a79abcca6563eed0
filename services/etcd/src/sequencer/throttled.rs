//! The queue of large commands, which keeps one user's expensive requests from occupying the sequencer.
//!
//! A command is large if an earlier attempt has exceeded the time or the result size of an ordinary one. After each,
//! its user's large commands wait for as long as it has taken. Others thus get at least half of the sequencer's time.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::Pending;
use super::batch::Work;

/// Maximum number of commands in one batch.
const TAKEN_MAX: usize = 64;

#[derive(Default)]
pub(super) struct ThrottledCommands {
    /// A user is removed once it has no commands and its pause has ended.
    users: BTreeMap<String, User>,
}

#[derive(Default)]
struct User {
    commands: VecDeque<Pending>,
    /// The monotonic time before which none of them starts.
    not_before: Duration,
}

impl Pending {
    /// Returns the user if this is a large command.
    pub(super) fn large_for(&self) -> Option<&str> {
        match &self.work {
            Work::Command(command) if command.is_large => Some(&command.user),
            _ => None,
        }
    }
}

impl ThrottledCommands {
    /// Moves the large commands out of `batch`, and appends those that may start at `now`, from each user in turn.
    /// The queue needs no limit of its own: each endpoint limits a user's commands in flight.
    pub(super) fn exchange(&mut self, batch: &mut VecDeque<Pending>, now: Duration) {
        if batch.iter().any(|pending| pending.large_for().is_some()) {
            for pending in std::mem::take(batch) {
                match pending.large_for().map(str::to_owned) {
                    Some(name) => self.users.entry(name).or_default().commands.push_back(pending),
                    None => batch.push_back(pending),
                }
            }
        }
        self.users.retain(|_, user| !user.commands.is_empty() || now < user.not_before);
        let mut ready: Vec<_> = self.users.values_mut().filter(|user| now >= user.not_before).collect();
        // The user that has waited longest goes first, because the batch may end after one command.
        ready.sort_by_key(|user| user.not_before);
        let each = TAKEN_MAX.div_ceil(ready.len().max(1));
        for _ in 0..each {
            batch.extend(ready.iter_mut().filter_map(|user| user.commands.pop_front()));
        }
    }

    /// Returns a command that has not started to the front of its user's queue.
    pub(super) fn put_back(&mut self, name: String, pending: Pending) {
        self.users.entry(name).or_default().commands.push_front(pending);
    }

    /// Records that a command of the user `name` was evaluated from `began` until `now`.
    pub(super) fn charge(&mut self, name: &str, began: Duration, now: Duration) {
        let user = self.users.entry(name.to_owned()).or_default();
        user.not_before = user.not_before.max(now) + now.saturating_sub(began);
    }

    pub(super) fn has_ready(&self, now: Duration) -> bool {
        self.users.values().any(|user| now >= user.not_before && !user.commands.is_empty())
    }

    pub(super) fn into_commands(self) -> impl Iterator<Item = Pending> {
        self.users.into_values().flat_map(|user| user.commands)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Command;

    fn command(user: &str, is_large: bool) -> Pending {
        let work = Work::Command(Command { user: user.to_owned(), is_large, ..Command::default() });
        Pending { work, deadline: Duration::MAX, reply: None, span: None }
    }

    fn users(batch: &VecDeque<Pending>) -> Vec<&str> {
        batch.iter().map(|pending| pending.large_for().unwrap_or("small")).collect()
    }

    #[test]
    fn large_commands_follow_the_others_and_users_take_turns() {
        let mut batch =
            VecDeque::from([command("a", true), command("a", true), command("b", true), command("a", false)]);
        ThrottledCommands::default().exchange(&mut batch, Duration::ZERO);
        assert_eq!(users(&batch), ["small", "a", "b", "a"]);
    }

    #[test]
    fn user_waits_for_as_long_as_its_command_has_taken() {
        let (mut large, seconds) = (ThrottledCommands::default(), Duration::from_secs);
        large.charge("a", seconds(10), seconds(13));
        let mut batch = VecDeque::from([command("a", true), command("b", true), command("a", false)]);
        large.exchange(&mut batch, seconds(15));
        assert_eq!(users(&batch), ["small", "b"]);
        assert!(!large.has_ready(seconds(15)) && large.has_ready(seconds(16)));
        batch.clear();
        large.exchange(&mut batch, seconds(16));
        assert_eq!(users(&batch), ["a"]);
    }
}
