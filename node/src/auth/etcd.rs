//! Checks the keys of etcd requests against the user's grants.

use flotilla_etcd::{Access, Caller, EtcdError, KeyRange, KeyspaceName};
use flotilla_security::token::TokenError;
use flotilla_system::auth::Privileges;
use flotilla_types::budget::Consumer;
use flotilla_types::keys::etcd_parts;
use flotilla_types::{KeySpan, Timestamp};

use super::denial::{Denial, Missing};
use super::operation::{Operation, show};
use super::principal::Principal;

/// The user of an etcd request or stream. Each check uses the current catalog, so a revocation reaches open streams.
pub(crate) struct EtcdCaller {
    pub(crate) principal: Principal,
    pub(crate) consumer: Consumer,
    /// False for an attempt that is repeated with an up-to-date catalog if it is denied.
    pub(crate) audits: bool,
}

impl EtcdCaller {
    fn authorize(&self, keys: &Keys<'_>) -> Result<(), EtcdError> {
        let audit = |denial| if self.audits { self.principal.audited(denial) } else { denial };
        self.principal.check_cached(keys).map_err(|denial| audit(denial).for_etcd())
    }
}

impl Caller for EtcdCaller {
    fn consumer(&self) -> &Consumer {
        &self.consumer
    }

    fn grants(&self, access: Access, span: &KeySpan) -> Result<(Timestamp, Vec<KeySpan>), EtcdError> {
        // The second call fails if the first has found a later user of the same name.
        let origin = self.principal.origin();
        let user = self.principal.privileges().map_err(|denial| denial.for_etcd())?;
        let granted = match access {
            _ if user.is_admin() => return Ok((origin, vec![span.clone()])),
            Access::Read => user.read_grants(),
            Access::Write => user.write_grants(),
        };
        Ok((origin, granted.spans().iter().filter(|granted| granted.overlaps(span)).cloned().collect()))
    }

    fn check(&self, access: Access, span: &KeySpan) -> Result<(), EtcdError> {
        self.authorize(&Keys { access, span, needs_all: true })
    }

    fn check_any(&self, access: Access, span: &KeySpan) -> Result<(), EtcdError> {
        self.authorize(&Keys { access, span, needs_all: false })
    }

    fn allows(&self, access: Access, span: &KeySpan) -> bool {
        self.principal.check_cached(&Keys { access, span, needs_all: true }).is_ok()
    }
}

/// Access to all keys of a span, or to at least one.
struct Keys<'a> {
    access: Access,
    span: &'a KeySpan,
    needs_all: bool,
}

impl Operation for Keys<'_> {
    fn check(&self, user: &Privileges) -> Result<(), Missing> {
        let (granted, access) = match self.access {
            Access::Read => (user.read_grants(), "read"),
            Access::Write => (user.write_grants(), "write"),
        };
        let overlaps = || granted.spans().iter().any(|span| span.overlaps(self.span));
        if granted.covers(self.span) || (!self.needs_all && overlaps()) {
            return Ok(());
        }
        let (keyspace, _) = etcd_parts(&self.span.start).unwrap_or_default();
        let prefix = keyspace.parse::<KeyspaceName>().unwrap_or_default().grant_span(&KeyRange::ALL).start;
        let first = self.span.start.as_bytes().strip_prefix(prefix.as_bytes()).unwrap_or_default();
        let keys = if self.needs_all { format!("the key or range at {}", show(first)) } else { "any key".to_owned() };
        Err(Missing::EtcdGrant { access, keyspace: keyspace.to_owned(), keys })
    }
}

/// What an etcd stream needs in order to stay open: only a valid credential. Its [`EtcdCaller`] checks the keys.
pub(crate) struct EtcdStream;

impl Operation for EtcdStream {
    fn check(&self, _: &Privileges) -> Result<(), Missing> {
        Ok(())
    }
}

impl Denial {
    /// Returns etcd's error for this case. Clients compare the text, so the details are only in the audit log.
    pub(crate) fn for_etcd(&self) -> EtcdError {
        use flotilla_etcd::Code::{InvalidArgument, Unauthenticated};
        match self {
            Self::NoCredentials => EtcdError::rejected(InvalidArgument, "etcdserver: user name is empty"),
            // This error makes clients log in again.
            Self::Token(TokenError::Invalid | TokenError::Expired | TokenError::Revoked) => {
                EtcdError::rejected(Unauthenticated, "etcdserver: invalid auth token")
            }
            Self::UserReplaced(_) | Self::CertificateExpired(_) | Self::CertificateRevoked(_) => {
                EtcdError::rejected(Unauthenticated, self.to_string())
            }
            Self::Unconfirmed(_) => EtcdError::Unavailable(self.to_string()),
            Self::UnknownPath
            | Self::UnknownUser(_)
            | Self::CrossSite(_)
            | Self::Forbidden { .. }
            | Self::Revoked(_) => EtcdError::PERMISSION_DENIED,
        }
    }
}
