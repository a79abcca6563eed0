//! Reloads the certificate directory while the process runs, and applies changes to established connections.
//!
//! TLS verifies a certificate only during the handshake, but peers and clients keep their connections for months.
//! Each connection with a certificate therefore has a [`Trust`], which is withdrawn when the certificate expires or is
//! revoked, or its CA is removed from the bundle. A rotation does not affect connections whose certificates are valid.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use flotilla_security::rustls::pki_types::CertificateDer;
use flotilla_security::rustls::{self, CertificateError};
use flotilla_security::tls::{CertificateInfo, NodeTls, Port, RevocationList};
use futures::task::AtomicWaker;
use metrics::Counter;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// Interval at which the files are read, and the certificates of established connections are checked.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The number of polls over which the closing of peer connections is spread. All of them lose their trust at once when
/// a CA is retired. Closed together, they would interrupt the heartbeats of the whole cluster. A revoked
/// certificate gets no such delay, because its key may be in the wrong hands.
const PEER_CLOSE_POLLS: u32 = 8;
/// How long a peer's report that this node is revoked counts. Peers repeat it each time that this node dials them.
const PEER_REPORT_LIFETIME: Duration = Duration::from_secs(30);

const EXPIRED: &str = "node.crt has expired, so clients and peers reject this node; renew it with `flotilla cert \
                       create-node --overwrite`, which needs no restart";

const REVOKED: &str = "ca.crl revokes node.crt, so peers reject this node; replace it with `flotilla cert create-node \
                       --overwrite`, which needs no restart";

const REVOKED_BY_PEER: &str = "a peer rejects node.crt as revoked; replace it with `flotilla cert create-node \
                               --overwrite`, which also installs the current ca.crl and needs no restart";

/// Reports whether others can still accept this process's certificate. Cloning is cheap.
#[derive(Clone, Default)]
pub struct CertificateStatus(pub(super) Option<Arc<Certificates>>);

impl CertificateStatus {
    /// Returns the reason why they cannot, or `None` if they can or the process runs without TLS.
    #[must_use]
    pub fn problem(&self) -> Option<&'static str> {
        let certificates = self.0.as_deref()?;
        let Certificates { expired, revoked, .. } = certificates;
        let own = expired.load(Ordering::Acquire).then_some(EXPIRED);
        let own = own.or(revoked.load(Ordering::Acquire).then_some(REVOKED));
        own.or_else(|| certificates.is_revoked_by_peer().then_some(REVOKED_BY_PEER))
    }

    /// Makes later polls check for expiry at a time that is `ahead` of the wall clock. Handshakes are not affected.
    pub(crate) fn skew_clock(&self, ahead: Duration) {
        if let Some(certificates) = &self.0 {
            *certificates.clock_skew.lock() = ahead;
        }
    }
}

/// The trust in the certificate chain that the other end of a connection presented.
pub(super) struct Trust {
    pub(super) certificate: CertificateInfo,
    chain: Vec<CertificateDer<'static>>,
    owner: Weak<Certificates>,
    /// The port whose CA bundle verifies the chain.
    port: Port,
    /// The generation of the certificate set against which the chain was last verified.
    generation: AtomicU64,
    /// The number of further polls for which the connection stays open once its certificate is invalid.
    grace_polls: AtomicU32,
    withdrawn: AtomicBool,
    reader: AtomicWaker,
    /// The same signal for the requests of the connection. Reads use `withdrawn`, which takes no lock.
    pub(super) on_withdrawal: CancellationToken,
}

impl Trust {
    /// Returns `Ready` once the connection must be closed.
    pub(super) fn poll_withdrawn(&self, context: &Context<'_>) -> Poll<()> {
        self.reader.register(context.waker());
        if self.withdrawn.load(Ordering::Acquire) { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Records that the other end has rejected this process's certificate as revoked, if that end is a node. The own
    /// `ca.crl` may lack the revocation.
    pub(super) fn note_own_revocation(&self) {
        let Some(owner) = self.owner.upgrade().filter(|_| self.port == Port::Peer) else { return };
        let generation = self.generation.load(Ordering::Relaxed);
        if generation == owner.generation() {
            if !owner.is_revoked_by_peer() {
                tracing::error!("{REVOKED_BY_PEER}");
            }
            *owner.revoked_by_peer.lock() = Some((generation, Instant::now()));
        }
    }

    fn withdraw(&self) {
        self.on_withdrawal.cancel();
        self.withdrawn.store(true, Ordering::Release);
        self.reader.wake();
    }
}

/// The current certificates of the process, and the connections that were verified with them.
pub(super) struct Certificates {
    pub(super) current: Arc<NodeTls>,
    /// The number of changes since the start.
    generation: AtomicU64,
    connections: Mutex<Vec<Weak<Trust>>>,
    /// The error of the latest reload, if it failed.
    reload_error: Mutex<Option<String>>,
    reload_errors: Counter,
    /// The addresses through which others dial this process.
    advertised: Mutex<Vec<String>>,
    /// Whether the node certificate had expired at the latest poll.
    expired: AtomicBool,
    /// Whether the lists in use revoke the node certificate.
    revoked: AtomicBool,
    /// The generation whose node certificate a peer last rejected as revoked, and the time of that.
    revoked_by_peer: Mutex<Option<(u64, Instant)>>,
    /// The CAs whose revocation lists were past their `nextUpdate` at the latest poll.
    overdue_lists: Mutex<Vec<String>>,
    /// For tests: offset added to the wall clock in each poll.
    clock_skew: Mutex<Duration>,
}

impl Certificates {
    pub(super) fn new(current: Arc<NodeTls>) -> Arc<Self> {
        export_expiry(&current.certificates());
        export_revocations(&current.revocation_lists(), &[]);
        Arc::new(Self {
            current,
            generation: AtomicU64::new(0),
            connections: Mutex::default(),
            reload_error: Mutex::default(),
            reload_errors: metrics::counter!("flotilla_certificate_reload_errors_total"),
            advertised: Mutex::default(),
            expired: AtomicBool::new(false),
            revoked: AtomicBool::new(false),
            revoked_by_peer: Mutex::default(),
            overdue_lists: Mutex::default(),
            clock_skew: Mutex::default(),
        })
    }

    /// Sets the addresses that the node certificate should cover, now and after every reload.
    pub(super) fn set_advertised(&self, addresses: Vec<String>) {
        *self.advertised.lock() = addresses;
        self.warn_about_uncovered_addresses();
    }

    fn warn_about_uncovered_addresses(&self) {
        for address in self.advertised.lock().iter().filter(|address| !self.current.is_valid_for(address)) {
            tracing::warn!(
                address,
                "node.crt does not cover this advertised address, so clients and peers will reject the certificate; \
                 add the host with `flotilla cert create-node --overwrite`"
            );
        }
    }

    /// Records whether the node certificate has expired, and logs a change.
    fn check_expiry(&self, now: SystemTime) {
        let expired = self.current.certificates().iter().any(|own| own.file == "node.crt" && now > own.not_after);
        match (self.expired.swap(expired, Ordering::AcqRel), expired) {
            (false, true) => tracing::error!("{EXPIRED}"),
            (true, false) => tracing::info!("the expired node certificate has been renewed"),
            _ => {}
        }
    }

    /// Logs each revocation list once when it has expired. It stays in force, but may lack recent revocations.
    fn check_list_expiry(&self, now: SystemTime) {
        let (lists, mut reported) = (self.current.revocation_lists(), self.overdue_lists.lock());
        let overdue: Vec<_> = lists.iter().filter(|list| now > list.next_update).collect();
        for list in overdue.iter().filter(|list| !reported.contains(&list.issuer)) {
            tracing::error!(
                file = list.file,
                issuer = list.issuer,
                "a certificate revocation list has expired; it stays in force, but replace it with the CA's latest"
            );
        }
        *reported = overdue.iter().map(|list| list.issuer.clone()).collect();
    }

    /// Returns the generation of the current set. Read it before fetching the configuration for a handshake, so that a
    /// change in between causes another verification.
    pub(super) fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    fn is_revoked_by_peer(&self) -> bool {
        let report = *self.revoked_by_peer.lock();
        report.is_some_and(|(generation, at)| generation == self.generation() && at.elapsed() < PEER_REPORT_LIFETIME)
    }

    /// Starts to track a `chain` that a handshake has verified against the set of `generation`. Returns `None` if the
    /// chain has no readable certificate.
    pub(super) fn track(
        self: &Arc<Self>,
        port: Port,
        chain: &[CertificateDer<'static>],
        generation: u64,
    ) -> Option<Arc<Trust>> {
        let trust = Arc::new(Trust {
            certificate: CertificateInfo::parse("the presented certificate", chain.first()?).ok()?,
            chain: chain.to_vec(),
            owner: Arc::downgrade(self),
            port,
            generation: AtomicU64::new(generation),
            grace_polls: AtomicU32::new(if port == Port::Peer { rand::random_range(0..PEER_CLOSE_POLLS) } else { 0 }),
            withdrawn: AtomicBool::new(false),
            reader: AtomicWaker::new(),
            on_withdrawal: CancellationToken::new(),
        });
        self.connections.lock().push(Arc::downgrade(&trust));
        Some(trust)
    }

    /// Polls the files until the future is dropped.
    pub(super) async fn follow(self: Arc<Self>) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let certificates = Arc::clone(&self);
            let poll = move || {
                certificates.reload();
                let now = SystemTime::now() + *certificates.clock_skew.lock();
                certificates.check_expiry(now);
                certificates.check_list_expiry(now);
                certificates.check_connections(now);
            };
            // After a panic, which the panic hook has reported, the next poll tries again.
            let _ = tokio::task::spawn_blocking(poll).await;
        }
    }

    fn reload(&self) {
        let previous_lists = self.current.revocation_lists();
        let result = self.current.reload().map_err(|error| error.to_string());
        let previous_error = std::mem::replace(&mut *self.reload_error.lock(), result.clone().err());
        // Even a reload that fails can have put new lists into effect.
        let lists = self.current.revocation_lists();
        if !Arc::ptr_eq(&lists, &previous_lists) {
            self.generation.fetch_add(1, Ordering::Release);
            export_revocations(&lists, &previous_lists);
            let is_revoked = self.current.is_revoked();
            if !self.revoked.swap(is_revoked, Ordering::AcqRel) && is_revoked {
                tracing::error!("{REVOKED}");
            }
        }
        match result {
            Ok(true) => {
                export_expiry(&self.current.certificates());
                tracing::info!("reloaded the certificates");
                self.warn_about_uncovered_addresses();
            }
            Ok(false) if previous_error.is_some() => tracing::info!("the certificate files are valid again"),
            Ok(false) => {}
            Err(error) => {
                self.reload_errors.increment(1);
                if previous_error.as_ref() != Some(&error) {
                    tracing::warn!(%error, "cannot reload the certificates; the previous ones stay in use");
                }
            }
        }
    }

    /// Withdraws the trust in every chain that has expired or is revoked, or that the CA bundles no longer verify.
    fn check_connections(&self, now: SystemTime) {
        let open: Vec<_> = {
            let mut connections = self.connections.lock();
            connections.retain(|trust| trust.strong_count() > 0);
            connections.iter().filter_map(Weak::upgrade).collect()
        };
        let generation = self.generation();
        let (mut revoked, mut invalid) = (BTreeMap::<(&str, &str), usize>::new(), 0_usize);
        for trust in open.iter().filter(|trust| !trust.withdrawn.load(Ordering::Acquire)) {
            let is_verified = trust.generation.load(Ordering::Relaxed) == generation;
            let verified = if is_verified { Ok(()) } else { self.current.verify(trust.port, &trust.chain) };
            let CertificateInfo { subject, serial, not_after, .. } = &trust.certificate;
            if verified.is_ok() && now <= *not_after {
                trust.generation.store(generation, Ordering::Relaxed);
            } else if matches!(verified, Err(rustls::Error::InvalidCertificate(CertificateError::Revoked))) {
                trust.withdraw();
                *revoked.entry((subject.as_str(), serial.as_str())).or_default() += 1;
            } else if trust.grace_polls.fetch_sub(1, Ordering::Relaxed) == 0 {
                trust.withdraw();
                invalid += 1;
            }
        }
        for ((subject, serial), connections) in revoked {
            tracing::warn!(subject, serial, connections, "closing the connections of a revoked certificate");
        }
        if invalid > 0 {
            let connections = invalid;
            tracing::info!(connections, "closing connections whose certificates have expired or are no longer trusted");
        }
    }
}

/// Exports the expiry of each file. A chain is valid until its first certificate expires. A bundle is valid until its
/// last CA does, because during a rotation it also holds the CA that is being replaced.
fn export_expiry(certificates: &[CertificateInfo]) {
    for CertificateInfo { file, not_after, .. } in certificates {
        let combine = if file == "node.crt" { SystemTime::min } else { SystemTime::max };
        let same_file = certificates.iter().filter(|other| other.file == *file);
        let expiry = same_file.map(|other| other.not_after).fold(*not_after, combine);
        let seconds = expiry.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
        metrics::gauge!("flotilla_certificate_expiry_timestamp_seconds", "file" => file.clone()).set(seconds);
    }
}

/// Exports the size of each file of revocation lists, and the time at which its first list expires.
fn export_revocations(current: &[RevocationList], previous: &[RevocationList]) {
    for file in ["ca.crl", "client-ca.crl"] {
        let lists: Vec<_> = current.iter().filter(|list| list.file == file).collect();
        let revoked: usize = lists.iter().map(|list| list.revoked.len()).sum();
        metrics::gauge!("flotilla_certificates_revoked", "file" => file).set(revoked as f64);
        let expiry = lists.iter().map(|list| list.next_update.duration_since(UNIX_EPOCH).unwrap_or_default()).min();
        // A gauge cannot be removed, and the expiry of a file that is gone must not cause an alert.
        let removed = previous.iter().any(|list| list.file == file).then_some(f64::INFINITY);
        if let Some(seconds) = expiry.as_ref().map(Duration::as_secs_f64).or(removed) {
            metrics::gauge!("flotilla_certificate_expiry_timestamp_seconds", "file" => file).set(seconds);
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_security::authority::{Authority, Existing, Validity};
    use flotilla_security::rustls::pki_types::pem::PemObject as _;

    use super::*;

    #[test]
    fn peer_connections_of_a_retired_ca_are_not_all_closed_at_once() {
        let (dir, day) = (tempfile::tempdir().unwrap(), Duration::from_secs(86_400));
        let (mut authority, certs) = (Authority::create(&dir.path().join("ca"), day).unwrap(), dir.path().join("node"));
        let issue = |ca: &Authority| ca.issue_node(&certs, &[], Validity::from_now(day), Existing::Replace).unwrap();
        issue(&authority);
        let certificates = Certificates::new(NodeTls::load(&certs).unwrap());
        let chain = [CertificateDer::from_pem_file(certs.join("node.crt")).unwrap()];
        let peers: Vec<_> = (0..100).map(|_| certificates.track(Port::Peer, &chain, 0).unwrap()).collect();
        let closed_after_poll = || {
            certificates.reload();
            certificates.check_connections(SystemTime::now());
            peers.iter().filter(|trust| trust.withdrawn.load(Ordering::Acquire)).count()
        };
        authority.rotate(day).unwrap();
        issue(&authority);
        assert_eq!(closed_after_poll(), 0);
        authority.retire().unwrap();
        authority.trust(&certs).unwrap();
        let closed: Vec<_> = (0..PEER_CLOSE_POLLS).map(|_| closed_after_poll()).collect();
        assert!(closed[0] < 50 && closed.last() == Some(&100), "{closed:?}");
    }

    #[test]
    fn peer_connections_of_a_revoked_certificate_are_closed_at_once() {
        let (dir, day) = (tempfile::tempdir().unwrap(), Duration::from_secs(86_400));
        let (authority, certs) = (Authority::create(&dir.path().join("ca"), day).unwrap(), dir.path().join("node"));
        let issue = || {
            authority.issue_node(&certs, &[], Validity::from_now(day), Existing::Replace).unwrap();
            [CertificateDer::from_pem_file(certs.join("node.crt")).unwrap()]
        };
        let stolen = issue();
        let certificates = Certificates::new(NodeTls::load(&certs).unwrap());
        authority.revoke(&certs.join("node.crt")).unwrap();
        let honest = certificates.track(Port::Peer, &issue(), 0).unwrap();
        let thieves: Vec<_> = (0..20).map(|_| certificates.track(Port::Peer, &stolen, 0).unwrap()).collect();
        certificates.reload();
        certificates.check_connections(SystemTime::now());
        assert!(thieves.iter().all(|trust| trust.withdrawn.load(Ordering::Acquire)));
        assert!(!honest.withdrawn.load(Ordering::Acquire));

        let status = CertificateStatus(Some(Arc::clone(&certificates)));
        authority.revoke(&certs.join("node.crt")).unwrap();
        std::fs::copy(dir.path().join("ca/ca.crl"), certs.join("ca.crl")).unwrap();
        certificates.reload();
        certificates.check_connections(SystemTime::now());
        assert_eq!((status.problem(), honest.withdrawn.load(Ordering::Acquire)), (Some(REVOKED), true));
        issue();
        certificates.reload();
        assert_eq!(status.problem(), None);
    }
}
