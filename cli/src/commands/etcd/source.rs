//! Reads one revision of the etcd cluster or keyspace that an import or an export copies.

use etcd_client::{GetOptions, GetResponse, ResponseHeader};
use flotilla_proto::v1;
use futures::{StreamExt, TryStreamExt, stream};
use tonic::Code;

use super::connection::{CallError, Connection};
use crate::failure::Failure;

/// The size at which a page aims, and the limit on its keys. Pages are large because etcd counts all remaining keys for
/// each one. The limit bounds what etcd loads when large values follow small ones.
const PAGE_BYTES: usize = 16 << 20;
const PAGE_KEYS_MAX: usize = 10_000;
/// The first page is small, because nothing is known about the values yet. Each is at most this much larger than the
/// one before.
const PAGE_GROWTH: usize = 8;
/// A larger response is discarded, and requested again with fewer keys.
const RESPONSE_BYTES_MAX: usize = 256 << 20;
/// Below the 1.5 MiB that etcd accepts by default.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Number of leases that are read concurrently.
const LEASE_READS: usize = 32;

/// The revision of the source that is copied.
#[derive(Debug, Clone, Copy)]
pub(super) struct Snapshot {
    pub(super) cluster_id: u64,
    pub(super) revision: i64,
    pub(super) raft_term: u64,
    pub(super) keys: u64,
}

impl Snapshot {
    /// Checks that a response shows the source still at this revision.
    fn check(&self, response: &GetResponse) -> Result<(), Failure> {
        let header = header(response)?;
        if header.cluster_id() != self.cluster_id {
            return Err(Failure::Stopped("the URLs in --from belong to different etcd clusters".to_owned()));
        }
        if header.revision() == self.revision {
            return Ok(());
        }
        Err(Failure::Stopped(format!(
            "the source has changed during the copy, from revision {} to {}: stop all its writers and start again; \
             an expiring lease also writes, so wait until the leases of the stopped clients have expired",
            self.revision,
            header.revision()
        )))
    }
}

/// The position of the next page.
pub(super) struct Cursor {
    start: Vec<u8>,
    keys_max: usize,
}

impl Cursor {
    pub(super) fn first() -> Self {
        Self { start: vec![0], keys_max: PAGE_GROWTH }
    }
}

pub(super) struct Source(pub(super) Connection);

impl Source {
    /// Returns the current revision.
    pub(super) async fn snapshot(&self) -> Result<Snapshot, Failure> {
        let response = self.get(&[0], GetOptions::new().with_from_key().with_count_only()).await?;
        let (header, keys) = (header(&response)?, response.count().unsigned_abs());
        Ok(Snapshot {
            cluster_id: header.cluster_id(),
            revision: header.revision(),
            raft_term: header.raft_term(),
            keys,
        })
    }

    /// Checks with a linearizable read that nothing was written since `snapshot`.
    pub(super) async fn check_unchanged(&self, snapshot: &Snapshot) -> Result<(), Failure> {
        snapshot.check(&self.get(&[0], GetOptions::new().with_count_only()).await?)
    }

    /// Returns the leases that exist now, because etcd cannot read them at a revision.
    pub(super) async fn leases(&self) -> Result<Vec<v1::EtcdLease>, Failure> {
        let listed = self.0.call(|mut client| async move { client.leases().await }).await?;
        let ids: Vec<i64> = listed.leases().iter().map(etcd_client::LeaseStatus::id).collect();
        let read = |id| async move {
            let lease = self.0.call(move |mut client| async move { client.lease_time_to_live(id, None).await }).await?;
            Ok::<_, Failure>(v1::EtcdLease { id, ttl_seconds: lease.granted_ttl() })
        };
        let mut leases: Vec<_> = stream::iter(ids).map(read).buffer_unordered(LEASE_READS).try_collect().await?;
        // The TTL of a lease that has just ended is zero.
        leases.retain(|lease| lease.ttl_seconds > 0);
        Ok(leases)
    }

    /// Returns the keys of `snapshot` from `cursor` on, and the cursor for the rest. Fails if the source has changed.
    pub(super) async fn page(
        &self,
        snapshot: &Snapshot,
        Cursor { start, mut keys_max }: Cursor,
    ) -> Result<(Vec<v1::EtcdKey>, Option<Cursor>), Failure> {
        let mut response = loop {
            let options = GetOptions::new().with_from_key().with_revision(snapshot.revision);
            match self.get(&start, options.with_limit(keys_max as i64)).await {
                Ok(response) => break response,
                Err(error) => {
                    // A compaction beyond the revision, which is also OUT_OF_RANGE, implies a change.
                    self.check_unchanged(snapshot).await?;
                    let may_be_large = [Code::OutOfRange, Code::ResourceExhausted, Code::DeadlineExceeded];
                    if keys_max == 1 || !may_be_large.contains(&error.code) {
                        return Err(error.into());
                    }
                    keys_max = keys_max.div_ceil(PAGE_GROWTH);
                }
            }
        };
        snapshot.check(&response)?;
        let keys: Vec<_> = response.take_kvs().into_iter().map(key_message).collect();
        let bytes = keys.iter().map(|key| key.key.len() + key.value.len()).sum();
        let cursor = keys
            .last()
            .filter(|_| response.more())
            .map(|last| Cursor { start: [&last.key[..], &[0]].concat(), keys_max: next_page_keys(keys.len(), bytes) });
        Ok((keys, cursor))
    }

    async fn get(&self, key: &[u8], options: GetOptions) -> Result<GetResponse, CallError> {
        self.0
            .call(|client| {
                let mut kv = client.kv_client().max_decoding_message_size(RESPONSE_BYTES_MAX);
                let (key, options) = (key.to_vec(), options.clone());
                async move { kv.get(key, Some(options)).await }
            })
            .await
    }
}

fn header(response: &GetResponse) -> Result<&ResponseHeader, Failure> {
    response.header().ok_or_else(|| Failure::Stopped("a response of the source has no header".to_owned()))
}

fn key_message(pair: etcd_client::KeyValue) -> v1::EtcdKey {
    let (create_revision, mod_revision) = (pair.create_revision(), pair.mod_revision());
    let (version, lease) = (pair.version(), pair.lease());
    let (key, value) = pair.into_key_value();
    v1::EtcdKey { key: key.into(), value: value.into(), create_revision, mod_revision, version, lease }
}

pub(super) fn size_bytes(key: &v1::EtcdKey) -> usize {
    key.key.len() + key.value.len()
}

/// Divides `keys` into batches of at most `keys_max` keys and [`BATCH_BYTES_MAX`]. A larger key gets one of its own.
pub(super) fn batches(keys: Vec<v1::EtcdKey>, keys_max: usize) -> Vec<Vec<v1::EtcdKey>> {
    let (mut batches, mut bytes) = (Vec::<Vec<_>>::new(), 0);
    for key in keys {
        bytes += size_bytes(&key);
        match batches.last_mut() {
            Some(batch) if batch.len() < keys_max && bytes <= BATCH_BYTES_MAX => batch.push(key),
            _ => {
                bytes = size_bytes(&key);
                batches.push(vec![key]);
            }
        }
    }
    batches
}

/// Returns the limit for the page that follows one with `keys` keys of `bytes` in total.
fn next_page_keys(keys: usize, bytes: usize) -> usize {
    (PAGE_BYTES / bytes.div_ceil(keys).max(1)).min(keys * PAGE_GROWTH).clamp(1, PAGE_KEYS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_grow_gradually_and_shrink_at_once() {
        assert_eq!(next_page_keys(8, 800), 64);
        assert_eq!(next_page_keys(4096, 409_600), PAGE_KEYS_MAX);
        assert_eq!(next_page_keys(100, 100 << 20), 16);
        assert_eq!(next_page_keys(1, 2 * PAGE_BYTES), 1);
    }

    #[test]
    fn batches_are_limited_by_keys_and_by_bytes() {
        let lengths = |values: &[usize]| -> Vec<usize> {
            let key = |bytes: &usize| v1::EtcdKey { value: vec![0; *bytes].into(), ..v1::EtcdKey::default() };
            batches(values.iter().map(key).collect(), 100).iter().map(Vec::len).collect()
        };
        assert_eq!(lengths(&[1; 101]), [100, 1]);
        assert_eq!(lengths(&[1, 2 * BATCH_BYTES_MAX, 1, BATCH_BYTES_MAX - 1, 1]), [1, 1, 2, 1]);
    }
}
