//! The description of a cluster member, and its protobuf conversions.

use flotilla_proto::convert::WireError;
use flotilla_proto::internal as wire;
use flotilla_types::{Locality, StoreId, StoreUuid, VersionRange};

/// The addresses, locality and version that a node advertises.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Contact {
    /// The `host:port` for other nodes.
    pub peer_address: String,
    /// The `host:port` for clients.
    pub client_address: String,
    /// The `host:port` of the HTTP endpoints.
    pub http_address: String,
    /// The node's position in the hierarchy of failure domains.
    pub locality: Locality,
    /// The node's software version.
    pub version: String,
    /// The cluster versions that the node's binary supports.
    pub versions: VersionRange,
}

#[cfg(any(test, feature = "fuzzing"))]
impl Contact {
    /// Returns a loopback contact with `port` as the peer port, and the other ports derived from it.
    pub(crate) fn local(port: u16) -> Self {
        let address = |offset: u16| format!("127.0.0.1:{}", port.wrapping_add(offset));
        Self {
            peer_address: address(0),
            client_address: address(1000),
            http_address: address(2000),
            locality: "region=eu,dc=eu-1".parse().expect("the locality is valid"),
            version: "1".to_owned(),
            versions: VersionRange::BINARY,
        }
    }
}

/// A node that has joined the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The id of the node's store, which also identifies the node.
    pub store: StoreId,
    /// The UUID of the node's store directory.
    pub uuid: StoreUuid,
    /// The node's addresses and locality.
    pub contact: Contact,
}

impl From<&Contact> for wire::Contact {
    fn from(contact: &Contact) -> Self {
        Self {
            peer_address: contact.peer_address.clone(),
            client_address: contact.client_address.clone(),
            http_address: contact.http_address.clone(),
            locality: contact.locality.to_string(),
            version: contact.version.clone(),
            version_min: contact.versions.min.0,
            version_max: contact.versions.max.0,
        }
    }
}

/// Returns the port of a `host:port` address, or `None` if the address is malformed.
pub(crate) fn port(address: &str) -> Option<u16> {
    // The length limit fits any valid host name and bounds untrusted input.
    let plain = address.len() <= 300 && !address.contains(|c: char| c.is_whitespace() || c.is_control() || c == '/');
    // An address that starts with a colon has no host, or is an IPv6 address without brackets.
    let (_, port) = address.rsplit_once(':').filter(|_| plain && !address.starts_with(':'))?;
    port.parse().ok()
}

impl TryFrom<wire::Contact> for Contact {
    type Error = WireError;

    fn try_from(contact: wire::Contact) -> Result<Self, WireError> {
        let address = |text: String, field_name: &str| match port(&text) {
            Some(1..) => Ok(text),
            _ => Err(WireError::new(format!("{field_name} '{}' is not host:port", text.escape_debug()))),
        };
        let locality =
            if contact.locality.is_empty() { Ok(Locality::default()) } else { contact.locality.parse::<Locality>() };
        Ok(Self {
            peer_address: address(contact.peer_address, "the peer address")?,
            client_address: address(contact.client_address, "the client address")?,
            http_address: address(contact.http_address, "the http address")?,
            locality: locality.map_err(|error| WireError::new(error.to_string()))?,
            version: contact.version.chars().take(64).collect(),
            versions: VersionRange::new(contact.version_min, contact.version_max),
        })
    }
}

impl From<&Member> for wire::Member {
    fn from(member: &Member) -> Self {
        Self {
            store_id: member.store.0,
            store_uuid: member.uuid.0.to_vec().into(),
            contact: Some((&member.contact).into()),
        }
    }
}

impl TryFrom<wire::Member> for Member {
    type Error = WireError;

    fn try_from(member: wire::Member) -> Result<Self, WireError> {
        let uuid = StoreUuid::try_from(&member.store_uuid[..]).map_err(|error| WireError::new(error.to_string()))?;
        let contact = member.contact.ok_or_else(|| WireError::new("a member's contact is missing"))?.try_into()?;
        if member.store_id == 0 {
            return Err(WireError::new("a member's store id is missing"));
        }
        Ok(Self { store: StoreId(member.store_id), uuid, contact })
    }
}
