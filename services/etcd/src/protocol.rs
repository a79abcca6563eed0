//! The messages of etcd's protocol, generated from the files in `proto/`.
#![allow(missing_docs, reason = "the .proto files document what is not evident from a name")]
#![allow(clippy::large_enum_variant, clippy::enum_variant_names, reason = "the code is generated")]

use std::fmt;

pub use etcdserverpb::*;
pub use mvccpb::event::EventType;
pub use mvccpb::*;
pub use v3electionpb::*;
pub use v3lockpb::*;

/// The encoded `FileDescriptorSet` of all services that Flotilla implements.
pub const DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/etcd_descriptor.bin"));

mod etcdserverpb {
    include!(concat!(env!("OUT_DIR"), "/etcdserverpb.rs"));
}

mod mvccpb {
    include!(concat!(env!("OUT_DIR"), "/mvccpb.rs"));
}

mod v3electionpb {
    include!(concat!(env!("OUT_DIR"), "/v3electionpb.rs"));
}

mod v3lockpb {
    include!(concat!(env!("OUT_DIR"), "/v3lockpb.rs"));
}

impl fmt::Debug for AuthenticateRequest {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("AuthenticateRequest").finish_non_exhaustive()
    }
}

impl fmt::Debug for AuthenticateResponse {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("AuthenticateResponse").finish_non_exhaustive()
    }
}
