//! Sample values for tests and fuzzing.

use flotilla_types::{Contact, VersionRange};

/// Returns a loopback contact with `port` as the peer port, and the other ports derived from it.
pub(crate) fn local_contact(port: u16) -> Contact {
    let address = |offset: u16| format!("127.0.0.1:{}", port.wrapping_add(offset));
    Contact {
        peer_address: address(0),
        client_address: address(1000),
        http_address: address(2000),
        locality: "region=eu,dc=eu-1".parse().expect("the locality is valid"),
        version: "1".to_owned(),
        versions: VersionRange::BINARY,
    }
}
