//! The authenticated user of a request.

use std::future::pending;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use flotilla_security::token::{Claims, TokenError};
use flotilla_system::auth::audit::{Auditor, SQL_ACTION};
use flotilla_system::auth::{Actor, PasswordProof, Privileges, ROOT};
use flotilla_types::budget::Consumer;
use flotilla_types::{RequestId, Timestamp};
use ring::digest;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataMap;
use tonic::{Request, Status};

use super::audit;
use super::denial::{Denial, Missing};
use super::operation::Operation;
use crate::listener::ConnectionInfo;
use crate::system::CatalogCache;

/// The gRPC metadata key that holds the user name of a forwarded request. It is read only on the peer port.
const FORWARDED_USER: &str = "flotilla-user";
/// A certificate is valid throughout its last second (RFC 5280, 4.1.2.5). Streams stop accepting operations
/// when that second begins, so that the operations that they have already accepted still pass authorization.
const LAST_SECOND: Duration = Duration::from_secs(1);
/// Maximum interval between a stream's checks for certificate expiry. Timers use the monotonic clock, so one long timer
/// would miss a step of the wall clock. These checks also notice that the grace period of a token's key has ended.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// How a request was authenticated.
pub(super) enum Credential {
    /// No credential: the node runs with `--insecure`, or another node sent the request on its own behalf.
    None,
    /// Only a name: a SQL connection to a node that runs with `--insecure`.
    Name { user: String },
    /// A client certificate, which the TLS handshake has verified. The listener cancels `withdrawn` when it no longer
    /// trusts the certificate.
    Certificate { user: String, not_after: SystemTime, withdrawn: CancellationToken },
    /// A token whose signature and expiry were verified when the request arrived.
    Token(Claims),
    /// A password that a SQL connection has proved to know.
    Password { user: String, proof: PasswordProof },
    /// Another node has authenticated and authorized the request, and forwarded it over the peer port.
    Forwarded { user: String },
}

/// The user on whose behalf one request runs. Cloning is cheap.
#[derive(Clone)]
pub(crate) struct Principal(Arc<Inner>);

struct Inner {
    credential: Credential,
    remote: SocketAddr,
    /// The request's path, for the audit log.
    path: &'static str,
    catalog: Arc<CatalogCache>,
    /// When the user was created, as of the first check. A later user of the same name is somebody else.
    created: OnceLock<Timestamp>,
}

impl Principal {
    pub(super) fn new(
        credential: Credential,
        remote: SocketAddr,
        path: &'static str,
        catalog: &Arc<CatalogCache>,
    ) -> Self {
        Self(Arc::new(Inner { credential, remote, path, catalog: Arc::clone(catalog), created: OnceLock::new() }))
    }

    /// Returns the principal of a SQL connection of `user` that has a certificate, or needs no credential.
    pub(crate) fn of_sql_connection(user: &str, connection: &ConnectionInfo, catalog: &Arc<CatalogCache>) -> Self {
        let credential = match &connection.certificate {
            Some(certificate) => {
                audit::certificate_login(certificate, connection.remote);
                let (user, withdrawn) = (certificate.subject.clone(), connection.certificate_withdrawn.clone());
                Credential::Certificate { user, not_after: certificate.not_after, withdrawn }
            }
            None => Credential::Name { user: user.to_owned() },
        };
        Self::new(credential, connection.remote, SQL_ACTION, catalog)
    }

    /// Returns the principal of a SQL connection that has proved the password with this `generation`.
    pub(crate) fn of_sql_password(
        user: &str,
        generation: u64,
        remote: SocketAddr,
        catalog: &Arc<CatalogCache>,
    ) -> Self {
        let credential = Credential::Password { user: user.to_owned(), proof: PasswordProof::new(generation) };
        Self::new(credential, remote, SQL_ACTION, catalog)
    }

    /// Returns the password of a SQL connection that has logged in with one.
    pub(crate) fn password(&self) -> Option<PasswordProof> {
        if let Credential::Password { proof, .. } = &self.0.credential { Some(proof.clone()) } else { None }
    }

    /// Returns the principal of `request`. Fails if the request was not authenticated, which is a bug: its entry in
    /// rules.rs requires no credentials, or it bypassed the `Authenticator`.
    pub(crate) fn of<M>(request: &Request<M>) -> Result<Self, Status> {
        request.extensions().get().cloned().ok_or_else(|| Status::internal("the request was not authenticated"))
    }

    /// Returns the principal of a request that arrived on the peer port. It has all privileges, because only nodes can
    /// connect to that port.
    pub(crate) fn forwarded(metadata: &MetadataMap, catalog: &Arc<CatalogCache>) -> Self {
        let user = metadata.get(FORWARDED_USER).and_then(|user| user.to_str().ok());
        let credential = user.map_or(Credential::None, |user| Credential::Forwarded { user: user.to_owned() });
        Self::new(credential, (Ipv4Addr::UNSPECIFIED, 0).into(), "", catalog)
    }

    /// Adds the user name to the metadata of a request that is forwarded to another node's peer port.
    pub(crate) fn forward(&self, metadata: &mut MetadataMap) {
        if let Some(Ok(user)) = self.authenticated_user().map(str::parse) {
            metadata.insert(FORWARDED_USER, user);
        }
    }

    /// Returns the name of the user, which is `root` on an insecure node.
    pub(crate) fn user(&self) -> &str {
        self.authenticated_user().unwrap_or(ROOT)
    }

    /// Returns a text that identifies the user, and differs from that of an earlier user with the same name.
    pub(crate) fn identity(&self) -> String {
        format!("{}@{}", self.user(), self.0.created.get().copied().unwrap_or_default())
    }

    /// Returns when the current user of this name was first created. Unlike [`Self::identity`], a restore keeps this.
    pub(super) fn origin(&self) -> Timestamp {
        self.0.catalog.current().roles().get(self.user()).map(|role| role.origin).unwrap_or_default()
    }

    /// Returns the means to write audit records in the name of this client.
    pub(crate) fn auditor(&self) -> Auditor {
        audit::auditor(self.user(), self.0.remote)
    }

    /// Returns whether the credential is valid, and its user is a member of `admin`.
    pub(crate) fn is_admin(&self) -> bool {
        self.privileges().is_ok_and(|privileges| privileges.is_admin())
    }

    /// Returns the party whose shares of the node's resources the request uses.
    pub(crate) fn consumer(&self) -> Consumer {
        Consumer::user(self.user(), self.is_admin())
    }

    /// Returns the name of the user, or `None` if the request has no credential.
    pub(crate) fn authenticated_user(&self) -> Option<&str> {
        match &self.0.credential {
            Credential::None => None,
            Credential::Token(Claims { user, .. })
            | Credential::Name { user }
            | Credential::Password { user, .. }
            | Credential::Certificate { user, .. }
            | Credential::Forwarded { user } => Some(user),
        }
    }

    /// Returns the content of the request's token, if it has one.
    pub(crate) fn claims(&self) -> Option<&Claims> {
        if let Credential::Token(claims) = &self.0.credential { Some(claims) } else { None }
    }

    /// Returns the user and, for a token, its password generation. A transaction that changes users or roles checks
    /// both again.
    pub(crate) fn actor(&self) -> Actor<'_> {
        let generation = match &self.0.credential {
            Credential::Token(claims) => Some(claims.generation),
            Credential::Password { user, proof } => Some(proof.generation(&self.0.catalog.current(), user)),
            _ => None,
        };
        Actor { user: self.user(), generation }
    }

    /// Returns whether the request came with the certificate of `root`, or needs none.
    pub(super) fn is_root_certificate(&self) -> bool {
        self.user() == ROOT && !matches!(self.0.credential, Credential::Token(_) | Credential::Password { .. })
    }

    /// Returns what the user may do now. Fails if the credential is no longer valid.
    pub(crate) fn privileges(&self) -> Result<Arc<Privileges>, Denial> {
        let catalog = self.0.catalog.current();
        let user = match &self.0.credential {
            Credential::None | Credential::Forwarded { .. } => ROOT,
            Credential::Certificate { user, not_after, .. } if SystemTime::now() >= *not_after + LAST_SECOND => {
                return Err(Denial::CertificateExpired(user.clone()));
            }
            Credential::Name { user } | Credential::Certificate { user, .. } => user,
            Credential::Token(claims) => catalog.check_claims(claims, SystemTime::now()).map(|()| &claims.user)?,
            Credential::Password { user, proof } if proof.is_current(&catalog, user) => user,
            Credential::Password { .. } => return Err(TokenError::Revoked.into()),
        };
        let privileges = catalog.privileges(user).ok_or_else(|| Denial::UnknownUser(user.to_owned()))?;
        if *self.0.created.get_or_init(|| privileges.created()) != privileges.created() {
            return Err(Denial::UserReplaced(user.to_owned()));
        }
        Ok(privileges)
    }

    /// Checks that the user may execute `operation` now. Completes immediately on success. Otherwise it may reread the
    /// catalog of users and grants, and audits a denial.
    pub(crate) async fn authorize(&self, operation: &impl Operation) -> Result<(), Denial> {
        let check = || self.check_cached(operation);
        let Err(denial) = check() else { return Ok(()) };
        // Box the rare path, which would otherwise enlarge the future of every operation.
        Box::pin(confirm(&self.0.catalog, denial, check, self.0.remote, self.0.path)).await
    }

    /// Checks `operation` against the cached catalog, and does not audit a denial.
    pub(super) fn check_cached(&self, operation: &impl Operation) -> Result<(), Denial> {
        self.check(operation, &*self.privileges()?)
    }

    fn check(&self, operation: &impl Operation, privileges: &Privileges) -> Result<(), Denial> {
        if privileges.is_admin() { Ok(()) } else { operation.check(privileges).map_err(|m| self.forbidden(m)) }
    }

    pub(super) fn forbidden(&self, missing: Missing) -> Denial {
        Denial::Forbidden { user: self.user().to_owned(), missing }
    }

    /// Audits and returns the denial of a request that names a transaction of another user.
    pub(crate) fn foreign_transaction(&self) -> Denial {
        self.audited(self.forbidden(Missing::OwnTransaction))
    }

    /// Audits and returns the denial of a change of the own password that does not prove the current one.
    pub(crate) fn unproven_password(&self) -> Denial {
        self.audited(self.forbidden(Missing::CurrentPassword))
    }

    /// Audits a denial that the SQL engine has decided.
    pub(crate) fn audit_denial(&self, message: &str) {
        self.auditor().deny(self.0.path, message, None);
    }

    pub(super) fn audited(&self, denial: Denial) -> Denial {
        audit::denial(&denial, self.0.remote, self.0.path);
        denial
    }

    /// Returns a future that completes when the certificate expires or is revoked, the user is dropped, or the token is
    /// revoked. The expiry of a token does not end an open stream, just as the expiry of a password does not end a
    /// PostgreSQL session.
    pub(crate) fn credential_ended(&self) -> impl Future<Output = Denial> + Send + use<> {
        self.watch(|_, _, _| Ok(()))
    }

    /// Like [`Self::credential_ended`], but also completes when the user loses access to any key.
    pub(crate) fn privilege_lost(&self) -> impl Future<Output = Denial> + Send + use<> {
        self.watch(
            |this, now, before| {
                if now.includes(before) { Ok(()) } else { Err(Denial::Revoked(this.user().to_owned())) }
            },
        )
    }

    /// Like [`Self::credential_ended`], but also completes when the user may no longer execute `operation`.
    pub(crate) fn access_lost(&self, operation: &impl Operation) -> impl Future<Output = Denial> + Send {
        self.watch(move |this, now, _| this.check(operation, now))
    }

    /// Completes when the credential becomes invalid, or when `check(self, new, old)` fails for the current privileges
    /// or for a change of them.
    fn watch<C>(&self, check: C) -> impl Future<Output = Denial> + Send + use<C>
    where
        C: Fn(&Self, &Privileges, &Privileges) -> Result<(), Denial> + Send,
    {
        // Subscribe before reading, so that no change is missed.
        let (this, mut changes) = (self.clone(), self.0.catalog.changes());
        let mut held = self.privileges().and_then(|now| check(self, &now, &now).map(|()| now));
        async move {
            let (not_after, withdrawn) = match &this.0.credential {
                Credential::None | Credential::Forwarded { .. } => return pending().await,
                Credential::Certificate { not_after, withdrawn, .. } => (Some(*not_after), withdrawn.clone()),
                Credential::Name { .. } | Credential::Token(_) | Credential::Password { .. } => {
                    (None, CancellationToken::new())
                }
            };
            let denial = loop {
                let before = match held {
                    Ok(privileges) => privileges,
                    Err(denial) => break denial,
                };
                let Ok(left) = not_after.map(|end| end.duration_since(SystemTime::now())).transpose() else {
                    break Denial::CertificateExpired(this.user().to_owned());
                };
                // A SQL session would not notice that its connection is closed, if it has stopped reading.
                if withdrawn.is_cancelled() {
                    break Denial::CertificateRevoked(this.user().to_owned());
                }
                // `changed` cannot fail: the sender belongs to the catalog cache, which `this` keeps alive.
                let changed = timeout(left.unwrap_or(Duration::MAX).min(EXPIRY_CHECK_INTERVAL), changes.changed());
                let _ = withdrawn.run_until_cancelled(changed).await;
                held = this.privileges().and_then(|now| check(&this, &now, &before).map(|()| now));
            };
            this.audited(denial)
        }
    }

    /// Maps a request id or transaction id from the client to an id that no other user can produce.
    ///
    /// Ranges deduplicate requests and find transactions by id alone. Without this, a user could read the recorded
    /// result of another user's request, suppress that request, or abort its transaction.
    pub(crate) fn scoped_id(&self, id: RequestId) -> RequestId {
        scoped_id(self.user(), id)
    }
}

/// Keeps the issue time of `id`, and replaces its other 80 bits with a SHA-256 hash of `id` and `user`. To produce
/// the same id, another user would have to find a second preimage before the id becomes too old for deduplication. The
/// ids of `root` stay as they are, as do all ids of an insecure cluster.
///
/// This function must never change, because a retry may go through a node that runs another version.
fn scoped_id(user: &str, mut id: RequestId) -> RequestId {
    if user != ROOT {
        let mut hash = digest::Context::new(&digest::SHA256);
        hash.update(&id.0);
        hash.update(user.as_bytes());
        id.0[6..].copy_from_slice(&hash.finish().as_ref()[..10]);
    }
    id
}

/// Repeats a failed `check` with an up-to-date catalog if that could change the result, and audits a denial.
pub(super) async fn confirm<T>(
    catalog: &CatalogCache,
    mut denial: Denial,
    check: impl Fn() -> Result<T, Denial>,
    remote: SocketAddr,
    path: &str,
) -> Result<T, Denial> {
    if denial.depends_on_catalog() {
        let is_current = catalog.refresh().await;
        denial = match check() {
            Ok(accepted) => return Ok(accepted),
            Err(denial) if is_current || !denial.depends_on_catalog() => denial,
            Err(denial) => Denial::Unconfirmed(Box::new(denial)),
        };
    }
    // Until its catalog is loaded, a node rejects all but the built-in users. Do not audit those denials.
    if catalog.current().is_loaded() || !matches!(denial, Denial::Unconfirmed(_)) {
        audit::denial(&denial, remote, path);
    }
    Err(denial)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_is_checked_for_expiry_on_each_use() {
        let privileges = |not_after| {
            let withdrawn = CancellationToken::new();
            let credential = Credential::Certificate { user: ROOT.to_owned(), not_after, withdrawn };
            Principal::new(credential, (Ipv4Addr::LOCALHOST, 1).into(), "", &CatalogCache::new()).privileges()
        };
        assert!(privileges(SystemTime::now() + Duration::from_secs(3600)).is_ok());
        assert_eq!(privileges(SystemTime::now() - LAST_SECOND), Err(Denial::CertificateExpired(ROOT.to_owned())));
    }

    /// The cache can skip the version in which the user does not exist.
    #[test]
    fn a_connection_does_not_pass_to_a_later_user_of_the_same_name() {
        let cache = CatalogCache::new();
        let create_ann = |version: u64| {
            let record = serde_json::json!({
                "version": version,
                "roles": { "ann": { "login": true, "created": Timestamp::from_wall(version) } },
                "tokens": { "retired": [], "logouts": {} },
                "requests": [],
            });
            cache.install(flotilla_system::auth::decode_catalog(Some(record.to_string().as_bytes())).unwrap());
            let credential = Credential::Name { user: "ann".to_owned() };
            let principal = Principal::new(credential, (Ipv4Addr::LOCALHOST, 1).into(), "", &cache);
            principal.privileges().unwrap();
            principal
        };
        let (first, second) = (create_ann(1), create_ann(3));
        assert_eq!(first.privileges(), Err(Denial::UserReplaced("ann".to_owned())));
        assert_ne!(first.identity(), second.identity());
    }

    #[test]
    fn scoped_ids_never_change() {
        let id = RequestId::new(1_790_000_000_123, 42, 7);
        assert_eq!(scoped_id(ROOT, id), id);
        assert_eq!(scoped_id("alice", id).issued_ms(), id.issued_ms());
        assert_eq!(scoped_id("alice", id).to_string(), "01a0c4506c7b3de1428823922635ac37");
        assert_ne!(scoped_id("bob", id), scoped_id("alice", id));
    }
}
