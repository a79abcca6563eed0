//! Conversions of cluster members and their addresses.

use flotilla_types::{Contact, Locality, Member, StoreId, StoreUuid, VersionRange};

use super::WireError;
use crate::internal as wire;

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
#[must_use]
pub fn port(address: &str) -> Option<u16> {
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
