//! The check that every request passes before its handler runs.

use std::sync::Arc;
use std::time::SystemTime;

use flotilla_security::token::TokenError;
use hyper::Request;
use hyper::header::{AUTHORIZATION, HeaderValue};
use hyper::http::Extensions;

use super::audit::{self, Action};
use super::denial::Denial;
use super::principal::{Credential, Principal, confirm};
use super::rules::{self, Permission, Rule};
use crate::listener::ConnectionInfo;
use crate::system::CatalogCache;

/// Authenticates requests, and checks them against the rule of their path. Cloning is cheap.
#[derive(Clone)]
pub struct Authenticator {
    catalog: Arc<CatalogCache>,
}

/// The check of a request against the cached catalog. The request may proceed only after [`Check::complete`].
#[must_use]
pub(crate) struct Check(Result<Option<(Principal, Rule)>, Box<Denied>>);

struct Denied {
    denial: Denial,
    /// `None` if the request was denied before its credentials were examined.
    head: Option<Head>,
}

impl Check {
    /// Audits a denial, or adds a [`Principal`] to the request's `extensions` unless its path is open to everybody.
    /// Returns the pending entry of the audit log if the path is audited. Waits only if the catalog must be read again.
    pub(crate) async fn complete(self, extensions: &mut Extensions) -> Result<Option<Action>, Denial> {
        let accepted = match self.0 {
            Ok(accepted) => accepted,
            Err(denied) => Box::pin(denied.confirm()).await?,
        };
        let Some((principal, Rule { path, permission })) = accepted else { return Ok(None) };
        let action = permission.is_audited().then(|| audit::begin(&principal.auditor(), path, extensions));
        extensions.insert(principal);
        Ok(action)
    }
}

impl Denied {
    async fn confirm(self) -> Result<Option<(Principal, Rule)>, Denial> {
        let Some(head) = self.head else { return Err(self.denial) };
        confirm(&head.catalog, self.denial, || head.check(), head.connection.remote, head.rule.path).await
    }
}

impl Authenticator {
    /// Returns an authenticator that looks up users in `catalog`.
    #[must_use]
    pub fn new(catalog: &Arc<CatalogCache>) -> Self {
        audit::register_metrics();
        Self { catalog: Arc::clone(catalog) }
    }

    /// Checks the path and the credentials of `request`, without touching its body.
    ///
    /// A valid token is recognized before this returns, so that the limits of an unauthenticated connection no longer
    /// apply to the next request.
    pub(crate) fn check<B>(&self, request: &mut Request<B>) -> Check {
        self.check_rule(rules::rule(request.uri().path()), request)
    }

    /// Like [`Self::check`], for the etcd port. Its clients send a token without a scheme, in one of two headers.
    pub(crate) fn check_etcd<B>(&self, request: &mut Request<B>) -> Check {
        let headers = request.headers_mut();
        if let Some(token) = headers.remove("token").or_else(|| headers.remove(AUTHORIZATION)) {
            let with_scheme = || HeaderValue::from_bytes(&[b"Bearer ", token.as_bytes()].concat()).ok();
            let completed = if bearer_token(&token).is_some() { None } else { with_scheme() };
            headers.insert(AUTHORIZATION, completed.unwrap_or(token));
        }
        self.check_rule(rules::etcd_rule(request.uri().path()), request)
    }

    /// Like [`Self::check`], for a caller that has looked up the rule of the request's path.
    pub(super) fn check_rule<B>(&self, rule: Option<Rule>, request: &mut Request<B>) -> Check {
        let connection = request.extensions().get::<Arc<ConnectionInfo>>().cloned();
        let authorization = request.headers_mut().remove(AUTHORIZATION);
        let head = rule.ok_or(Denial::UnknownPath).and_then(|rule| {
            // The listener describes every connection. Without that, not even `--insecure` can be assumed.
            let connection = connection.ok_or(Denial::NoCredentials)?;
            Ok(Head { rule, connection, authorization, catalog: Arc::clone(&self.catalog) })
        });
        Check(match head {
            Ok(head) => head.check().map_err(|denial| Box::new(Denied { denial, head: Some(head) })),
            Err(denial) => Err(Box::new(Denied { denial, head: None })),
        })
    }
}

/// The parts of a request on which the check depends.
struct Head {
    rule: Rule,
    connection: Arc<ConnectionInfo>,
    /// Removed from the request, so that no handler can log or forward a token.
    authorization: Option<HeaderValue>,
    catalog: Arc<CatalogCache>,
}

impl Head {
    /// Checks the request against the current catalog. Returns `None` for a path that needs no credentials.
    fn check(&self) -> Result<Option<(Principal, Rule)>, Denial> {
        let Rule { path, permission } = self.rule;
        if permission == Permission::Open {
            return Ok(None);
        }
        let remote = self.connection.remote;
        let credential = self.credential()?;
        let by_certificate = matches!(credential, Credential::Certificate { .. });
        let principal = Principal::new(credential, remote, path, &self.catalog);
        let privileges = principal.privileges()?;
        if !by_certificate {
            self.connection.set_authenticated();
        } else if let Some(certificate) = &self.connection.certificate
            && self.connection.record_certificate_use()
        {
            audit::certificate_login(certificate, remote);
        }
        let permitted = permission.check(&privileges, principal.is_root_certificate());
        permitted.map_err(|missing| principal.forbidden(missing))?;
        Ok(Some((principal, self.rule)))
    }

    /// Returns the request's credential. A token takes precedence over the connection's certificate, even if it is
    /// invalid: the request must never run as another user than its sender intended.
    fn credential(&self) -> Result<Credential, Denial> {
        if !self.connection.secure {
            return Ok(Credential::None);
        }
        if let Some(header) = &self.authorization {
            let token = bearer_token(header).ok_or(TokenError::Invalid)?;
            return Ok(Credential::Token(self.catalog.current().verify_token(token, SystemTime::now())?));
        }
        let certificate = self.connection.certificate.as_ref().ok_or(Denial::NoCredentials)?;
        let (user, withdrawn) = (certificate.subject.clone(), self.connection.certificate_withdrawn.clone());
        Ok(Credential::Certificate { user, not_after: certificate.not_after, withdrawn })
    }
}

/// Parses an `authorization` header (RFC 6750, 2.1), whose scheme is case-insensitive.
fn bearer_token(header: &HeaderValue) -> Option<&str> {
    let (scheme, token) = header.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim_start())
}
