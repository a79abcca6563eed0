//! Admin commands: splits, leadership transfers, replica changes, successor lists and consistency checks.
//!
//! Splits and replica changes name the descriptor generation that they are based on, and the range rejects them if it
//! has changed. They are therefore safe to retry: after an ambiguous result, the current descriptor shows what
//! happened.

use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{Admin, CheckId, Command, ConfTarget, Key, RangeDescriptor, RangeId, Reply, StoreId};
use futures::future::BoxFuture;

use crate::router::send::{Action, OVERLOAD_RETRIES, Target};
use crate::{KvError, Router};

/// The two ranges on either side of a split key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Halves {
    /// The range below the split key. It keeps the original range id.
    pub left: RangeDescriptor,
    /// The range that starts at the split key.
    pub right: RangeDescriptor,
}

impl Router {
    /// Sends one admin command to the leader of `range`, whose first key is `start`. Returns the descriptors in the
    /// response: both halves after a split, and otherwise the range's own.
    ///
    /// Only the search for the leader is retried. A `ChangeReplicas` therefore performs a single step, and the caller
    /// decides when to send the next one.
    ///
    /// # Errors
    /// - `GenerationMismatch`, with the current descriptor, if the command names another generation.
    /// - `Overloaded`, without a retry, if the range cannot run the command yet, for example because a new replica is
    ///   still catching up.
    /// - `Unavailable` if the addressing records assign `start` to another range, as they briefly do after a split.
    ///
    /// See [`KvError`] for the rest.
    pub fn send_admin<'a>(
        &'a self,
        range: RangeId,
        start: &'a Key,
        admin: Admin,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<Vec<RangeDescriptor>, KvError>> {
        Box::pin(async move {
            let build = |owner: &RangeDescriptor| {
                if owner.range == range {
                    return Ok(admin.clone());
                }
                let message =
                    format!("the addressing records assign key {start} to {} and not to {range}", owner.range);
                Err(KvError::Unavailable { range: Some(range), message })
            };
            let overload_retries = 0;
            Ok(self.run_admin(start, deadline, overload_retries, build).await?.0)
        })
    }

    /// Sends the command that `build` creates for the range that contains `key`, and updates the caches with its
    /// outcome. Returns the descriptors in the response, and the descriptor that the command was built for.
    async fn run_admin(
        &self,
        key: &Key,
        deadline: Duration,
        overload_retries: u32,
        mut build: impl FnMut(&RangeDescriptor) -> Result<Admin, KvError> + Send,
    ) -> Result<(Vec<RangeDescriptor>, Arc<RangeDescriptor>), KvError> {
        let mut transferee = None;
        let mut action = |owner: &RangeDescriptor| match build(owner) {
            Ok(admin) => {
                if let Admin::TransferLeader { to } = admin {
                    transferee = Some(to);
                }
                Action::Send(Command::Admin(admin))
            }
            Err(error) => Action::Reject(error),
        };
        let (reply, used) = self.send_with(&Target::Key(key.clone()), deadline, overload_retries, &mut action).await?;
        if let Some(to) = transferee {
            self.shared.replicas.record_leader(used.range, to);
        }
        let Reply::Admin(descriptors) = reply.reply else { return Ok((Vec::new(), used)) };
        descriptors.iter().for_each(|descriptor| drop(self.shared.cache.insert(descriptor.clone())));
        Ok((descriptors, used))
    }

    /// Splits the range that contains `key` at that key. The right half gets the id `right`, which must be unused.
    ///
    /// If a range already starts at `key`, returns that range and its left neighbour, and `right` stays unused.
    ///
    /// # Errors
    /// See [`KvError`].
    pub fn split<'a>(
        &'a self,
        key: &'a Key,
        right: RangeId,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<Halves, KvError>> {
        Box::pin(async move {
            let mut backoff = self.backoff();
            loop {
                let mut boundary = false;
                let build = |owner: &RangeDescriptor| {
                    boundary = owner.span.start == *key;
                    let split = Admin::Split { generation: owner.generation, key: key.clone(), right };
                    if boundary { Err(is_boundary(key)) } else { Ok(split) }
                };
                let result = self.run_admin(key, deadline, OVERLOAD_RETRIES, build).await;
                if boundary {
                    return self.halves(key, deadline).await;
                }
                match result {
                    Ok((halves, _)) => {
                        let mut halves = halves.into_iter();
                        return match (halves.next(), halves.next()) {
                            (Some(left), Some(right)) => Ok(Halves { left, right }),
                            _ => self.halves(key, deadline).await,
                        };
                    }
                    Err(KvError::GenerationMismatch { .. } | KvError::Ambiguous { .. })
                        if self.shared.clock.mono() < deadline =>
                    {
                        self.pause(backoff.next_delay(&self.shared.rng), deadline).await;
                    }
                    Err(error) => return Err(error),
                }
            }
        })
    }

    /// Looks up the ranges on both sides of the range boundary `key`.
    async fn halves(&self, key: &Key, deadline: Duration) -> Result<Halves, KvError> {
        if *key == Key::MIN {
            return Err(KvError::Invalid { message: "cannot split at the minimum key".to_owned() });
        }
        let left = self.find(&Target::Before(key.clone()), deadline).await?;
        let right = self.find(&Target::Key(key.clone()), deadline).await?;
        Ok(Halves { left: (*left).clone(), right: (*right).clone() })
    }

    /// Transfers leadership of the range that contains `key` to its replica on store `to`.
    ///
    /// # Errors
    /// Returns `Invalid` if the range has no replica on that store. See [`KvError`] for the rest.
    pub fn transfer<'a>(&'a self, key: &'a Key, to: StoreId, deadline: Duration) -> BoxFuture<'a, Result<(), KvError>> {
        Box::pin(async move {
            let build = |owner: &RangeDescriptor| match owner.on_store(to) {
                Some(_) => Ok(Admin::TransferLeader { to }),
                None => Err(KvError::Invalid {
                    message: format!("{} has no replica on {to}: transfer to a store that holds one", owner.range),
                }),
            };
            self.run_admin(key, deadline, OVERLOAD_RETRIES, build).await.map(drop)
        })
    }

    /// Changes the replicas of the range that contains `key`, one step at a time, until they match `target`. Returns
    /// the resulting descriptor. The call is safe to retry, and completed steps are not undone.
    ///
    /// # Errors
    /// Returns `DeadlineExceeded` or the last attempt's error if the target was not reached in time.
    pub fn change_replicas<'a>(
        &'a self,
        key: &'a Key,
        target: ConfTarget,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<RangeDescriptor, KvError>> {
        Box::pin(async move {
            let mut backoff = self.backoff();
            let mut last = None;
            let mut confirmed = None;
            loop {
                let descriptor = self.find(&Target::Key(key.clone()), deadline).await?;
                if matches(&descriptor, &target) {
                    // The cached descriptor may be long outdated. Trust a match only if the range confirmed it during this
                    // call or the addressing record has nothing newer.
                    let recorded = match confirmed {
                        Some(generation) if descriptor.generation >= generation => None,
                        _ => Some(self.owner(key, deadline).await?),
                    };
                    match recorded.filter(|recorded| recorded.generation > descriptor.generation) {
                        Some(newer) => drop(self.shared.cache.insert(newer)),
                        None => return Ok((*descriptor).clone()),
                    }
                    continue;
                }
                if self.shared.clock.mono() >= deadline {
                    let message = "the replica change is incomplete: retry to continue it".to_owned();
                    return Err(last.unwrap_or(KvError::DeadlineExceeded { message }));
                }
                let build = |owner: &RangeDescriptor| {
                    Ok(Admin::ChangeReplicas { generation: owner.generation, target: target.clone() })
                };
                match self.run_admin(key, deadline, OVERLOAD_RETRIES, build).await {
                    Ok((learned, used)) => {
                        confirmed = learned.iter().map(|now| now.generation).max().or(confirmed);
                        let moved = learned.iter().any(|now| now.generation > used.generation);
                        if moved {
                            backoff = self.backoff();
                            continue;
                        }
                        // The command succeeded but the generation did not advance. Check the addressing record.
                        self.shared.cache.evict(&used);
                    }
                    // The range is waiting for something, for example for a new replica to catch up.
                    Err(error @ KvError::Overloaded { retry_after, .. }) => {
                        last = Some(error);
                        self.pause(self.shared.rng.jitter(retry_after), deadline).await;
                        continue;
                    }
                    Err(
                        error @ (KvError::GenerationMismatch { .. }
                        | KvError::Ambiguous { .. }
                        | KvError::Unavailable { .. }
                        | KvError::DeadlineExceeded { .. }),
                    ) => last = Some(error),
                    Err(error) => return Err(error),
                }
                self.pause(backoff.next_delay(&self.shared.rng), deadline).await;
            }
        })
    }

    /// Starts a consistency check: every replica of the range that contains `key` computes a checksum of its state at
    /// the same applied index. The caller fetches the checksums from the stores by the id `check`.
    ///
    /// # Errors
    /// See [`KvError`].
    pub async fn check(&self, key: &Key, check: CheckId, deadline: Duration) -> Result<RangeDescriptor, KvError> {
        let (current, used) = self.run_admin(key, deadline, OVERLOAD_RETRIES, |_| Ok(Admin::Check { check })).await?;
        Ok(current.into_iter().next().unwrap_or_else(|| (*used).clone()))
    }
}

/// Returns whether the range is not in a joint configuration and has exactly the target's voters and learners.
fn matches(descriptor: &RangeDescriptor, target: &ConfTarget) -> bool {
    let stores = |votes: bool| {
        let some = descriptor.replicas.iter().filter(move |replica| replica.kind.votes_incoming() == votes);
        let mut stores: Vec<_> = some.map(|replica| replica.store).collect();
        stores.sort_unstable();
        stores
    };
    let sorted = |wanted: &[StoreId]| {
        let mut wanted = wanted.to_vec();
        wanted.sort_unstable();
        wanted
    };
    !descriptor.is_joint() && stores(true) == sorted(&target.voters) && stores(false) == sorted(&target.learners)
}

fn is_boundary(key: &Key) -> KvError {
    KvError::Invalid { message: format!("a range already starts at {key}") }
}
