//! The rules of the protocol, each of which can be removed. docs/design/transactions.md cites them by name.

use super::Property;
use super::configurations::{Configuration, LIMIT_COMMIT, LIMIT_PUTS, LIMIT_RESHAPE, LIMIT_STATEMENTS};
use crate::rules::rules;

rules! {
    /// A request waits until each earlier intent is resolved, or its transaction is known not to be acknowledged.
    AwaitIntents "await-intents": LIMIT_COMMIT violates NoStaleRead,
    /// A request also waits for the intents above the replica's clock, up to the maximum offset.
    UncertainIntents "uncertain-intents": LIMIT_COMMIT violates NoStaleRead,
    /// A STAGING transaction may have been acknowledged, unless it is staged above the request's uncertainty limit.
    AwaitStaged "await-staged": LIMIT_COMMIT violates NoStaleRead,
    /// An intent advances the replica's clock, so a transaction that is anchored above the clock has none there.
    ClockWithIntent "clock-with-intent": LIMIT_COMMIT violates NoStaleRead,
    /// The response is the newest version after the wait, and not at the arrival of the request.
    NewestAfterWait "newest-after-wait": LIMIT_COMMIT violates NoStaleRead,
    /// The result of a query of a transaction's record holds only for the request that has made it.
    QueryPerRequest "query-per-request": LIMIT_STATEMENTS violates NoStaleRead,
    /// The right-hand side of a split inherits the timestamp of the range's newest version.
    SplitKeepsNewest "split-keeps-newest": LIMIT_RESHAPE violates NoStaleRead,
    /// The newest version of a merged range is the newer of those of its halves.
    MergeKeepsNewest "merge-keeps-newest": LIMIT_RESHAPE violates NoStaleRead,
    /// A local limit is the highest response of all ranges of its spans.
    HighestResponse "highest-response": LIMIT_PUTS violates NoStaleRead,
    /// A local limit applies only to the spans for which it was requested.
    OnlyAskedSpans "only-asked-spans": LIMIT_PUTS violates NoStaleRead,
    /// A statement discards the local limit of the one before.
    LimitPerStatement "limit-per-statement": LIMIT_STATEMENTS violates NoStaleRead,
}
