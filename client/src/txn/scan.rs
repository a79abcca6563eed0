//! Scans within a transaction. Each chunk of rows is one step.

use flotilla_proto::v1::{self, txn_request::Step, txn_response::Reply};

use super::steps::Txn;
use crate::client::timestamp;
use crate::error::Error;
use crate::scan::{Row, Span};

/// A scan in progress, created by [`Txn::scan`]. Drop it to stop early.
#[must_use = "a scan does nothing until `next` or `collect` is called"]
pub struct TxnScan {
    txn: Txn,
    /// The part of the span that is still unread, or `None` after the last chunk.
    rest: Option<Span>,
    reverse: bool,
    /// The maximum number of rows still to fetch, or 0 for no limit.
    rows_max: u64,
    rows: Option<std::vec::IntoIter<v1::Row>>,
}

impl Txn {
    /// Scans a span in key order. No request is sent until the first call of [`TxnScan::next`].
    ///
    /// Rows arrive in chunks of about 1 MiB. At READ COMMITTED, the chunks share one snapshot only if no other step
    /// runs between them.
    pub fn scan(&self, span: Span) -> TxnScan {
        TxnScan { txn: self.clone(), rest: Some(span), reverse: false, rows_max: 0, rows: None }
    }
}

impl TxnScan {
    /// Makes the scan return rows in descending key order.
    pub fn reverse(mut self) -> Self {
        self.reverse = true;
        self
    }

    /// Limits the number of rows. 0 means no limit.
    pub fn rows_max(mut self, rows: u64) -> Self {
        self.rows_max = rows;
        self
    }

    /// Returns the next row, or `None` at the end of the scan.
    ///
    /// # Errors
    /// See [`Txn`] and [`Error`].
    pub async fn next(&mut self) -> Result<Option<Row>, Error> {
        loop {
            if let Some(row) = self.rows.as_mut().and_then(Iterator::next) {
                let written_at = timestamp(row.timestamp.as_ref());
                return Ok(Some(Row { key: row.key, value: row.value, written_at }));
            }
            // Keep `self.rest` until the chunk has arrived: a failed step may be retried after a rollback to a
            // savepoint.
            let Some(rest) = self.rest.clone() else { return Ok(None) };
            self.fetch_chunk(rest).await?;
        }
    }

    /// Returns all remaining rows.
    ///
    /// # Errors
    /// The same as [`TxnScan::next`].
    pub async fn collect(mut self) -> Result<Vec<Row>, Error> {
        let mut rows = Vec::new();
        while let Some(row) = self.next().await? {
            rows.push(row);
        }
        Ok(rows)
    }

    /// Fetches the next chunk.
    async fn fetch_chunk(&mut self, rest: Span) -> Result<(), Error> {
        let step = v1::TxnScan {
            start: rest.start.clone(),
            end: rest.end.clone(),
            reverse: self.reverse,
            rows_max: self.rows_max,
            chunk_bytes: 0,
        };
        let rows_max = if self.rows_max == 0 { u64::MAX } else { self.rows_max };
        let extract = |reply| match reply {
            Reply::Scan(chunk) if chunk.rows.len() as u64 <= rows_max => Some(chunk),
            _ => None,
        };
        let chunk = self.txn.execute(Step::Scan(step), extract).await?;
        let count = chunk.rows.len() as u64;
        let full = self.rows_max > 0 && count == self.rows_max;
        self.rows_max = self.rows_max.saturating_sub(count);
        self.rest = chunk.resume.filter(|_| !full).map(|resume| match self.reverse {
            true => Span { end: Some(resume), ..rest },
            false => Span { start: resume, ..rest },
        });
        self.rows = Some(chunk.rows.into_iter());
        Ok(())
    }
}
