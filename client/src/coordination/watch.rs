//! Watches of keys and of SQL tables.
//!
//! Every response carries the cursor after its changes. A watch stores that cursor when it returns the changes, and
//! opens any new stream from there, so the application receives each change exactly once.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use flotilla_proto::v1;
use flotilla_proto::v1::watches_client::WatchesClient;
use flotilla_types::{Timestamp, milliseconds};

use super::call::rpc;
use super::resume::ResumingStream;
use crate::client::{Client, timestamp};
use crate::error::Error;
use crate::options::TIMEOUT_MAX;
use crate::scan::Span;

/// A position in the history of changes. Its text form is a timestamp, followed by `/` and the key in base64url if it
/// has one, and by `@` and the cluster in hexadecimal if it has one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cursor {
    /// All changes below this timestamp are before the cursor.
    pub timestamp: Timestamp,
    /// The last key whose change at `timestamp` is before the cursor. `None` if all of them are.
    pub key: Option<Bytes>,
    /// Identifies the cluster that issued the cursor. Other clusters reject it. `None` if it was made from a timestamp.
    pub cluster: Option<u64>,
}

impl Cursor {
    /// Returns the timestamp if no change at or below it can follow. The changes so far then form a consistent
    /// snapshot. Returns `None` in the middle of a large transaction.
    #[must_use]
    pub fn resolved(&self) -> Option<Timestamp> {
        self.key.is_none().then_some(self.timestamp)
    }

    fn from_wire(cursor: Option<v1::WatchCursor>) -> Result<Self, Error> {
        match cursor {
            Some(v1::WatchCursor { timestamp: Some(at), key, cluster }) => {
                Ok(Self { timestamp: at.into(), key, cluster })
            }
            _ => Err(Error::BadResponse { message: "the watch's cursor is missing" }),
        }
    }

    fn to_wire(&self) -> v1::WatchCursor {
        v1::WatchCursor { timestamp: Some(self.timestamp.into()), key: self.key.clone(), cluster: self.cluster }
    }
}

/// The position after all changes at or below a timestamp.
impl From<Timestamp> for Cursor {
    fn from(timestamp: Timestamp) -> Self {
        Self { timestamp, key: None, cluster: None }
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.timestamp)?;
        self.key.iter().try_for_each(|key| write!(f, "/{}", URL_SAFE_NO_PAD.encode(key)))?;
        self.cluster.iter().try_for_each(|cluster| write!(f, "@{cluster:016x}"))
    }
}

impl FromStr for Cursor {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (position, cluster) = text.split_once('@').map_or((text, None), |(rest, cluster)| (rest, Some(cluster)));
        let (at, key) = position.split_once('/').map_or((position, None), |(at, key)| (at, Some(key)));
        let cluster = cluster.map(|cluster| u64::from_str_radix(cluster, 16)).transpose();
        match (at.parse(), key.map(|key| URL_SAFE_NO_PAD.decode(key)).transpose(), cluster) {
            (Ok(timestamp), Ok(key), Ok(cluster)) => Ok(Self { timestamp, key: key.map(Bytes::from), cluster }),
            _ => Err(format!(
                "'{text}' is not a cursor: use one that a watch has printed, or a timestamp such as \
                 1790000000.000000000,0"
            )),
        }
    }
}

/// Options for [`Client::watch`] and [`Client::watch_table`].
#[derive(Debug, Clone)]
pub struct WatchOptions {
    /// The position from which to return changes. Default: now.
    pub after: Option<Cursor>,
    /// Whether to include the value that each change replaced. Default: false.
    pub previous_values: bool,
    /// How often to return the cursor while there are no changes. Default: 5 s.
    pub progress_interval: Duration,
}

impl Default for WatchOptions {
    fn default() -> Self {
        Self { after: None, previous_values: false, progress_interval: Duration::from_secs(5) }
    }
}

impl WatchOptions {
    /// Returns the options for starting at a cursor or after a timestamp. The timestamp of a scan continues that scan
    /// without a gap.
    #[must_use]
    pub fn after(position: impl Into<Cursor>) -> Self {
        Self { after: Some(position.into()), ..Self::default() }
    }

    fn idle_max(&self, client: &Client) -> Duration {
        self.progress_interval.saturating_mul(2).saturating_add(client.shared.options.attempt_timeout).min(TIMEOUT_MAX)
    }
}

/// A committed change of one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// The key.
    pub key: Bytes,
    /// The new value, or `None` for a deletion.
    pub value: Option<Bytes>,
    /// The value before the change, if it was requested and the key existed.
    pub previous_value: Option<Bytes>,
    /// The commit timestamp.
    pub timestamp: Timestamp,
    /// 16 bytes that are equal for all changes of one transaction.
    pub txn_id: Bytes,
}

/// The next changes of a watch. They include whole transactions, unless one exceeds about 1 MiB.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Changes<E = Event> {
    /// The changes, ordered by timestamp and then by key. Empty if the watch only reports its cursor.
    pub events: Vec<E>,
    /// The position after these changes.
    pub cursor: Cursor,
}

/// The changes of a span of keys, created by [`Client::watch`]. Drop it to stop watching.
pub struct Watch {
    stream: ResumingStream<v1::WatchRequest, v1::WatchResponse>,
    cursor: Cursor,
}

/// The changes of a SQL table, created by [`Client::watch_table`]. Drop it to stop watching.
pub struct TableWatch {
    stream: ResumingStream<v1::WatchTableRequest, v1::WatchTableResponse>,
    cursor: Cursor,
    /// The beginning of a line that is too long for one response.
    incomplete: String,
}

impl Client {
    /// Watches a key ([`Span::key`]), a prefix ([`Span::prefix`]) or any other span. By default, the watch includes
    /// every write that begins after this call has returned.
    ///
    /// Watches use connections of their own, so they do not delay other requests even if they are not read.
    ///
    /// # Errors
    /// The same as [`Watch::next`].
    pub async fn watch(&self, span: Span, options: WatchOptions) -> Result<Watch, Error> {
        let request = v1::WatchRequest {
            start: span.start,
            end: span.end,
            after: options.after.as_ref().map(Cursor::to_wire),
            previous_values: options.previous_values,
            progress_interval_ms: milliseconds(options.progress_interval).max(1),
        };
        let mut stream = ResumingStream::new(self, request, options.idle_max(self), rpc!(WatchesClient::watch));
        Ok(Watch { cursor: Cursor::from_wire(stream.next().await?.cursor)?, stream })
    }

    /// Watches the rows of a SQL table. An empty `database` selects the default one.
    ///
    /// # Errors
    /// Fails if the table does not exist. See also [`Watch::next`].
    pub async fn watch_table(&self, database: &str, table: &str, options: WatchOptions) -> Result<TableWatch, Error> {
        let request = v1::WatchTableRequest {
            database: database.to_owned(),
            table: table.to_owned(),
            after: options.after.as_ref().map(Cursor::to_wire),
            previous_values: options.previous_values,
            progress_interval_ms: milliseconds(options.progress_interval).max(1),
        };
        let mut stream = ResumingStream::new(self, request, options.idle_max(self), rpc!(WatchesClient::watch_table));
        Ok(TableWatch { cursor: Cursor::from_wire(stream.next().await?.cursor)?, stream, incomplete: String::new() })
    }
}

impl Watch {
    /// Waits for the next changes, or for the next report of the cursor. If the node fails or hangs, the watch
    /// continues on another. Cancel-safe.
    ///
    /// # Errors
    /// [`Reason::BelowGcThreshold`](flotilla_proto::reason::Reason::BelowGcThreshold) if changes after the cursor may
    /// have been garbage-collected, and [`Reason::HistoryReset`](flotilla_proto::reason::Reason::HistoryReset) if a
    /// restore or a recovery has replaced the keys since, or the client now reaches another cluster. In both cases,
    /// discard any copy, scan the span again, and watch from the scan's timestamp. Another [`Error`] if no
    /// node accepts the watch within the client's timeout. Calling `next` again then resumes without a gap.
    pub async fn next(&mut self) -> Result<Changes, Error> {
        self.stream.request.after = Some(self.cursor.to_wire());
        let response = self.stream.next().await?;
        self.stream.record_progress(response.cursor != self.stream.request.after);
        self.cursor = Cursor::from_wire(response.cursor)?;
        let event = |v1::WatchEvent { key, value, previous_value, timestamp: at, txn_id }| Event {
            key,
            value,
            previous_value,
            timestamp: timestamp(at.as_ref()),
            txn_id,
        };
        Ok(Changes { events: response.events.into_iter().map(event).collect(), cursor: self.cursor.clone() })
    }

    /// Returns the position after the changes that have been returned.
    #[must_use]
    pub const fn cursor(&self) -> &Cursor {
        &self.cursor
    }
}

impl TableWatch {
    /// Like [`Watch::next`], but returns one line of JSON for each changed row (docs/reference/sql.md).
    ///
    /// # Errors
    /// The same as [`Watch::next`].
    pub async fn next(&mut self) -> Result<Changes<String>, Error> {
        self.stream.request.after = Some(self.cursor.to_wire());
        let v1::WatchTableResponse { mut changes, cursor, line_offset, incomplete } = self.stream.next().await?;
        self.stream.record_progress(cursor != self.stream.request.after || incomplete);
        if let Some(first) = changes.first_mut() {
            let beginning = std::mem::take(&mut self.incomplete);
            if line_offset > 0 {
                if line_offset != beginning.len() as u64 {
                    return Err(Error::BadResponse { message: "a part of a line does not continue the previous one" });
                }
                *first = beginning + first.as_str();
            }
        }
        if incomplete {
            self.incomplete = changes.pop().unwrap_or_default();
        }
        self.cursor = Cursor::from_wire(cursor)?;
        Ok(Changes { events: changes, cursor: self.cursor.clone() })
    }

    /// Returns the position after the changes that have been returned.
    #[must_use]
    pub const fn cursor(&self) -> &Cursor {
        &self.cursor
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursors_round_trip_through_text() {
        for key in [None, Some(&b""[..]), Some(b"a/\xff\xff\xff\0")] {
            for cluster in [None, Some(0), Some(u64::MAX)] {
                let timestamp = Timestamp { wall: 7, logical: 3 };
                let cursor = Cursor { timestamp, key: key.map(Bytes::from_static), cluster };
                assert_eq!(cursor.to_string().parse(), Ok(cursor));
            }
        }
        for bad in ["", "7", "/YQ", "0.000000007,3/?", "0.000000007,3@"] {
            assert!(bad.parse::<Cursor>().is_err(), "{bad}");
        }
    }
}
