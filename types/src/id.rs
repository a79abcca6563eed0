//! Identifiers. Each is a distinct type, so that a store id cannot be passed where a range id is expected.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use thiserror::Error;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty), $prefix:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        pub struct $name(pub $inner);

        impl $name {
            /// Returns the next higher value.
            #[must_use]
            pub const fn next(self) -> Self {
                Self(self.0 + 1)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
    };
}

number! {
    /// Identifies a node. Allocated through consensus when the node joins the cluster.
    NodeId(u64), "n"
}
number! {
    /// Identifies a store: a data directory with its KV engine and Raft log. Currently each node has exactly one store,
    /// whose id equals the node id.
    StoreId(u64), "s"
}

impl NodeId {
    /// Stands for any gateway where a node id is required. Gateways have no ids, and those of nodes begin at 1.
    pub const GATEWAY: Self = Self(0);
}

impl StoreId {
    /// Stands for any gateway where a store id is required; see [`NodeId::GATEWAY`].
    pub const GATEWAY: Self = Self(0);
}

number! {
    /// Identifies a range and its Raft group. Never reused.
    RangeId(u64), "r"
}
number! {
    /// Identifies a replica within its range. Never reused: a store that rejoins a range gets a new replica id.
    ReplicaId(u64), "p"
}
number! {
    /// The version of a range descriptor. Every split and membership change increments it.
    Generation(u64), "g"
}
impl Generation {
    /// The ranges that a recovery from a lost quorum creates, and those split off them, have at least this generation.
    pub const RECOVERED_MIN: Self = Self(1_000_000);
}
number! {
    /// A Raft term.
    Term(u64), "t"
}
number! {
    /// An index in a Raft log. The first entry of a range has index 11 (see `RangeDescriptor::INITIAL_INDEX`).
    LogIndex(u64), "i"
}

impl RangeId {
    /// The range that holds meta1. It has no addressing record; nodes pass its descriptor to each other directly.
    pub const META1: Self = Self(1);
    /// The range that holds the system keyspace. The placement driver runs on the node that leads it.
    pub const SYSTEM: Self = Self(3);
}

impl From<NodeId> for StoreId {
    fn from(node: NodeId) -> Self {
        Self(node.0)
    }
}

impl From<StoreId> for NodeId {
    fn from(store: StoreId) -> Self {
        Self(store.0)
    }
}

/// A string or byte slice could not be parsed as a 16-byte id.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("'{text}' is not {expected}")]
pub struct IdError {
    text: String,
    expected: &'static str,
}

macro_rules! sixteen_bytes {
    ($(#[$doc:meta])* $name:ident, $expected:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub struct $name(pub [u8; 16]);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:032x}", u128::from_be_bytes(self.0))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }

        impl FromStr for $name {
            type Err = IdError;

            fn from_str(text: &str) -> Result<Self, IdError> {
                let invalid = || IdError { text: text.to_owned(), expected: $expected };
                if text.len() != 32 || !text.is_ascii() {
                    return Err(invalid());
                }
                let mut bytes = [0; 16];
                for (i, byte) in bytes.iter_mut().enumerate() {
                    *byte = u8::from_str_radix(&text[2 * i..2 * i + 2], 16).map_err(|_| invalid())?;
                }
                Ok(Self(bytes))
            }
        }

        impl TryFrom<&[u8]> for $name {
            type Error = IdError;

            fn try_from(bytes: &[u8]) -> Result<Self, IdError> {
                bytes
                    .try_into()
                    .map(Self)
                    .map_err(|_| IdError { text: format!("{} bytes", bytes.len()), expected: $expected })
            }
        }
    };
}

sixteen_bytes! {
    /// Identifies a cluster. Generated randomly by `flotilla init` and never changed.
    ClusterId, "a cluster id of 16 bytes (32 hex digits)"
}
sixteen_bytes! {
    /// Identifies a store directory permanently, so that a copied or restored directory can be detected.
    StoreUuid, "a store uuid of 16 bytes (32 hex digits)"
}
sixteen_bytes! {
    /// Identifies one logical request. A client sends the same id with every retry, so that the request is applied at
    /// most once.
    ///
    /// The layout is big-endian: a 48-bit issue time (cluster time in milliseconds since the Unix epoch), 48 random
    /// bits that identify the client instance, and a 32-bit counter. The issue time lets a range discard deduplication
    /// state for requests that are too old to be retried.
    RequestId, "a request id of 16 bytes (32 hex digits)"
}

sixteen_bytes! {
    /// Identifies a transaction. Has the layout of a [`RequestId`]: issue time, gateway instance and counter.
    TxnId, "a transaction id of 16 bytes (32 hex digits)"
}

impl From<RequestId> for TxnId {
    fn from(id: RequestId) -> Self {
        Self(id.0)
    }
}

impl From<TxnId> for RequestId {
    fn from(id: TxnId) -> Self {
        Self(id.0)
    }
}

impl RequestId {
    /// Builds an id from its three parts. Only the low 48 bits of `issued_ms` and `instance` are kept.
    #[must_use]
    pub fn new(issued_ms: u64, instance: u64, counter: u32) -> Self {
        let mut bytes = [0; 16];
        bytes[..6].copy_from_slice(&issued_ms.to_be_bytes()[2..]);
        bytes[6..12].copy_from_slice(&instance.to_be_bytes()[2..]);
        bytes[12..].copy_from_slice(&counter.to_be_bytes());
        Self(bytes)
    }

    /// Returns the issue time: cluster time in milliseconds since the Unix epoch.
    #[must_use]
    pub fn issued_ms(&self) -> u64 {
        let mut wide = [0; 8];
        wide[2..].copy_from_slice(&self.0[..6]);
        u64::from_be_bytes(wide)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_id_preserves_its_issue_time() {
        let id = RequestId::new(1_790_000_000_123, 0xffff_1234_5678_9abc, 7);
        assert_eq!(id.issued_ms(), 1_790_000_000_123);
        assert_eq!(id.to_string().parse::<RequestId>(), Ok(id));
    }

    #[test]
    fn malformed_ids_are_rejected() {
        assert!("xyz".parse::<ClusterId>().is_err());
        assert!("zz".repeat(16).parse::<ClusterId>().is_err());
        assert!(StoreUuid::try_from(&[0u8; 15][..]).is_err());
    }
}
