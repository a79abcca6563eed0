//! A node of the cluster, as the others know it.

use flotilla_proto::convert::WireError;
use flotilla_proto::internal as wire;
use flotilla_types::{Locality, StoreId, StoreUuid};

/// Where a node is reached, and where it stands.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Contact {
    /// Where other nodes reach it: host:port.
    pub peer_address: String,
    /// Where clients reach it.
    pub client_address: String,
    /// Where its pages are.
    pub http_address: String,
    /// Its place in the failure domains.
    pub locality: Locality,
    /// The version it runs.
    pub version: String,
}

#[cfg(test)]
impl Contact {
    /// Of a node on this machine that listens on a port, and on others for clients and pages.
    pub(crate) fn local(port: u16) -> Self {
        let address = |more: u16| format!("127.0.0.1:{}", port.wrapping_add(more));
        Self {
            peer_address: address(0),
            client_address: address(1000),
            http_address: address(2000),
            locality: "region=eu,dc=eu-1".parse().unwrap(),
            version: "1".to_owned(),
        }
    }
}

/// A node that was taken into the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// Its number, and that of its store.
    pub store: StoreId,
    /// Its store's directory, for ever.
    pub uuid: StoreUuid,
    /// Where it is.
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
        }
    }
}

/// The port of host:port; nothing if the text is anything else.
pub(crate) fn port(address: &str) -> Option<u16> {
    // Longer than any host name may be, and no room for anything but one.
    let plain = address.len() <= 300 && !address.contains(|c: char| c.is_whitespace() || c.is_control() || c == '/');
    // What begins with a colon has no host, or is IPv6 without its brackets.
    let (_, port) = address.rsplit_once(':').filter(|_| plain && !address.starts_with(':'))?;
    port.parse().ok()
}

impl TryFrom<wire::Contact> for Contact {
    type Error = WireError;

    fn try_from(contact: wire::Contact) -> Result<Self, WireError> {
        let address = |text: String, what: &str| match port(&text) {
            Some(1..) => Ok(text),
            _ => Err(WireError::new(format!("{what} '{}' is not host:port", text.escape_debug()))),
        };
        let locality =
            if contact.locality.is_empty() { Ok(Locality::default()) } else { contact.locality.parse::<Locality>() };
        Ok(Self {
            peer_address: address(contact.peer_address, "the peer address")?,
            client_address: address(contact.client_address, "the client address")?,
            http_address: address(contact.http_address, "the http address")?,
            locality: locality.map_err(|error| WireError::new(error.to_string()))?,
            version: contact.version.chars().take(64).collect(),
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
            return Err(WireError::new("a member has no number"));
        }
        Ok(Self { store: StoreId(member.store_id), uuid, contact })
    }
}
