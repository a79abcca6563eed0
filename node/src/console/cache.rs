//! The last known value of data that may become unreadable.

use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_types::milliseconds;
use parking_lot::Mutex;
use serde_json::{Value, json};

/// A request reuses a value that is younger than this, so that many browsers cause few reads.
const REUSE_AGE: Duration = Duration::from_secs(2);
/// The age at which a value is read again although no browser has requested it.
const BACKGROUND_AGE: Duration = Duration::from_secs(30);

/// The last successful read, and the error of the latest read if that failed.
pub(super) struct Known<T> {
    last: Option<(Arc<T>, Instant)>,
    pub(super) error: Option<String>,
}

impl<T> Known<T> {
    /// Returns the value unless the latest read failed.
    pub(super) fn current(&self) -> Option<&T> {
        self.last().filter(|_| self.error.is_none()).map(|(value, _)| value)
    }

    /// Returns the last value that was read, and its age.
    pub(super) fn last(&self) -> Option<(&T, Duration)> {
        self.last.as_ref().map(|(value, read)| (&**value, read.elapsed()))
    }

    /// Returns `{data, age_ms, error}`. The first two are null if no read has succeeded yet.
    pub(super) fn to_json(&self, convert: impl FnOnce(&T) -> Value) -> Value {
        let (data, age) = self.last().map(|(value, age)| (convert(value), age)).unzip();
        json!({ "data": data, "age_ms": age.map(milliseconds), "error": self.error })
    }

    fn is_younger_than(&self, age: Duration) -> bool {
        self.last.as_ref().is_some_and(|(_, read)| read.elapsed() < age)
    }
}

/// Who needs a cached value, which decides whether it is read again.
#[derive(Clone, Copy)]
pub(super) enum Reader {
    /// A browser. It does not repeat a failed read, because each attempt would take until its deadline.
    Request,
    /// The background task, which does repeat failed reads.
    Background,
}

/// Holds one [`Known`] value.
pub(super) struct Cache<T>(Mutex<Known<T>>);

impl<T> Cache<T> {
    pub(super) const fn new() -> Self {
        Self(Mutex::new(Known { last: None, error: None }))
    }

    /// Returns the value, after running `read` if `reader` needs a newer one. `read` must have a deadline.
    pub(super) async fn get(&self, reader: Reader, read: impl Future<Output = Result<T, String>>) -> Known<T> {
        let known = self.peek();
        let is_sufficient = match reader {
            Reader::Request => known.error.is_some() || known.is_younger_than(REUSE_AGE),
            Reader::Background => known.error.is_none() && known.is_younger_than(BACKGROUND_AGE),
        };
        if is_sufficient {
            return known;
        }
        match read.await {
            Ok(value) => *self.0.lock() = Known { last: Some((Arc::new(value), Instant::now())), error: None },
            Err(error) => self.0.lock().error = Some(error),
        }
        self.peek()
    }

    pub(super) fn peek(&self) -> Known<T> {
        let known = self.0.lock();
        Known { last: known.last.clone(), error: known.error.clone() }
    }

    /// Lets the next request repeat a failed read.
    pub(super) fn clear_error(&self) {
        self.0.lock().error = None;
    }

    pub(super) fn clear(&self) {
        *self.0.lock() = Known { last: None, error: None };
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[tokio::test]
    async fn failed_read_keeps_the_value_and_is_repeated_only_in_the_background() {
        let cache = Cache(Mutex::new(Known { last: Some((Arc::new(1), Instant::now() - REUSE_AGE)), error: None }));
        let failed = cache.get(Reader::Request, ready(Err("no quorum".to_owned()))).await.to_json(|n| json!(n));
        assert_eq!((&failed["data"], &failed["error"]), (&json!(1), &json!("no quorum")));
        assert_eq!(cache.get(Reader::Request, ready(Ok(2))).await.current(), None);
        assert_eq!(cache.get(Reader::Background, ready(Ok(3))).await.current(), Some(&3));
    }
}
