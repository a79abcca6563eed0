//! Flotilla's wire protocols.
//!
//! - [`v1`] is the public gRPC API, generated from `proto/flotilla/v1`.
//! - [`internal`] is the node-to-node protocol, generated from `proto/flotilla/internal/v1`.
//! - [`convert`] converts between wire messages and the domain types of `flotilla_types`.
//! - [`reason`] defines the stable error reasons of the public API.
//! - [`codec`] is the tonic codec for the public API.
//!
//! # Invariants
//!
//! Generated messages are unvalidated input. The conversions into domain types validate them, and return an error
//! instead of panicking. Field numbers and error reasons never change their meaning.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod codec;
pub mod convert;
pub mod internal;
mod leader;
mod operation;
pub mod reason;
pub mod v1;
