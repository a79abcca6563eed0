//! The cluster version, which decides which formats and messages the nodes may use (docs/design/versions.md).
//!
//! A new binary behaves like the old one until an operator finalizes the upgrade, so it can be rolled back until then.
//! The version is stored in the node registry (registry.rs). Finalizing takes three steps, after CockroachDB's "fence
//! versions":
//!
//! 1. The registry's `minimum` is raised. From then on, a node with an older binary cannot join.
//! 2. Every member saves the new minimum in its store directory. From then on, an older binary cannot start there.
//! 3. The registry's `active` version is raised. Only now may any node use what the version adds.
//!
//! No older binary can therefore receive a new format. Each step can be repeated, so an interrupted finalization is
//! completed by running it again, through any node.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flotilla_kv::Router;
use flotilla_types::{ClusterVersion, Member, StoreId, VersionRange};
use futures::future::{BoxFuture, join_all};
use futures::lock::Mutex;
use metrics::gauge;

use crate::SystemError;
use crate::events::{Event, EventLog};
use crate::registry::{Registry, VersionState};

/// Timeout for one member to report its versions. It includes a read of the registry and an fsync.
pub const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// What [`Versions`] needs from its process: the supported versions, durable storage, and RPCs to peers. Errors are
/// messages for display.
pub trait VersionHost: Send + Sync {
    /// Returns the id of this node's store, or `None` on a gateway.
    fn store(&self) -> Option<StoreId>;

    /// Returns the versions that this binary supports.
    fn supported(&self) -> VersionRange;

    /// Returns the minimum version. On a node, it is durable.
    fn minimum(&self) -> ClusterVersion;

    /// Saves a higher minimum version durably, if there is a store, and then rejects peers that do not support it.
    fn raise_minimum(&self, minimum: ClusterVersion) -> BoxFuture<'_, Result<(), String>>;

    /// Returns whether `store` has been removed from the cluster.
    fn is_removed(&self, store: StoreId) -> bool;

    /// Records the addresses of the registry's `members`, and returns them with the newest known addresses.
    fn learn(&self, members: Vec<Member>) -> Vec<Member>;

    /// Calls [`Versions::report`] on another member, and waits for at most [`REPORT_TIMEOUT`].
    fn request_report(&self, store: StoreId) -> BoxFuture<'_, Result<VersionReport, String>>;
}

/// The versions that a running member reports.
#[derive(Debug, Clone, Copy)]
pub struct VersionReport {
    /// The versions that its binary supports.
    pub supported: VersionRange,
    /// The minimum version in its store directory.
    pub saved: ClusterVersion,
}

/// This process's access to the cluster version.
pub struct Versions {
    /// Reads the registry, and caches the active version.
    router: Router,
    host: Arc<dyn VersionHost>,
    /// Held while a minimum is saved, so that an older one cannot overwrite a newer one.
    saving: Mutex<()>,
    is_known: AtomicBool,
}

/// The cluster version and the members' binaries.
#[derive(Debug, Clone)]
pub struct VersionStatus {
    /// The versions in the registry.
    pub state: VersionState,
    /// The current members, in order of id.
    pub members: Vec<MemberVersions>,
}

/// The versions of one member.
#[derive(Debug, Clone)]
pub struct MemberVersions {
    /// The member. If it did not respond, its release and versions are the last known ones.
    pub member: Member,
    /// The minimum version that the member has saved, or the reason why it did not respond.
    pub saved: Result<ClusterVersion, String>,
}

impl Versions {
    /// Creates the instance. A process must have only one, which serialises the changes to its saved minimum.
    #[must_use]
    pub fn new(router: Router, host: Arc<dyn VersionHost>) -> Self {
        gauge!("flotilla_binary_version").set(host.supported().max.0);
        Self { router, host, saving: Mutex::default(), is_known: AtomicBool::new(false) }
    }

    /// Returns whether this process has read the cluster version. Until then, its router assumes the initial one.
    #[must_use]
    pub fn is_known(&self) -> bool {
        self.is_known.load(Ordering::Acquire)
    }

    /// Returns the cluster version, and requests the versions of every member.
    ///
    /// # Errors
    /// Fails if the registry cannot be read.
    pub async fn status(&self, deadline: Duration) -> Result<VersionStatus, SystemError> {
        let registry = self.read(deadline).await?;
        Ok(self.poll_members(registry).await)
    }

    /// Completes a rolling upgrade by raising the cluster version to the newest one that the nodes' binaries support.
    /// Afterwards, nodes may use that version's formats and messages, and cannot be rolled back to an older binary.
    /// This implements `flotilla version finalize`.
    ///
    /// It first checks that every node that has not been removed is running and supports the new version. It then:
    ///
    /// 1. raises the minimum version in the node registry, so that a node with an older binary cannot join;
    /// 2. waits until every node has saved that minimum on disk, so that an older binary cannot start there;
    /// 3. raises the active version in the registry, which allows the nodes to use the new version.
    ///
    /// Returns `(version, changed)`: the active cluster version, and whether this call performed step 3. `changed` is
    /// false if there was nothing to upgrade, or if another call performed that step first. Only the call that
    /// performed it records `version.finalized` in `events`. The event is lost if this node crashes before writing it,
    /// or cannot learn whether its write in step 3 took effect.
    ///
    /// Calls may run concurrently, on any node. `deadline` is a time on the router's monotonic clock, and limits the
    /// reads and writes of the registry. Each request to a node is limited by [`REPORT_TIMEOUT`] instead.
    ///
    /// # Errors
    /// Returns `Rejected`, with advice for the operator, if a node does not respond, runs an older binary, or joins
    /// between the check and step 1. Also fails if the registry cannot be read or written.
    ///
    /// An error does not undo the completed steps, so a rollback may already be impossible. Remove the cause and call
    /// this function again to finish the upgrade.
    pub async fn finalize(&self, events: &EventLog, deadline: Duration) -> Result<(ClusterVersion, bool), SystemError> {
        let before = self.status(deadline).await?;
        let target = before.target().map_err(SystemError::Rejected)?;
        if before.state.active >= target {
            return Ok((before.state.active, false));
        }
        // A node may have joined since the members were polled. Joining updates the same registry record, so this
        // compare-and-swap detects it.
        let raise_minimum = |registry: &mut Registry| {
            let is_known = |member: &Member| before.members.iter().any(|known| known.member.store == member.store);
            let joined = registry.members.iter().find(|member| self.is_current(member) && !is_known(member));
            if let Some(member) = joined {
                return Err(format!("node {} has just joined; run `flotilla version finalize` again", member.store.0));
            }
            registry.versions.minimum = registry.versions.minimum.max(target);
            Ok(())
        };
        let (registry, raised) = Registry::update(&self.router, deadline, raise_minimum).await?;
        raised.map_err(SystemError::Rejected)?;
        self.poll_members(registry).await.check_saved(target).map_err(SystemError::Rejected)?;
        let activate = |registry: &mut Registry| {
            let previous = registry.versions.active;
            registry.versions.active = previous.max(target);
            previous
        };
        let (registry, previous) = Registry::update(&self.router, deadline, activate).await?;
        // Concurrent calls all see the old version in `before`, but only one replaces it in the compare-and-swap.
        let (active, changed) = (registry.versions.active, previous < target);
        if changed {
            let message = format!("finalized the upgrade from cluster version {previous} to {target}");
            events.record(Event::new("version.finalized", message));
        }
        // Not needed for safety: members adopt the version now instead of at their next read of the registry.
        self.poll_members(registry).await;
        Ok((active, changed))
    }

    /// Reads the registry, adopts its versions, and reports this node's. Serves [`VersionHost::request_report`].
    ///
    /// # Errors
    /// Fails if the registry cannot be read, or like [`Self::adopt`].
    pub async fn report(&self) -> Result<VersionReport, SystemError> {
        self.read(self.router.clock().mono() + REPORT_TIMEOUT).await?;
        Ok(VersionReport { supported: self.host.supported(), saved: self.host.minimum() })
    }

    /// Adopts the versions of a registry that was just read. A node first saves the minimum in its store directory.
    ///
    /// # Errors
    /// Fails if this binary does not support the minimum version, or if the disk fails.
    pub async fn adopt(&self, state: VersionState) -> Result<(), SystemError> {
        let (minimum, supported) = (state.minimum, self.host.supported());
        if minimum > supported.max {
            return Err(SystemError::Rejected(format!(
                "the cluster requires version {minimum}, but this binary supports {supported}; install a newer one"
            )));
        }
        let _saving = self.saving.lock().await;
        if minimum > self.host.minimum() {
            let saved = self.host.raise_minimum(minimum).await;
            saved.map_err(|error| SystemError::Rejected(format!("cannot save the cluster version: {error}")))?;
        }
        self.router.raise_cluster_version(state.active);
        self.is_known.store(true, Ordering::Release);
        gauge!("flotilla_cluster_version").set(self.router.cluster_version().0);
        Ok(())
    }

    async fn read(&self, deadline: Duration) -> Result<Registry, SystemError> {
        let mut registry = Registry::read(&self.router, deadline).await?;
        if registry.members.is_empty() {
            // This node has created the cluster, and is about to register with this version.
            registry.versions = VersionState::at(self.host.minimum());
        }
        self.adopt(registry.versions).await?;
        Ok(registry)
    }

    fn is_current(&self, member: &Member) -> bool {
        !self.host.is_removed(member.store)
    }

    /// Makes every member read the registry and save its minimum version, and collects their reports.
    async fn poll_members(&self, registry: Registry) -> VersionStatus {
        let members = self.host.learn(registry.members).into_iter().filter(|member| self.is_current(member));
        let members = join_all(members.map(|mut member| async move {
            let saved = self.poll(member.store).await.map(|report| {
                member.contact.versions = report.supported;
                report.saved
            });
            MemberVersions { member, saved }
        }));
        VersionStatus { state: registry.versions, members: members.await }
    }

    async fn poll(&self, store: StoreId) -> Result<VersionReport, String> {
        if self.host.store() == Some(store) {
            return self.report().await.map_err(|error| error.to_string());
        }
        self.host.request_report(store).await
    }
}

impl VersionStatus {
    /// Returns the version that finalizing would activate, which may be active already.
    ///
    /// # Errors
    /// Returns the reason why the upgrade cannot be finalized now.
    pub fn target(&self) -> Result<ClusterVersion, String> {
        let newest = self.members.iter().map(|node| node.member.contact.versions.max).max().unwrap_or_default();
        if newest <= self.state.active {
            return Ok(self.state.active);
        }
        if let Some((node, reason)) = self.members.iter().find_map(|node| Some((node, node.saved.as_ref().err()?))) {
            let id = node.member.store.0;
            return Err(format!("node {id} does not respond ({reason}); start it or decommission it first"));
        }
        let older = self.members.iter().map(|node| &node.member).filter(|node| node.contact.versions.max < newest);
        let older: Vec<_> = older.map(|node| node.store.0.to_string()).collect();
        match &older[..] {
            [] => Ok(newest),
            [only] => Err(format!("node {only} does not support version {newest}; upgrade it first")),
            _ => Err(format!("nodes {} do not support version {newest}; upgrade them first", older.join(", "))),
        }
    }

    /// Verifies that every member has saved `target` as its minimum version.
    fn check_saved(&self, target: ClusterVersion) -> Result<(), String> {
        for node in &self.members {
            let reason = match &node.saved {
                Ok(saved) if *saved >= target => continue,
                Ok(_) => "it runs an older binary",
                Err(reason) => reason,
            };
            return Err(format!(
                "node {} has not confirmed version {target} ({reason}); the upgrade can no longer be rolled back, so \
                 start that node with the new binary or decommission it, and run `flotilla version finalize` again",
                node.member.store.0
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::{Contact, StoreUuid};

    use super::*;
    use crate::registry::tests::contact;

    /// Builds a status from each member's newest supported version and its saved minimum, if it responded.
    fn status(active: u32, members: &[(u32, Option<u32>)]) -> VersionStatus {
        let members = members.iter().zip(1..).map(|((max, saved), id)| {
            let contact = Contact { versions: VersionRange::new(1, *max), ..contact(1) };
            let member = Member { store: StoreId(id), uuid: StoreUuid([0; 16]), contact };
            MemberVersions { member, saved: saved.map(ClusterVersion).ok_or_else(|| "timed out".to_owned()) }
        });
        VersionStatus { state: VersionState::at(ClusterVersion(active)), members: members.collect() }
    }

    #[test]
    fn upgrade_needs_every_member_to_respond_with_the_new_binary() {
        assert_eq!(status(1, &[(2, Some(1)), (2, Some(1))]).target(), Ok(ClusterVersion(2)));
        assert_eq!(status(2, &[(2, Some(2)), (2, None)]).target(), Ok(ClusterVersion(2)), "nothing to finalize");
        assert!(status(1, &[(2, Some(1)), (1, Some(1))]).target().unwrap_err().starts_with("node 2 does not support"));
        assert!(status(1, &[(2, None), (2, Some(1))]).target().unwrap_err().starts_with("node 1 does not respond"));
    }

    #[test]
    fn version_is_not_activated_if_a_member_was_rolled_back_or_stopped_meanwhile() {
        let check = |second| status(1, &[(2, Some(2)), second]).check_saved(ClusterVersion(2));
        assert_eq!(check((2, Some(2))), Ok(()));
        assert!(check((1, Some(1))).unwrap_err().contains("older binary"));
        assert!(check((2, None)).unwrap_err().contains("timed out"));
    }
}
