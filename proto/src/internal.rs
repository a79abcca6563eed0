//! The node-to-node protocol, `flotilla.internal.v1`, generated from `proto/flotilla/internal/v1`. [`crate::convert`]
//! validates range requests and responses when it converts them into domain types.

#![allow(missing_docs, unused_qualifications, clippy::all, clippy::unwrap_used)]

include!(concat!(env!("OUT_DIR"), "/internal/flotilla.internal.v1.rs"));
