//! The clients of leases, and of the Lock and Election services.

use std::time::Duration;

use bytes::Bytes;
use flotilla_etcd::protocol::{
    CampaignRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, LockRequest,
    ProclaimRequest, ResignRequest, ResponseHeader, UnlockRequest,
};
use flotilla_etcd::{Code, EtcdError, Result};

use super::{Client, Phase};
use crate::checks::etcd::{LOCK_NAME, Lease};

impl Client {
    /// Grants a lease, attaches keys to it, keeps it alive for a while, and then revokes or abandons it.
    pub(super) async fn hold_lease(&self) {
        let Some(id) = self.grant().await else { return };
        self.with_shared(|keyspace| keyspace.recent_lease = id);
        let until = self.now() + self.draw_duration(0..if self.chance(0.5) { 3000 } else { 20_000 });
        while self.now() < until && self.phase() == Phase::Running && self.keep_alive(id).await {
            match self.draw(0..4) {
                0 | 1 => drop(self.send(self.put_many(id)).await),
                2 => self.list_keys(id).await,
                _ => {}
            }
            // A long pause lets the next keepalive race with the expiry.
            self.pause(if self.chance(0.1) { 1500..4000 } else { 100..1000 }).await;
        }
        if self.chance(0.4) {
            self.revoke(id).await;
        }
    }

    /// Competes for the lock or the leadership, which use the same keys. Sometimes gives up, or abandons its lease.
    pub(super) async fn hold_lock(&self) {
        self.pause(100..2000).await;
        let Some(lease) = self.grant().await else { return };
        let deadline = self.now() + self.draw_duration(100..6000);
        let result = self.router.before(deadline, Box::pin(self.acquire_and_release(lease))).await;
        // An error with this code means that the candidate's lease or key is gone.
        if let Some(Err(error)) = result.filter(|it| !matches!(it, Err(error) if error.code() == Code::Unknown)) {
            self.expect(&error, &[]);
        }
    }

    async fn acquire_and_release(&self, lease: i64) -> Result<()> {
        let (session, name) = (&self.session, Bytes::from_static(LOCK_NAME));
        if self.chance(0.5) {
            let acquired = session.lock(LockRequest { name, lease }).await?;
            self.hold(acquired.key.clone(), acquired.header).await;
            self.observe(session.unlock(UnlockRequest { key: acquired.key }, self.deadline()).await?.header);
        } else {
            let won = session.campaign(CampaignRequest { name, lease, value: "first".into() }).await?;
            self.hold(won.leader.clone().unwrap_or_default().key, won.header).await;
            let proclaim = ProclaimRequest { leader: won.leader.clone(), value: "second".into() };
            self.observe(session.proclaim(proclaim, self.deadline()).await?.header);
            self.observe(session.resign(ResignRequest { leader: won.leader }, self.deadline()).await?.header);
        }
        Ok(())
    }

    async fn hold(&self, key: Bytes, header: Option<ResponseHeader>) {
        self.observe(header);
        self.with_history(|history| history.holders.push((key, header.unwrap_or_default().revision)));
        self.pause(1..1500).await;
    }

    async fn grant(&self) -> Option<i64> {
        let (sent, id) = (self.now(), if self.chance(0.5) { self.draw(i64::MIN..0) } else { 0 });
        let result = self.session.lease_grant(LeaseGrantRequest { ttl: self.draw(2..5), id }, self.deadline()).await;
        let granted = result.map_err(|error| self.expect(&error, &[])).ok()?;
        self.observe(granted.header);
        self.note(&format!("lease {} is granted for {} s", granted.id, granted.ttl));
        let lease = Lease { promised_until: sent + Duration::from_secs(granted.ttl as u64), ..Lease::default() };
        self.with_history(|history| history.leases.insert(granted.id, lease));
        Some(granted.id)
    }

    /// Returns whether the lease may still exist.
    async fn keep_alive(&self, id: i64) -> bool {
        let sent = self.now();
        let result = self.session.lease_keep_alive(LeaseKeepAliveRequest { id }, self.deadline()).await;
        let Ok(response) = result.map_err(|error| self.expect(&error, &[])) else { return true };
        self.observe(response.header);
        self.observe_lease(id, sent, response.ttl > 0);
        if response.ttl > 0 {
            self.with_lease(id, |lease| lease.promised_until = sent + Duration::from_secs(response.ttl as u64));
        }
        response.ttl > 0
    }

    async fn list_keys(&self, id: i64) {
        let sent = self.now();
        let result = self.session.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: true }, self.deadline()).await;
        let Ok(response) = result.map_err(|error| self.expect(&error, &[])) else { return };
        self.observe(response.header);
        self.observe_lease(id, sent, response.ttl >= 0);
        self.with_lease(id, |it| it.listed_keys.push((response.header.unwrap_or_default().revision, response.keys)));
    }

    async fn revoke(&self, id: i64) {
        let sent = self.now();
        self.with_lease(id, |lease| lease.revoked_at = Some(sent));
        match self.session.lease_revoke(LeaseRevokeRequest { id }, self.deadline()).await {
            Ok(response) => {
                self.observe(response.header);
                self.observe_lease(id, sent, true);
                self.observe_lease(id, sent, false);
            }
            Err(error) => self.expect(&error, &[EtcdError::LEASE_NOT_FOUND]),
        }
    }

    /// Records whether the lease has existed at some time between `sent` and now.
    pub(super) fn observe_lease(&self, id: i64, sent: Duration, exists: bool) {
        self.with_lease(id, |lease| {
            if exists {
                lease.found_at = lease.found_at.max(sent);
            } else {
                lease.missing_at.get_or_insert(self.now());
            }
        });
    }

    fn with_lease(&self, id: i64, update: impl FnOnce(&mut Lease)) {
        self.with_history(|history| history.leases.get_mut(&id).map(update));
    }
}
