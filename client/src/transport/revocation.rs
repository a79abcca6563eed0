//! Applies a changed `ca.crl` to the established connections of a client.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use flotilla_security::rustls::pki_types::CertificateDer;
use flotilla_security::tls::RevokedNodes;
use tokio::sync::watch;
use tokio::time::timeout;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The modification time and the size of a file.
type Version = (SystemTime, u64);

/// The revoked node certificates of one directory. Each connection has a clone.
#[derive(Clone)]
pub(super) struct Revocations(watch::Receiver<Option<RevokedNodes>>);

impl Revocations {
    /// Spawns a task that polls the file in `dir` until the result and all its clones are dropped.
    pub(super) fn follow(dir: PathBuf) -> Self {
        let (sender, receiver) = watch::channel(None);
        tokio::spawn(async move {
            let mut known = None;
            while timeout(POLL_INTERVAL, sender.closed()).await.is_err() {
                let dir = dir.clone();
                let loaded = tokio::task::spawn_blocking(move || load_if_changed(&dir, known)).await;
                if let Ok(Some((version, revoked))) = loaded {
                    known = Some(version);
                    sender.send_replace(Some(revoked));
                }
            }
        });
        Self(receiver)
    }

    /// Returns whether a list that this clone has not seen before revokes `chain`. Without one, it takes no lock.
    pub(super) fn newly_revoke(&mut self, chain: &[CertificateDer<'_>]) -> bool {
        self.0.has_changed().unwrap_or(false)
            && self.0.borrow_and_update().as_ref().is_some_and(|revoked| revoked.contains(chain))
    }
}

/// Returns `None` if the file is missing, invalid, or still has the version `known`. The last list then stays in use.
fn load_if_changed(dir: &Path, known: Option<Version>) -> Option<(Version, RevokedNodes)> {
    let metadata = fs::metadata(RevokedNodes::path(dir)).ok()?;
    let version = (metadata.modified().ok()?, metadata.len());
    if known == Some(version) {
        return None;
    }
    Some((version, RevokedNodes::load(dir).ok()?))
}
