//! The reasons for which a request is rejected, with messages that say how to get access.

use flotilla_proto::reason::Reason;
use flotilla_security::token::TokenError;
use flotilla_system::auth::is_builtin;
use thiserror::Error;

/// The reason why a request was rejected. Its message never contains a token.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub(crate) enum Denial {
    /// The path has no rule.
    #[error("this node has no such RPC or page")]
    UnknownPath,
    #[error("the request has no credentials: connect with a client certificate, or log in and send the token")]
    NoCredentials,
    /// The common name of a valid certificate is not the name of a user.
    #[error("user {0:?} does not exist: an administrator can create it with `flotilla user create`")]
    UnknownUser(String),
    /// The user who opened a stream or connection was dropped, and the name now belongs to another.
    #[error("user {0:?} was dropped and created again: reconnect")]
    UserReplaced(String),
    #[error("the certificate of user {0:?} has expired: renew it with `flotilla cert create-client`, and reconnect")]
    CertificateExpired(String),
    #[error("the certificate of user {0:?} was revoked, or its CA is no longer trusted")]
    CertificateRevoked(String),
    /// A web page of another site may have made a browser send the request.
    #[error(transparent)]
    CrossSite(#[from] CrossSite),
    #[error(transparent)]
    Token(#[from] TokenError),
    /// The user is authenticated, but lacks a privilege.
    #[error("user {user:?} {}", .missing.explain(.user))]
    Forbidden { user: String, missing: Missing },
    /// The user lost a privilege while a transaction was open.
    #[error("a grant or a role of user {0:?} was revoked")]
    Revoked(String),
    /// The denial may be outdated, because the catalog could not be read. Another node may accept the request.
    #[error("this node cannot read the current users and grants; according to those that it knows, {0}")]
    Unconfirmed(Box<Denial>),
}

/// The reason why an HTTP request may come from a web page of another site.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub(crate) enum CrossSite {
    #[error(
        "this node runs with --insecure and does not know the host name {0:?}: use its IP address, or add the name to \
         --http-allow-hosts"
    )]
    Host(String),
    #[error("add the header `{0}: 1`")]
    MissingHeader(&'static str),
    #[error("a web page may not request this path: use `go tool pprof` or curl")]
    Debug,
}

/// A privilege that a request needs and its user lacks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Missing {
    AnyGrant,
    /// `access` is the argument of `flotilla grant`, and `keys` describes the key or span.
    Grant {
        access: &'static str,
        keys: String,
    },
    /// Like `Grant`, in an etcd keyspace.
    EtcdGrant {
        access: &'static str,
        keyspace: String,
        keys: String,
    },
    Monitor,
    Admin,
    /// The role `admin`, for a transaction of high priority.
    HighPriority,
    RootCertificate,
    /// The request names a transaction that another user began.
    OwnTransaction,
    /// The proof of the current password, for changing it.
    CurrentPassword,
}

impl Missing {
    fn explain(&self, user: &str) -> String {
        let grant = |access| format!("an administrator can run `flotilla grant {access} --prefix PREFIX --to {user}`");
        let role =
            |role| format!("needs the role {role}: an administrator can run `flotilla role grant {role} --to {user}`");
        match self {
            Self::AnyGrant => format!("has no grant on any key: {}", grant("read,write")),
            Self::Grant { access, keys } => format!("has no {access} grant on {keys}: {}", grant(access)),
            Self::EtcdGrant { access, keyspace, keys } => format!(
                "has no {access} grant on {keys} of the etcd keyspace {keyspace}: an administrator can run `flotilla \
                 grant {access} --etcd {keyspace} --to {user}`"
            ),
            Self::Monitor => role("monitor"),
            Self::Admin => role("admin"),
            Self::HighPriority => "needs the role admin for priority HIGH: use NORMAL or LOW".to_owned(),
            Self::RootCertificate => "may not do this: connect with the certificate of root".to_owned(),
            Self::OwnTransaction => "did not begin this transaction: connect as the user who did".to_owned(),
            Self::CurrentPassword => {
                "must log in with the current password to change it; an administrator can set it without".to_owned()
            }
        }
    }
}

impl Denial {
    /// Returns the reason that the client receives.
    pub(crate) const fn reason(&self) -> Reason {
        match self {
            Self::UnknownPath => Reason::Invalid,
            Self::NoCredentials
            | Self::UnknownUser(_)
            | Self::UserReplaced(_)
            | Self::CertificateExpired(_)
            | Self::Token(_) => Reason::Unauthenticated,
            Self::CertificateRevoked(_) => Reason::Unauthenticated,
            Self::Forbidden { .. } | Self::CrossSite(_) => Reason::PermissionDenied,
            // The transaction may not have used the lost privilege. If it did, the retry is denied with the details.
            Self::Revoked(_) => Reason::TxnAborted,
            Self::Unconfirmed(_) => Reason::NodeNotServing,
        }
    }

    /// Returns the user, if the request has proved who it is from.
    pub(super) fn user(&self) -> Option<&str> {
        match self {
            Self::UnknownPath | Self::NoCredentials | Self::CrossSite(_) | Self::Token(_) => None,
            Self::UnknownUser(user)
            | Self::UserReplaced(user)
            | Self::CertificateExpired(user)
            | Self::CertificateRevoked(user)
            | Self::Forbidden { user, .. }
            | Self::Revoked(user) => Some(user),
            Self::Unconfirmed(denial) => denial.user(),
        }
    }

    /// Returns whether a more recent catalog could lead to another result.
    pub(super) fn depends_on_catalog(&self) -> bool {
        match self {
            Self::UnknownUser(_) | Self::Token(TokenError::Invalid | TokenError::Revoked) => true,
            Self::Forbidden { user, missing } => !is_builtin(user) && *missing != Missing::RootCertificate,
            Self::UnknownPath
            | Self::NoCredentials
            | Self::UserReplaced(_)
            | Self::CertificateExpired(_)
            | Self::CertificateRevoked(_)
            | Self::CrossSite(_)
            | Self::Token(TokenError::Expired)
            | Self::Revoked(_)
            | Self::Unconfirmed(_) => false,
        }
    }
}
