//! The `flotilla.v1.Auth` service: logins, and the management of users, roles and grants.
//!
//! The handlers do not check the caller's roles: [`crate::auth`] has done that before they run. A change is in effect
//! on this node when its RPC returns. Passwords are hashed as soon as they arrive, and never appear in errors or logs.

mod hashing;
mod login;

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use flotilla_proto::reason::Reason;
use flotilla_proto::v1::{self, auth_server};
use flotilla_security::password::{Password, Verifier};
use flotilla_system::auth::{self, Access, Actor, Change, Grant, Membership, Role, SpanSet};
use flotilla_types::budget::Consumer;
use flotilla_types::{ClusterVersion, keys};
use tonic::{Request, Response, Status};

use self::hashing::HashingPool;
use self::login::Logins;
use super::admin::protect::parse_span;
use super::admission::{Admission, Admitted};
use super::status::{denial_status, error_status, internal, retryable_status, system_status};
use crate::auth::{Principal, audit};
use crate::listener::ConnectionInfo;
use crate::system::OwnChanges;

/// Size limit of a request, in bytes: enough for a span of two long keys. `Login` is open to everybody.
pub(super) const REQUEST_BYTES_MAX: usize = 256 << 10;

type RpcResult<T> = Result<Response<T>, Status>;

/// Implements `flotilla.v1.Auth`.
pub(crate) struct AuthService {
    admission: Admission,
    logins: Arc<Logins>,
    /// Hashes new passwords. It is separate from the pool for logins, so that a flood of those cannot keep an
    /// administrator from changing a password.
    hashing: HashingPool,
}

impl AuthService {
    pub(crate) fn new(admission: Admission) -> Self {
        let logins = Logins::new(Arc::clone(admission.context.login_throttle()));
        Self { admission, logins, hashing: HashingPool::new() }
    }

    async fn log_in(
        &self,
        request: Request<v1::LoginRequest>,
        lifetime: Duration,
    ) -> Result<v1::LoginResponse, Status> {
        let (remote, password) = (connection(&request)?.remote, parse_password(&request, &request.get_ref().password)?);
        let (timeout, user) = (self.admission.timeout(request.metadata()), request.into_inner().user);
        Arc::clone(&self.logins).log_in(&self.admission, remote, user, password, timeout, lifetime).await
    }

    /// Like `Login`, with the lifetime of the setting `etcd.token_lifetime`.
    pub(crate) async fn log_in_to_etcd(&self, request: Request<v1::LoginRequest>) -> Result<v1::LoginResponse, Status> {
        let system = self.admission.context.system();
        let system = system.ok_or_else(|| error_status(Reason::NodeNotServing, "node is starting"))?;
        // A client that never logs in again would keep a token with the default lifetime.
        let settings = system.wait_for_settings(|_| true);
        let settings = tokio::time::timeout(self.admission.timeout(request.metadata()), settings).await;
        let settings =
            settings.map_err(|_| error_status(Reason::NodeNotServing, "node has not read the settings yet"))?;
        // A node of release 0.1 ignores the logout of a token with a longer lifetime.
        let is_upgraded = system.router.cluster_version() >= ClusterVersion::V0_2;
        let lifetime_max = if is_upgraded { auth::TOKEN_LIFETIME_MAX } else { auth::TOKEN_LIFETIME };
        self.log_in(request, settings.etcd_token_lifetime.min(lifetime_max)).await
    }

    /// Derives the verifier of the new password that `request` contains, if any.
    async fn verifier<M>(
        &self,
        request: &Request<M>,
        consumer: &Consumer,
        password: Option<&str>,
    ) -> Result<Option<Verifier>, Status> {
        let Some(password) = password else { return Ok(None) };
        let password = parse_password(request, password)?;
        self.hashing.reserve(consumer)?.run(move || Some(Verifier::new(&password))).await
    }

    /// Commits `change` and puts it into effect on this node.
    async fn apply(&self, admitted: Admitted, request_id: Option<&Bytes>, change: Change) -> RpcResult<v1::AuthChange> {
        self.apply_as(admitted.principal.actor(), &admitted, request_id, change).await
    }

    /// Like [`Self::apply`], for a request that has proved more about its user than its credential does.
    async fn apply_as(
        &self,
        actor: Actor<'_>,
        admitted: &Admitted,
        request_id: Option<&Bytes>,
        change: Change,
    ) -> RpcResult<v1::AuthChange> {
        let context = &self.admission.context;
        let system = context.system().ok_or_else(|| error_status(Reason::NodeNotServing, "node is starting"))?;
        let system = system.for_user(admitted.principal.authenticated_user());
        let id = admitted.request_id(request_id)?;
        // Any user can change their own account, which must not fill a nearly full disk.
        let is_admin = admitted.principal.privileges().is_ok_and(|user| user.is_admin());
        if !is_admin {
            let counted = context.catalog().own_changes.admit(actor.user, Instant::now());
            counted.map_err(|text| retryable_status(Reason::Overloaded, &text, OwnChanges::WINDOW))?;
        }
        let router =
            if is_admin { admitted.router.clone() } else { admitted.router.for_user(admitted.principal.user()) };
        let result = auth::change(&router, &system.events, actor, id, &change, admitted.deadline).await;
        let (catalog, changed) = result.map_err(|error| system_status(&error))?;
        context.catalog().install(catalog);
        Ok(Response::new(v1::AuthChange { changed }))
    }

    /// Applies `change` with the verifier of `text` in place of its password. The change is described first, so that
    /// the audit log has its details even if admission or hashing fails.
    async fn apply_with_password<M: Sync>(
        &self,
        request: &Request<M>,
        request_id: Option<&Bytes>,
        mut change: Change,
        text: Option<&str>,
    ) -> RpcResult<v1::AuthChange> {
        audit::describe(request, &change);
        let admitted = self.admission.admit_admin(request)?;
        if let Change::Create { password, .. } | Change::SetPassword { password, .. } = &mut change {
            *password = self.verifier(request, &admitted.principal.consumer(), text).await?;
        }
        self.apply(admitted, request_id, change).await
    }

    async fn change_membership(
        &self,
        request: Request<v1::RoleMembershipRequest>,
        change: fn(Membership) -> Change,
    ) -> RpcResult<v1::AuthChange> {
        let v1::RoleMembershipRequest { request_id, role, member } = request.get_ref().clone();
        let change = change(Membership { role, member });
        audit::describe(&request, &change);
        let admitted = self.admission.admit_admin(&request)?;
        self.apply(admitted, request_id.as_ref(), change).await
    }

    async fn change_grants(
        &self,
        request: Request<v1::GrantRequest>,
        change: fn(Grant) -> Change,
    ) -> RpcResult<v1::AuthChange> {
        let v1::GrantRequest { request_id, name, read, write, span } = request.get_ref().clone();
        let access = match (read, write) {
            (true, true) => Access::ReadWrite,
            (true, false) => Access::Read,
            (false, true) => Access::Write,
            (false, false) => return Err(error_status(Reason::Invalid, "set read, write or both")),
        };
        let mut span = span.ok_or_else(|| error_status(Reason::Invalid, "span is missing"))?;
        span.end.get_or_insert_with(|| keys::user_span().end.into_bytes());
        let span = parse_span(span)?;
        self.admission.check_logical_span(&span)?;
        super::admin::etcd::check_grant_span(&span)?;
        let change = change(Grant { name, access, span });
        audit::describe(&request, &change);
        let admitted = self.admission.admit_admin(&request)?;
        self.apply(admitted, request_id.as_ref(), change).await
    }
}

#[tonic::async_trait]
impl auth_server::Auth for AuthService {
    async fn login(&self, request: Request<v1::LoginRequest>) -> RpcResult<v1::LoginResponse> {
        self.log_in(request, auth::TOKEN_LIFETIME).await.map(Response::new)
    }

    async fn logout(&self, request: Request<v1::LogoutRequest>) -> RpcResult<v1::AuthChange> {
        let Some(claims) = Principal::of(&request)?.claims().cloned() else {
            return Ok(Response::new(v1::AuthChange { changed: false }));
        };
        let admitted = self.admission.admit_admin(&request)?;
        self.apply(admitted, None, Change::LogOut { claims, now: SystemTime::now() }).await
    }

    async fn rotate_token_key(&self, request: Request<v1::RotateTokenKeyRequest>) -> RpcResult<v1::AuthChange> {
        let v1::RotateTokenKeyRequest { request_id, grace_ms } = request.get_ref().clone();
        let grace = grace_ms.map_or(auth::TOKEN_LIFETIME, Duration::from_millis);
        audit::describe(&request, format_args!("grace={grace:?}"));
        let admitted = self.admission.admit_admin(&request)?;
        self.apply(admitted, request_id.as_ref(), Change::RotateTokenKey { grace, now: SystemTime::now() }).await
    }

    async fn who_am_i(&self, request: Request<v1::WhoAmIRequest>) -> RpcResult<v1::WhoAmIResponse> {
        let (principal, cache) = (Principal::of(&request)?, self.admission.context.catalog());
        // If this fails, the cached privileges are still the ones in effect here.
        cache.refresh().await;
        let (name, catalog) = (principal.user(), cache.current());
        let user = catalog.roles().get(name).zip(catalog.privileges(name));
        let (role, privileges) = user.ok_or_else(|| error_status(Reason::Unauthenticated, "the user was dropped"))?;
        let user = v1::Role {
            member_of: catalog.inherited_roles(name),
            read: span_messages(privileges.read_grants()),
            write: span_messages(privileges.write_grants()),
            ..role_message(name, role)
        };
        Ok(Response::new(v1::WhoAmIResponse { user: Some(user) }))
    }

    async fn change_password(&self, request: Request<v1::ChangePasswordRequest>) -> RpcResult<v1::AuthChange> {
        let v1::ChangePasswordRequest { request_id, password, current_password } = request.get_ref();
        let admitted = self.admission.admit_admin(&request)?;
        if current_password.is_empty() {
            if !password.is_empty() && !admitted.principal.is_admin() {
                return Err(denial_status(&admitted.principal.unproven_password()));
            }
            let message = "changing your password needs the current one; an administrator can set it without";
            return Err(error_status(Reason::Invalid, message));
        }
        let (user, remote) = (admitted.principal.user().to_owned(), connection(&request)?.remote);
        let current = parse_password(&request, current_password)?;
        let timeout = self.admission.timeout(request.metadata());
        let login = Arc::clone(&self.logins)
            .log_in(&self.admission, remote, user.clone(), current, timeout, auth::TOKEN_LIFETIME)
            .await?;
        // The token names the password that was proved, which must still be the current one when the change commits.
        let claims = self.admission.context.catalog().current().verify_token(&login.token, SystemTime::now());
        let claims = claims.map_err(|error| error_status(Reason::Unauthenticated, &error.to_string()))?;
        let password = self.verifier(&request, &admitted.principal.consumer(), Some(password)).await?;
        let change = Change::SetPassword { user, password };
        audit::describe(&request, &change);
        let actor = Actor { user: &claims.user, generation: Some(claims.generation) };
        self.apply_as(actor, &admitted, request_id.as_ref(), change).await
    }

    async fn list_roles(&self, request: Request<v1::ListRolesRequest>) -> RpcResult<v1::ListRolesResponse> {
        let (admitted, cache) = (self.admission.admit_admin(&request)?, self.admission.context.catalog());
        cache.read(&admitted.router, admitted.deadline).await.map_err(|error| system_status(&error))?;
        let catalog = cache.current();
        // PostgreSQL's predefined roles have no grants and allow nothing here, so they appear only as memberships.
        let listed = catalog.roles().iter().filter(|(name, _)| !auth::is_predefined(name));
        let roles = listed.map(|(name, role)| role_message(name, role)).collect();
        Ok(Response::new(v1::ListRolesResponse { roles }))
    }

    async fn create_role(&self, request: Request<v1::CreateRoleRequest>) -> RpcResult<v1::AuthChange> {
        let v1::CreateRoleRequest { request_id, name, login, password, member_of, if_not_exists } =
            request.get_ref().clone();
        let member_of = member_of.into_iter().collect();
        let change = Change::Create { name, login, password: None, member_of, if_not_exists };
        self.apply_with_password(&request, request_id.as_ref(), change, password.as_deref()).await
    }

    async fn drop_role(&self, request: Request<v1::DropRoleRequest>) -> RpcResult<v1::AuthChange> {
        let v1::DropRoleRequest { request_id, name, login, if_exists } = request.get_ref().clone();
        let change = Change::Drop { name, login, if_exists, dependents: flotilla_sql_lite::role_dependents };
        audit::describe(&request, &change);
        let admitted = self.admission.admit_admin(&request)?;
        self.apply(admitted, request_id.as_ref(), change).await
    }

    async fn set_password(&self, request: Request<v1::SetPasswordRequest>) -> RpcResult<v1::AuthChange> {
        let v1::SetPasswordRequest { request_id, user, password } = request.get_ref().clone();
        let change = Change::SetPassword { user, password: password.is_some().then(Verifier::unmatchable) };
        self.apply_with_password(&request, request_id.as_ref(), change, password.as_deref()).await
    }

    async fn grant_role(&self, request: Request<v1::RoleMembershipRequest>) -> RpcResult<v1::AuthChange> {
        self.change_membership(request, Change::GrantRole).await
    }

    async fn revoke_role(&self, request: Request<v1::RoleMembershipRequest>) -> RpcResult<v1::AuthChange> {
        self.change_membership(request, Change::RevokeRole).await
    }

    async fn grant(&self, request: Request<v1::GrantRequest>) -> RpcResult<v1::AuthChange> {
        self.change_grants(request, Change::Grant).await
    }

    async fn revoke(&self, request: Request<v1::GrantRequest>) -> RpcResult<v1::AuthChange> {
        self.change_grants(request, Change::Revoke).await
    }
}

fn connection<M>(request: &Request<M>) -> Result<&Arc<ConnectionInfo>, Status> {
    request.extensions().get().ok_or_else(|| internal("a request has no connection"))
}

/// Validates a password that arrived in `request`. Without TLS it is rejected, so that no client comes to rely on
/// sending it in the clear.
fn parse_password<M>(request: &Request<M>, text: &str) -> Result<Password, Status> {
    if !connection(request)?.secure {
        return Err(error_status(Reason::WrongState, "passwords require TLS, and this node runs with --insecure"));
    }
    Password::new(text).map_err(|error| error_status(Reason::Invalid, &error.to_string()))
}

fn role_message(name: &str, role: &Role) -> v1::Role {
    v1::Role {
        name: name.to_owned(),
        login: role.login,
        has_password: role.has_password(),
        builtin: auth::is_builtin(name),
        member_of: role.member_of.iter().cloned().collect(),
        read: span_messages(&role.read),
        write: span_messages(&role.write),
        no_inherit: role.no_inherit,
    }
}

fn span_messages(spans: &SpanSet) -> Vec<v1::KeySpan> {
    spans.spans().iter().cloned().map(Into::into).collect()
}
