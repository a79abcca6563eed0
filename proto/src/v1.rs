//! The public API, `flotilla.v1`: the messages, clients and servers of all its services.
//!
//! This module is generated from `proto/flotilla/v1/*.proto`, whose comments are the API reference. Decoded messages
//! are not validated: lengths, ids and missing fields are exactly as the peer sent them.

#![allow(missing_docs, unused_qualifications, clippy::all, clippy::unwrap_used)]

tonic::include_proto!("flotilla.v1");

/// The encoded file descriptor set of the public services, for gRPC reflection.
pub const DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/flotilla_descriptor.bin"));

/// Implements `Debug` without the fields for the messages that contain a password or a token, so that these cannot
/// reach a log. build.rs lists the same messages.
macro_rules! redact {
    ($($message:ident),*) => {
        $(impl std::fmt::Debug for $message {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.debug_struct(stringify!($message)).finish_non_exhaustive()
            }
        })*
    };
}

redact!(LoginRequest, LoginResponse, ChangePasswordRequest, CreateRoleRequest, SetPasswordRequest);
