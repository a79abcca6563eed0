//! A workload on rows with two columns, which transactions read through a projection.
//!
//! A transaction reads one column of some rows, and then changes one column of a row, deletes it or inserts it. Every
//! written column value is unique. The serial replay in `transactions` compares the columns that were read, so it finds
//! a commit that has overlooked a changed column, an insert or a deletion.

use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{GetManyRequest, KvError, Projection, ScanRequest};
use flotilla_types::{Key, KeySpan, Row, Wait};
use rand::RngExt;

use crate::workload::transactions::{Session, key};

const ROWS: u8 = 5;
const COLUMNS: u8 = 2;
const COLUMN_BYTES: usize = 8;

/// Returns the bytes of one column of a row.
pub(crate) fn column(row: &[u8], position: u8) -> Option<&[u8]> {
    row.as_chunks::<COLUMN_BYTES>().0.get(usize::from(position)).map(|column| column.as_slice())
}

fn projection(position: u8) -> Option<Projection> {
    let description = Bytes::copy_from_slice(&[position]);
    Some(Projection { description, is_same: |wanted, old, new| column(old, wanted[0]) == column(new, wanted[0]) })
}

impl Session {
    /// Reads columns, and then usually changes a row.
    pub(crate) async fn use_columns(&mut self) -> Result<(), KvError> {
        for _ in 0..self.random.random_range(1..3) {
            self.read_column().await?;
            // Other transactions must have time to write the rows.
            let think_time = Duration::from_millis(self.random.random_range(0..150));
            self.router.clock().sleep(think_time).await;
        }
        if self.random.random_bool(0.3) {
            // The counters are in another range, which rules out a one-phase commit.
            self.count().await?;
        }
        if self.random.random_bool(0.9) { self.change_row().await } else { Ok(()) }
    }

    /// Reads one column of some consecutive rows, with a batch or a scan.
    async fn read_column(&mut self) -> Result<(), KvError> {
        let (position, first) = (self.random.random_range(0..COLUMNS), self.random.random_range(0..ROWS));
        let end = self.random.random_range(first + 1..=ROWS);
        let keys: Vec<Key> = (first..end).map(|n| key(b'c', n)).collect();
        let (scans, reverse, deadline) = (self.random.random_bool(0.5), self.random.random_bool(0.3), self.deadline());
        let (mut txn, mut rows) = (self.txn.projected(projection(position)), Vec::<Row>::new());
        if scans {
            let mut rest = KeySpan { start: key(b'c', first), end: key(b'c', end) };
            while rest.start < rest.end {
                let request = ScanRequest { span: rest.clone(), reverse, rows_max: 0, bytes_max: 1 << 16, at: None };
                let chunk = txn.scan(request, Wait::Block, deadline).await?;
                rows.extend(chunk.rows);
                match chunk.resume {
                    Some(resume) if reverse => rest.end = resume,
                    Some(resume) => rest.start = resume,
                    None => break,
                }
            }
        } else {
            let request = GetManyRequest { keys: keys.clone(), lock: None, bytes_max: 1 << 16 };
            rows.extend(txn.get_many(request, Wait::Block, deadline).await?.into_iter().flatten());
        }
        for key in keys {
            let seen = rows.iter().find(|row| row.key == key).map(|row| row.value.clone());
            self.record.columns.push((key, seen, position));
        }
        Ok(())
    }

    async fn change_row(&mut self) -> Result<(), KvError> {
        let (key, lock) = (key(b'c', self.random.random_range(0..ROWS)), self.lock());
        let old = self.read(&key, lock, Wait::Block).await?;
        if old.is_some() && self.random.random_bool(0.1) {
            let deadline = self.deadline();
            self.record.last_write_at = self.router.clock().physical();
            self.txn.write(key.clone(), None, Wait::Block, deadline).await?;
            self.record.writes.insert(key, None);
            return Ok(());
        }
        let mut row = old.map_or_else(|| vec![0; usize::from(COLUMNS) * COLUMN_BYTES], |old| old.to_vec());
        let start = usize::from(self.random.random_range(0..COLUMNS)) * COLUMN_BYTES;
        row[start..start + COLUMN_BYTES].copy_from_slice(&self.next_element().to_be_bytes());
        self.write(&key, row.into(), Wait::Block).await
    }
}
