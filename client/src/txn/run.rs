//! The retry loop for transactions.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use flotilla_types::Timestamp;

use super::options::TxnOptions;
use super::session::Session;
use super::steps::Txn;
use crate::client::Client;
use crate::error::Error;

/// Upper bound on the delay after the first attempt. It doubles with each further attempt.
const PAUSE_MIN: Duration = Duration::from_millis(1);
/// Upper bound on any delay between attempts.
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// The result of [`Client::run`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Committed<T> {
    /// The closure's return value.
    pub value: T,
    /// The commit timestamp. Pass it as [`TxnOptions::causality_token`] to transactions that must see this one.
    pub timestamp: Timestamp,
    /// The number of times that the closure ran.
    pub attempts: u32,
}

impl Client {
    /// Runs a closure in a transaction, commits, and retries on transient errors.
    ///
    /// The closure is rerun in a new transaction after a conflict (`RETRY_TXN`, `TXN_ABORTED`), or if a node or range
    /// was unavailable before the commit was sent. It should therefore have no side effects outside the transaction,
    /// and should propagate the errors of its steps with `?`. If it returns an error of its own, the transaction is
    /// rolled back and that error is returned.
    ///
    /// On a retry, reads lock the keys that caused earlier conflicts, so that the transaction queues for them instead
    /// of failing again.
    ///
    /// The closure is never rerun while an earlier run may have committed. The client's timeout covers all steps and
    /// delays, but does not interrupt the closure's other work. Resolving a lost commit response may take one more
    /// second. If the returned future is dropped, the transaction may or may not have committed.
    ///
    /// ```no_run
    /// use flotilla_client::{Client, Error, TxnOptions};
    ///
    /// # async fn example(client: &Client) -> Result<(), Error> {
    /// let taken = client
    ///     .run(TxnOptions::default(), |txn| async move {
    ///         let free = txn.get_for_update("seat/12").await?.is_none();
    ///         if free {
    ///             txn.put("seat/12", "ada").await?;
    ///         }
    ///         Ok::<_, Error>(free)
    ///     })
    ///     .await?;
    /// println!("{} after {} attempts", taken.value, taken.attempts);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// The closure takes the [`Txn`] by value because the compiler cannot prove that the future of a borrowing async
    /// closure is `Send`, which would prevent spawning it (rust-lang/rust#110338).
    ///
    /// # Errors
    /// The closure's error, or an error of [`OpenTxn::commit`](crate::OpenTxn::commit). When the timeout expires, the
    /// last attempt's error.
    pub async fn run<T, E, F, Fut>(&self, options: TxnOptions, mut work: F) -> Result<Committed<T>, E>
    where
        F: FnMut(Txn) -> Fut,
        Fut: Future<Output = Result<T, E>>,
        E: From<Error>,
    {
        let deadline = Instant::now() + self.timeout();
        let (mut attempts, mut contended) = (0, BTreeSet::new());
        loop {
            let txn = Txn::new(Session::begin(self, options, Some(deadline), std::mem::take(&mut contended)).await?);
            attempts += 1;
            let error = match work(txn.clone()).await {
                Ok(value) => match txn.session.lock().await.commit().await {
                    Ok(timestamp) => return Ok(Committed { value, timestamp, attempts }),
                    Err(error) => error.into(),
                },
                Err(error) => error,
            };
            let pause = pause(attempts);
            let retryable = {
                let mut session = txn.session.lock().await;
                contended = std::mem::take(&mut session.contended);
                session.retryable
            };
            if !retryable || Instant::now() + pause >= deadline {
                return Err(error);
            }
            // Release the locks before sleeping.
            drop(txn);
            tokio::time::sleep(pause).await;
        }
    }
}

/// Returns an exponential backoff with full jitter, so that conflicting transactions do not collide again.
fn pause(attempts: u32) -> Duration {
    let longest = PAUSE_MIN.saturating_mul(1 << (attempts - 1).min(16)).min(PAUSE_MAX);
    longest.mul_f64(rand::random_range(0.0..1.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_grows_up_to_its_maximum() {
        let longest = |attempts| (0..200).map(|_| pause(attempts)).max().unwrap_or_default();
        assert!(longest(1) <= PAUSE_MIN);
        assert!((PAUSE_MAX / 2..=PAUSE_MAX).contains(&longest(8)));
        assert!((PAUSE_MAX / 2..=PAUSE_MAX).contains(&longest(u32::MAX)));
    }
}
