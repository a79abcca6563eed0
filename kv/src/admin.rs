//! Admin commands: splits, merges, leadership transfers, replica changes, successor lists and consistency checks.
//!
//! Splits, merges and replica changes name the descriptor generation that they are based on, and the range rejects them
//! if it has changed. They are therefore safe to retry: after an ambiguous result, the current descriptor shows what
//! happened.

use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{
    Admin, CheckId, Command, ConfTarget, Generation, Key, KeySpan, RangeDescriptor, RangeId, Reply, SplitExpiry,
    StoreId, keys,
};
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};

use crate::router::send::{Action, NOT_READY_PAUSE, OVERLOAD_RETRIES, Target};
use crate::{KvError, Router};

/// The number of ranges whose split expiry [`Router::unsplit`] clears at a time.
const CONCURRENT_RANGES: usize = 64;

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
    /// - `NotReady`, without a retry, if the range cannot run the command yet, for example because a new replica is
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

    /// Splits like [`Self::split_until`], for good: the placement driver never merges the halves.
    ///
    /// # Errors
    /// See [`KvError`].
    pub fn split<'a>(
        &'a self,
        key: &'a Key,
        right: RangeId,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<Halves, KvError>> {
        self.split_until(key, right, SplitExpiry::NEVER, deadline)
    }

    /// Splits the range that contains `key` at that key. The right half gets the id `right`, which must be unused. The
    /// placement driver does not merge the halves before `expiry`.
    ///
    /// If a range already starts at `key`, extends its expiry if that is earlier, and returns the range and its left
    /// neighbour. `right` then stays unused.
    ///
    /// A range id must never be used twice: the stores would take the new range for the destroyed one, and delete its
    /// data. If an earlier attempt may have taken effect and been undone by a merge, the right half gets a new id.
    ///
    /// # Errors
    /// See [`KvError`].
    pub fn split_until<'a>(
        &'a self,
        key: &'a Key,
        right: RangeId,
        expiry: SplitExpiry,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<Halves, KvError>> {
        Box::pin(async move {
            let (mut backoff, mut may_have_split) = (self.backoff(), false);
            // The lowest generation for which a split with the id `right` was sent.
            let (mut right, mut sent_at) = (right, None::<Generation>);
            loop {
                let (mut is_permanent, mut needs_id) = (false, false);
                let build = |owner: &RangeDescriptor| {
                    let generation = owner.generation;
                    let is_inside = owner.span.start != *key;
                    // A split and a merge each increment the generation.
                    needs_id |= is_inside && sent_at.is_some_and(|sent| generation > sent.next());
                    if needs_id {
                        return Err(KvError::GenerationMismatch { current: Box::new(owner.clone()) });
                    }
                    if is_inside {
                        sent_at = Some(sent_at.map_or(generation, |sent| sent.min(generation)));
                        return Ok(Admin::Split { generation, key: key.clone(), right, expiry });
                    }
                    is_permanent = !keys::is_mergeable(key);
                    // The command is sent even if it changes nothing, because the cached range may have been merged.
                    let extend = Admin::SetSplitExpiry { generation, expiry: expiry.max(owner.split_expiry) };
                    if is_permanent { Err(is_boundary(key)) } else { Ok(extend) }
                };
                let result = self.run_admin(key, deadline, OVERLOAD_RETRIES, build).await;
                if is_permanent {
                    return self.halves(key, deadline).await;
                }
                if needs_id {
                    let ids = self.reserve_ids(&keys::range_id_counter(), Self::FIRST_RANGE_ID, 1, deadline).await;
                    right = RangeId(ids.map_err(|error| unfinished("the split", error))?.0.start);
                    (sent_at, may_have_split) = (None, true);
                    continue;
                }
                match result {
                    Ok((halves, _)) => {
                        let mut halves = halves.into_iter();
                        return match (halves.next(), halves.next()) {
                            (Some(left), Some(right)) => Ok(Halves { left, right }),
                            _ => self.halves(key, deadline).await.map_err(|error| unfinished("the split", error)),
                        };
                    }
                    Err(error) if is_retryable(&error) && self.shared.clock.mono() < deadline => {
                        may_have_split |= may_have_applied(&error);
                        self.pause(backoff.next_delay(&self.shared.rng), deadline).await;
                    }
                    Err(error) if may_have_split || may_have_applied(&error) => {
                        return Err(unfinished("the split", error));
                    }
                    Err(error) => return Err(error),
                }
            }
        })
    }

    /// Clears the split expiry of every range that starts in `span`, so that the placement driver may merge it into its
    /// left neighbour. Returns the number of ranges that had one.
    ///
    /// # Errors
    /// See [`KvError`]. The call is safe to retry.
    pub fn unsplit<'a>(&'a self, span: &'a KeySpan, deadline: Duration) -> BoxFuture<'a, Result<u64, KvError>> {
        Box::pin(async move {
            let parts = self.divide_by_range(span, deadline).await?;
            let parts: Vec<_> = parts.into_iter().map(|part| self.unsplit_part(part, deadline)).collect();
            let counts: Result<Vec<u64>, KvError> =
                stream::iter(parts).buffer_unordered(CONCURRENT_RANGES).try_collect().await;
            Ok(counts.map_err(|error| unfinished("ending the splits", error))?.into_iter().sum())
        })
    }

    /// Clears the expiries in `span` one range after another. Every range is asked, even if there seems to be nothing
    /// to clear, because the addressing records may lag behind a split.
    async fn unsplit_part(&self, span: KeySpan, deadline: Duration) -> Result<u64, KvError> {
        let (mut key, mut cleared, mut backoff) = (span.start.clone(), 0, self.backoff());
        while key < span.end {
            let clears = |owner: &RangeDescriptor| span.contains(&owner.span.start);
            let build = |owner: &RangeDescriptor| {
                let expiry = if clears(owner) { SplitExpiry::NONE } else { owner.split_expiry };
                Ok(Admin::SetSplitExpiry { generation: owner.generation, expiry })
            };
            let result = self.run_admin(&key, deadline, OVERLOAD_RETRIES, build).await;
            match result {
                Ok((_, owner)) => {
                    cleared += u64::from(clears(&owner) && owner.split_expiry != SplitExpiry::NONE);
                    key = owner.span.end.clone();
                }
                Err(error) if is_retryable(&error) && self.shared.clock.mono() < deadline => {
                    self.pause(backoff.next_delay(&self.shared.rng), deadline).await;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(cleared)
    }

    /// Makes one attempt to merge two neighbours whose replicas are on the same stores. Returns the merged
    /// descriptor, in the form of [`Self::send_admin`].
    ///
    /// # Errors
    /// See [`Self::send_admin`].
    pub async fn send_merge(
        &self,
        left: &RangeDescriptor,
        right: &RangeDescriptor,
        deadline: Duration,
    ) -> Result<Vec<RangeDescriptor>, KvError> {
        // The merged range retires only the records that it finds. If that of `left` were still on its way from a
        // recent split, it would stay in front of the new one.
        self.update_meta_record(left.clone(), deadline).await?;
        let merge = Admin::Merge { generation: left.generation, right: Box::new(right.clone()) };
        self.send_admin(left.range, &left.span.start, merge, deadline).await
    }

    /// Merges the two ranges that meet at `boundary`, whatever their size, load and split expiry. First moves the
    /// replicas of the right one to the stores of the left one. Returns the range that contains the keys on both sides,
    /// at once if there already is one.
    ///
    /// # Errors
    /// Returns `Invalid` for a boundary that no merge may remove, and `Ambiguous` with the last obstacle if the merge
    /// was not complete in time: the ranges finish an attempt by themselves. The call is safe to retry.
    pub fn merge<'a>(
        &'a self,
        boundary: &'a Key,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<RangeDescriptor, KvError>> {
        Box::pin(async move {
            if *boundary == Key::MAX {
                let message = "the last range has no right neighbour: merge its left neighbour instead".to_owned();
                return Err(KvError::Invalid { message });
            }
            if !keys::is_mergeable(boundary) {
                let message = format!("the boundary at {boundary} is permanent: choose a range with another end key");
                return Err(KvError::Invalid { message });
            }
            let (mut backoff, mut obstacle) = (self.backoff(), None);
            loop {
                match self.try_to_merge(boundary, deadline).await {
                    Ok(left) if left.span.contains(boundary) => return Ok(left),
                    Ok(_) => obstacle = Some("the ranges are still changing".to_owned()),
                    // An attempt that the deadline cuts short must not hide why the earlier ones have failed.
                    Err(error @ (KvError::Ambiguous { .. } | KvError::DeadlineExceeded { .. })) => {
                        obstacle = obstacle.or_else(|| Some(cause(error)));
                    }
                    Err(error) if is_retryable(&error) || matches!(error, KvError::Unavailable { .. }) => {
                        obstacle = Some(cause(error));
                    }
                    Err(error) if obstacle.is_some() => return Err(unfinished("the merge", error)),
                    Err(error) => return Err(error),
                }
                self.pause(backoff.next_delay(&self.shared.rng), deadline).await;
                if self.shared.clock.mono() >= deadline {
                    let message = format!(
                        "the merge at {boundary} did not finish in time, and may still take effect ({}); repeat it \
                         only if a range still starts at that key",
                        obstacle.unwrap_or_default()
                    );
                    return Err(KvError::Ambiguous { message });
                }
            }
        })
    }

    /// Takes the next step towards a merge at `boundary`, and returns the range below it.
    async fn try_to_merge(&self, boundary: &Key, deadline: Duration) -> Result<RangeDescriptor, KvError> {
        // The left range can correct its own cached descriptor, but not that of its neighbour.
        self.shared.cache.insert(self.owner(boundary, deadline).await?);
        let Halves { left, mut right } = self.halves(boundary, deadline).await?;
        if left.span.contains(boundary) || left.is_joint() || right.span.start != *boundary {
            return Ok(left);
        }
        if !right.is_colocated_with(&left) {
            right = self.change_replicas(boundary, left.conf_target(), deadline).await?;
        }
        Ok(self.send_merge(&left, &right, deadline).await?.pop().unwrap_or(left))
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
            // The command names no key, so a descriptor from before a split would transfer the left half. The cached
            // one is still used if the meta ranges are unavailable.
            if let Some(cached) = self.shared.cache.owner(key) {
                self.find_again(&Target::Key(key.clone()), cached, deadline).await;
            }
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
    /// Returns the last attempt's error if the target was not reached in time, as `Ambiguous` if any step may have
    /// taken effect.
    pub fn change_replicas<'a>(
        &'a self,
        key: &'a Key,
        target: ConfTarget,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<RangeDescriptor, KvError>> {
        Box::pin(async move {
            let mut may_have_changed = false;
            let result = self.step_to_target(key, target, deadline, &mut may_have_changed).await;
            result.map_err(|error| if may_have_changed { unfinished("the replica change", error) } else { error })
        })
    }

    /// Performs the steps of [`Self::change_replicas`], and sets `may_have_changed` once one may have taken effect.
    fn step_to_target<'a>(
        &'a self,
        key: &'a Key,
        target: ConfTarget,
        deadline: Duration,
        may_have_changed: &'a mut bool,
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
                    let message = "the range does not have the requested replicas yet".to_owned();
                    return Err(last.unwrap_or(KvError::DeadlineExceeded { message }));
                }
                let build = |owner: &RangeDescriptor| {
                    Ok(Admin::ChangeReplicas { generation: owner.generation, target: target.clone() })
                };
                let result = self.run_admin(key, deadline, OVERLOAD_RETRIES, build).await;
                *may_have_changed |= result.as_ref().err().is_none_or(may_have_applied);
                match result {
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
                    Err(error @ (KvError::NotReady { .. } | KvError::Overloaded { .. })) => {
                        last = Some(error);
                        self.pause(self.shared.rng.jitter(NOT_READY_PAUSE), deadline).await;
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
        // The command names no key, so a descriptor from before a split sends it to the left half. That range's
        // response corrects the cache.
        for _ in 0..2 {
            let build = |_: &RangeDescriptor| Ok(Admin::Check { check });
            let (current, used) = self.run_admin(key, deadline, OVERLOAD_RETRIES, build).await?;
            let checked = current.into_iter().next().unwrap_or_else(|| (*used).clone());
            if checked.span.contains(key) {
                return Ok(checked);
            }
        }
        Err(KvError::Unavailable { range: None, message: format!("the addressing record for key {key} is outdated") })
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

/// Returns whether an admin command may succeed if it is built again from the current descriptor.
const fn is_retryable(error: &KvError) -> bool {
    may_have_applied(error) || matches!(error, KvError::NotReady { .. } | KvError::Overloaded { .. })
}

/// Returns whether a failed admin command may have taken effect. The generation also differs if the router has repeated
/// a command whose response was lost.
const fn may_have_applied(error: &KvError) -> bool {
    matches!(error, KvError::GenerationMismatch { .. } | KvError::Ambiguous { .. })
}

/// Converts the error of one step of `operation`, whose earlier steps may have taken effect. Any error but `Ambiguous`
/// would promise that they have not. `Invalid` is kept, because it says what to correct.
fn unfinished(operation: &str, error: KvError) -> KvError {
    if matches!(error, KvError::Invalid { .. }) {
        return error;
    }
    KvError::Ambiguous { message: format!("{operation} did not finish, but may have taken effect: {}", cause(error)) }
}

/// Describes the error of one step, without its statement about the outcome.
fn cause(error: KvError) -> String {
    match error {
        KvError::Ambiguous { message } | KvError::DeadlineExceeded { message } => message,
        error => error.to_string(),
    }
}

fn is_boundary(key: &Key) -> KvError {
    KvError::Invalid { message: format!("a range already starts at {key}") }
}
