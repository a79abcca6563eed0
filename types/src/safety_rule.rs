//! The rules that the simulator can omit, in order to show that its checks notice (docs/design/simulation.md, "Omitted
//! rules").

pub use switches::SafetySwitches;

#[cfg(feature = "safety-switches")]
mod switches {
    /// The protections that a test has turned off. The default turns off none.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
    pub struct SafetySwitches {
        /// A rule to break.
        pub omitted_rule: Option<super::SafetyRule>,
        /// Makes splits and transfers lose the unreplicated locks, as a crash does far less often.
        pub drops_locks: bool,
        /// Lets the unit tests of Raft groups use entries without checksums.
        pub skips_checksums: bool,
    }

    impl SafetySwitches {
        /// Returns whether `rule` applies.
        #[must_use]
        pub fn follows(self, rule: super::SafetyRule) -> bool {
            self.omitted_rule != Some(rule)
        }

        /// Returns whether a split or a transfer replicates the unreplicated locks.
        #[must_use]
        pub const fn hands_over_locks(self) -> bool {
            !self.drops_locks
        }

        /// Returns whether entry checksums are verified before an append.
        #[must_use]
        pub const fn verifies_entries(self) -> bool {
            !self.skips_checksums
        }
    }
}

#[cfg(not(feature = "safety-switches"))]
mod switches {
    /// Has no state without the Cargo feature `safety-switches`, so that no protection can be turned off.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
    pub struct SafetySwitches {}

    #[allow(missing_docs, reason = "the methods are documented where they can return false")]
    impl SafetySwitches {
        pub const fn follows(self, _: super::SafetyRule) -> bool {
            true
        }

        pub const fn hands_over_locks(self) -> bool {
            true
        }

        pub const fn verifies_entries(self) -> bool {
            true
        }
    }
}

/// A condition that read leases, local limits, best-effort locks, the etcd API or backups rely on. A node follows all
/// of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SafetyRule {
    /// A grant ends no later than its leader's lease.
    WithinLease,
    /// A holder ignores a grant that is older than one that it has received.
    NewestGrant,
    /// A holder ignores a grant for an earlier boot of its store.
    BootCount,
    /// A holder blocks the keys of a grant before it has applied the grant's index.
    BlockOnReceipt,
    /// A holder relies on a grant only after it has applied the grant's index.
    ApplyFirst,
    /// A grant must cover the uncertainty limit of a read, and the holder's clock.
    UncertaintyLimit,
    /// A holder does not read past an intent.
    NoIntents,
    /// A write waits until each holder has acknowledged its block, or its lease has expired.
    WaitForHolders,
    /// The leader records the reads that its holders report.
    TimestampCache,
    /// If a holder's reads are unknown, all keys count as read at the end of its lease.
    ExpiryFloor,
    /// The keys of a write stay blocked until the write is applied.
    BlockedUntilApplied,
    /// A leader revokes all grants before it transfers its leadership.
    RevokeTransfer,
    /// A split blocks the right-hand side.
    RevokeSplit,
    /// Both leaders of a merge revoke all grants before they end their leases.
    RevokeMerge,
    /// Renewals extend only the latest grant, and only once it is acknowledged.
    RenewAcknowledged,
    /// A local limit waits for the intents that may belong to an acknowledged commit.
    AwaitIntents,
    /// A local limit is the highest response of all ranges of its spans.
    HighestResponse,
    /// A local limit applies only to the spans for which it was requested.
    OnlyAskedSpans,
    /// A READ COMMITTED statement discards the local limit of the one before.
    LimitPerStatement,
    /// An insert takes its best-effort locks only after it has locked its own key.
    OwnKeyFirst,
    /// A locking read of absent keys is recorded at its transaction's write timestamp.
    AbsentUpToWrite,
    /// An etcd sequencer appends to the log only if the head is still the one that it wrote.
    EtcdCompareHead,
    /// A linearizable etcd read first reads the head of the log.
    EtcdReadHead,
    /// A process that skips part of an etcd log makes its watchers read that part from storage.
    EtcdWatchGap,
    /// An etcd progress notification waits until the stream has sent all earlier events.
    EtcdProgressAfterEvents,
    /// The events of an etcd keyspace's compact revision remain.
    EtcdCompactRevision,
    /// The keepalive of an etcd lease is stored before it is acknowledged.
    EtcdStoreKeepalive,
    /// A slot protects its confirmed timestamp, and no later one.
    SlotProtectsConfirmed,
    /// Only the latest reader of a slot can confirm a timestamp.
    SlotEpoch,
    /// A continuous backup exports the changes that a node no longer has in memory.
    LogFillsGaps,
    /// A merge of segments keeps the older versions of each key.
    LogKeepsHistory,
    /// A continuous backup uses passive subscriptions.
    LogIsPassive,
    /// The ranges of a standby reject the writes of an earlier step.
    StandbySteps,
    /// A standby completes its current step before it is promoted.
    StandbyWholeStep,
    /// A replication stream sends updates that exchange the values of a unique index as deletions and insertions.
    PublishSwaps,
    /// A replication stream decodes each change with the descriptors of its timestamp.
    PublishSchemaOfChange,
}

impl SafetyRule {
    /// All rules but those of slots and their consumers, which have tests of their own.
    pub const ALL: [Self; 27] = [
        Self::WithinLease,
        Self::NewestGrant,
        Self::BootCount,
        Self::BlockOnReceipt,
        Self::ApplyFirst,
        Self::UncertaintyLimit,
        Self::NoIntents,
        Self::WaitForHolders,
        Self::TimestampCache,
        Self::ExpiryFloor,
        Self::BlockedUntilApplied,
        Self::RevokeTransfer,
        Self::RevokeSplit,
        Self::RevokeMerge,
        Self::RenewAcknowledged,
        Self::AwaitIntents,
        Self::HighestResponse,
        Self::OnlyAskedSpans,
        Self::LimitPerStatement,
        Self::OwnKeyFirst,
        Self::AbsentUpToWrite,
        Self::EtcdCompareHead,
        Self::EtcdReadHead,
        Self::EtcdWatchGap,
        Self::EtcdProgressAfterEvents,
        Self::EtcdCompactRevision,
        Self::EtcdStoreKeepalive,
    ];

    /// Returns the name of the rule on the simulator's command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::WithinLease => "within-lease",
            Self::NewestGrant => "newest-grant",
            Self::BootCount => "boot-count",
            Self::BlockOnReceipt => "block-on-receipt",
            Self::ApplyFirst => "apply-first",
            Self::UncertaintyLimit => "uncertainty-limit",
            Self::NoIntents => "no-intents",
            Self::WaitForHolders => "wait-for-holders",
            Self::TimestampCache => "timestamp-cache",
            Self::ExpiryFloor => "expiry-floor",
            Self::BlockedUntilApplied => "blocked-until-applied",
            Self::RevokeTransfer => "revoke-transfer",
            Self::RevokeSplit => "revoke-split",
            Self::RevokeMerge => "revoke-merge",
            Self::RenewAcknowledged => "renew-acknowledged",
            Self::AwaitIntents => "await-intents",
            Self::HighestResponse => "highest-response",
            Self::OnlyAskedSpans => "only-asked-spans",
            Self::LimitPerStatement => "limit-per-statement",
            Self::OwnKeyFirst => "own-key-first",
            Self::AbsentUpToWrite => "absent-up-to-write",
            Self::EtcdCompareHead => "etcd-compare-head",
            Self::EtcdReadHead => "etcd-read-head",
            Self::EtcdWatchGap => "etcd-watch-gap",
            Self::EtcdProgressAfterEvents => "etcd-progress-after-events",
            Self::EtcdCompactRevision => "etcd-compact-revision",
            Self::EtcdStoreKeepalive => "etcd-store-keepalive",
            Self::SlotProtectsConfirmed => "slot-protects-confirmed",
            Self::SlotEpoch => "slot-epoch",
            Self::LogFillsGaps => "log-fills-gaps",
            Self::LogKeepsHistory => "log-keeps-history",
            Self::LogIsPassive => "log-is-passive",
            Self::StandbySteps => "standby-steps",
            Self::StandbyWholeStep => "standby-whole-step",
            Self::PublishSwaps => "publish-swaps",
            Self::PublishSchemaOfChange => "publish-schema-of-change",
        }
    }
}
