//! Key-value operations on the table `bench_kv`. Each is one prepared statement outside a transaction block.

use bytes::Bytes;

use super::pool::{Access, Postgres};
use crate::args::{ClusterArgs, IsolationArg};
use crate::error::TargetError;
use crate::target::api::Target;

const CREATE: &str = "CREATE TABLE IF NOT EXISTS bench_kv (key bytea PRIMARY KEY, value bytea NOT NULL)";
const READ: &str = "SELECT value FROM bench_kv WHERE key = $1";
const READ_FOR_UPDATE: &str = "SELECT value FROM bench_kv WHERE key = $1 FOR UPDATE";
const SCAN: &str = "SELECT key, value FROM bench_kv WHERE key >= $1 AND key < $2 ORDER BY key LIMIT $3";
const UPDATE: &str = "UPDATE bench_kv SET value = $2 WHERE key = $1";
const WRITE: &str = "INSERT INTO bench_kv VALUES ($1, $2) ON CONFLICT (key) DO UPDATE SET value = excluded.value";
const WRITE_ALL: &str = "
    INSERT INTO bench_kv SELECT * FROM unnest($1::bytea[], $2::bytea[])
    ON CONFLICT (key) DO UPDATE SET value = excluded.value";
const LAST_KEY_OF_BATCH: &str = "
    SELECT key FROM (SELECT key FROM bench_kv WHERE key >= $1 AND key < $2 ORDER BY key LIMIT 1000) batch
    ORDER BY key DESC LIMIT 1";
const DELETE: &str = "DELETE FROM bench_kv WHERE key >= $1 AND key <= $2";

impl Postgres {
    /// Creates a client like [`Postgres::from_args`], and the key-value table unless it exists.
    pub(crate) async fn open_kv(args: &ClusterArgs, isolation: IsolationArg) -> Result<Self, TargetError> {
        let client = Self::from_args(args, isolation)?;
        client.setup(CREATE).await?;
        Ok(client)
    }

    /// Deletes the keys in `[start, end)`. Works in batches, because Flotilla limits the size of a transaction.
    pub(crate) async fn delete_keys(&self, start: &[u8], end: &[u8]) -> Result<(), TargetError> {
        let mut next = Some(start.to_vec());
        while let Some(start) = &next {
            let batch = self.run(|session| async move {
                let Some(row) = session.query(LAST_KEY_OF_BATCH, &[start, &end]).await?.pop() else { return Ok(None) };
                let last: Vec<u8> = row.try_get(0)?;
                session.query(DELETE, &[start, &last]).await?;
                Ok(Some(last))
            });
            next = batch.await.1?;
        }
        Ok(())
    }

    /// Reads and then overwrites an existing key in one transaction. Returns like [`Postgres::run`].
    pub(crate) async fn overwrite(&self, key: &[u8], value: &[u8], lock: bool) -> (u64, Result<(), TargetError>) {
        self.transaction(Access::ReadWrite, |session| async move {
            session.row(if lock { READ_FOR_UPDATE } else { READ }, &[&key]).await?;
            session.change(UPDATE, &[&key, &value]).await
        })
        .await
    }
}

impl Target for Postgres {
    async fn open(args: &ClusterArgs) -> Result<Self, TargetError> {
        Self::open_kv(args, IsolationArg::Serializable).await
    }

    async fn open_one(url: &str, args: &ClusterArgs) -> Result<Self, TargetError> {
        Self::open(&ClusterArgs { url: vec![url.to_owned()], ..args.clone() }).await
    }

    async fn read(&self, key: Bytes) -> Result<bool, TargetError> {
        let key = &key[..];
        self.run(|session| async move { Ok(!session.query(READ, &[&key]).await?.is_empty()) }).await.1
    }

    async fn scan(&self, start: Bytes, end: Bytes, rows: u32) -> Result<usize, TargetError> {
        let (start, end, rows) = (&start[..], &end[..], i64::from(rows));
        self.run(|session| async move { Ok(session.query(SCAN, &[&start, &end, &rows]).await?.len()) }).await.1
    }

    async fn write(&self, key: Bytes, value: Bytes) -> Result<(), TargetError> {
        self.write_with_attempts(key, value).await.1
    }

    async fn write_with_attempts(&self, key: Bytes, value: Bytes) -> (u64, Result<(), TargetError>) {
        let (key, value) = (&key[..], &value[..]);
        self.run(|session| async move { session.change(WRITE, &[&key, &value]).await }).await
    }

    async fn write_all(&self, rows: Vec<(Bytes, Bytes)>) -> Result<(), TargetError> {
        let (keys, values): &(Vec<&[u8]>, Vec<&[u8]>) = &rows.iter().map(|(key, value)| (&key[..], &value[..])).unzip();
        self.run(|session| async move { session.change(WRITE_ALL, &[keys, values]).await }).await.1
    }

    fn finish_load(&self) {
        self.close_idle_sessions();
    }
}
