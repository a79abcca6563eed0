//! Users, roles and grants. Changes carry a request id, so they are retried safely after any failure.

use std::time::Duration;

use bytes::Bytes;
use flotilla_proto::v1;
use flotilla_proto::v1::auth_client::AuthClient;
use flotilla_security::password::Password;
use flotilla_types::{keys, milliseconds};
use tonic::{Request, Response, Status};

use crate::client::Client;
use crate::error::Error;
use crate::scan::Span;
use crate::transport::progress::Channel;
use crate::transport::retry::RetrySafety;

/// The access that a grant gives. Writing does not imply reading.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Reading keys and their values.
    Read,
    /// Writing and deleting keys.
    Write,
    /// Both.
    ReadWrite,
}

/// The optional parameters of [`Client::create_user`].
#[derive(Debug, Clone, Default)]
pub struct NewUser {
    /// The user's password. Without one, the user needs a client certificate.
    pub password: Option<Password>,
    /// The roles of which the user becomes a member.
    pub roles: Vec<String>,
    /// Whether to succeed if the user exists. Its password and roles then stay as they are.
    pub if_not_exists: bool,
}

/// All of these methods except [`Client::whoami`] and [`Client::change_password`] need the role `admin`. Those that
/// make a change return `false` if everything already was as requested. New privileges apply at once, and revocations
/// within about two seconds.
impl Client {
    /// Returns the client's user, with all roles and grants that it has directly or inherits.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn whoami(&self) -> Result<v1::Role, Error> {
        let call = |mut stub: AuthClient<_>, r| async move { stub.who_am_i(r).await };
        let response = self.auth(RetrySafety::Idempotent, v1::WhoAmIRequest {}, call).await?;
        response.user.ok_or(Error::BadResponse { message: "the user is missing" })
    }

    /// Lists all users and roles with their direct memberships and grants, sorted by name.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn roles(&self) -> Result<Vec<v1::Role>, Error> {
        let call = |mut stub: AuthClient<_>, r| async move { stub.list_roles(r).await };
        Ok(self.auth(RetrySafety::Idempotent, v1::ListRolesRequest {}, call).await?.roles)
    }

    /// Creates a user.
    ///
    /// # Errors
    /// `ROLE_EXISTS` if the name is taken, `INVALID` if it is malformed, and `ROLE_NOT_FOUND` for an unknown role.
    /// [`Error::Tls`] if a password is given and the client does not use TLS. See also [`Error`].
    pub async fn create_user(&self, name: &str, user: NewUser) -> Result<bool, Error> {
        let password = user.password.as_ref().map(|password| self.sendable(password)).transpose()?;
        let (name, member_of, if_not_exists) = (name.to_owned(), user.roles, user.if_not_exists);
        let request =
            |request_id| v1::CreateRoleRequest { request_id, name, login: true, password, member_of, if_not_exists };
        self.change(request, |mut stub, r| async move { stub.create_role(r).await }).await
    }

    /// Creates a role.
    ///
    /// # Errors
    /// `ROLE_EXISTS` if the name is taken, and `INVALID` if it is malformed. See also [`Error`].
    pub async fn create_role(&self, name: &str, if_not_exists: bool) -> Result<bool, Error> {
        let name = name.to_owned();
        let request = |request_id| v1::CreateRoleRequest { request_id, name, if_not_exists, ..Default::default() };
        self.change(request, |mut stub, r| async move { stub.create_role(r).await }).await
    }

    /// Removes a user with its grants and memberships.
    ///
    /// # Errors
    /// `ROLE_NOT_FOUND` if there is no such user, and `WRONG_STATE` if it is built in, is the caller, or SQL objects
    /// refer to it. See also [`Error`].
    pub async fn drop_user(&self, name: &str, if_exists: bool) -> Result<bool, Error> {
        let request = |request_id| v1::DropRoleRequest { request_id, name: name.to_owned(), login: true, if_exists };
        self.change(request, |mut stub, r| async move { stub.drop_role(r).await }).await
    }

    /// Removes a role. Its members lose what they inherited from it.
    ///
    /// # Errors
    /// `ROLE_NOT_FOUND` if there is no such role, and `WRONG_STATE` if it is built in or SQL objects refer to it. See
    /// also [`Error`].
    pub async fn drop_role(&self, name: &str, if_exists: bool) -> Result<bool, Error> {
        let request = |request_id| v1::DropRoleRequest { request_id, name: name.to_owned(), login: false, if_exists };
        self.change(request, |mut stub, r| async move { stub.drop_role(r).await }).await
    }

    /// Sets or removes the password of a user, which ends the sessions that logged in with the old one. If this client
    /// logs in as that user, it continues with the new password.
    ///
    /// # Errors
    /// `ROLE_NOT_FOUND` if there is no such user. [`Error::Tls`] if a password is given and the client does not use
    /// TLS. See also [`Error`].
    pub async fn set_password(&self, user: &str, password: Option<&Password>) -> Result<bool, Error> {
        let text = password.map(|password| self.sendable(password)).transpose()?;
        let request = |request_id| v1::SetPasswordRequest { request_id, user: user.to_owned(), password: text };
        let changed = self.change(request, |mut stub, r| async move { stub.set_password(r).await }).await?;
        if let (Some(login), Some(password)) = (self.shared.pool.login(), password) {
            login.password_changed(Some(user), password);
        }
        Ok(changed)
    }

    /// Replaces the password with which this client logs in, like [`Client::set_password`]. Every user may do this.
    ///
    /// # Errors
    /// [`Error::Tls`] if the client does not use TLS. After [`Error::Ambiguous`], either password may be the valid one.
    /// `PERMISSION_DENIED` if the client connects with a certificate, or `INVALID` for an administrator. See [`Error`].
    pub async fn change_password(&self, password: &Password) -> Result<(), Error> {
        let text = self.sendable(password)?;
        let current = self.shared.pool.login().map(|login| self.sendable(&login.password())).transpose()?;
        let current_password = current.unwrap_or_default();
        let request = |request_id| v1::ChangePasswordRequest { request_id, password: text, current_password };
        self.change(request, |mut stub, r| async move { stub.change_password(r).await }).await?;
        if let Some(login) = self.shared.pool.login() {
            login.password_changed(None, password);
        }
        Ok(())
    }

    /// Makes a user or role a member of `role`.
    ///
    /// # Errors
    /// `ROLE_NOT_FOUND` for an unknown name. `WRONG_STATE` if the member is built in, or if a role would become a
    /// member of itself. See also [`Error`].
    pub async fn grant_role(&self, role: &str, member: &str) -> Result<bool, Error> {
        self.change(membership(role, member), |mut stub, r| async move { stub.grant_role(r).await }).await
    }

    /// Removes a direct member from `role`.
    ///
    /// # Errors
    /// `ROLE_NOT_FOUND` for an unknown name, and `WRONG_STATE` if the member is built in. See also [`Error`].
    pub async fn revoke_role(&self, role: &str, member: &str) -> Result<bool, Error> {
        self.change(membership(role, member), |mut stub, r| async move { stub.revoke_role(r).await }).await
    }

    /// Gives the user or role `name` access to the keys of `span`.
    ///
    /// # Errors
    /// `ROLE_NOT_FOUND` for an unknown name, and `WRONG_STATE` for a built-in one. See also [`Error`].
    pub async fn grant(&self, access: Access, span: &Span, name: &str) -> Result<bool, Error> {
        self.change(grant(access, user_keys(span), name), |mut stub, r| async move { stub.grant(r).await }).await
    }

    /// Removes the keys of `span` from the direct grants of `name`. Access that it inherits from a role remains.
    ///
    /// # Errors
    /// The same as [`Client::grant`].
    pub async fn revoke(&self, access: Access, span: &Span, name: &str) -> Result<bool, Error> {
        self.change(grant(access, user_keys(span), name), |mut stub, r| async move { stub.revoke(r).await }).await
    }

    /// Gives the user or role `name` access to the keys of `span` in an etcd keyspace, which need not exist yet.
    ///
    /// # Errors
    /// The same as [`Client::grant`].
    pub async fn grant_etcd(&self, access: Access, keyspace: &str, span: &Span, name: &str) -> Result<bool, Error> {
        let request = grant(access, span.in_etcd_keyspace(keyspace).into(), name);
        self.change(request, |mut stub, r| async move { stub.grant(r).await }).await
    }

    /// Removes the keys of `span` in an etcd keyspace from the direct grants of `name`.
    ///
    /// # Errors
    /// The same as [`Client::grant`].
    pub async fn revoke_etcd(&self, access: Access, keyspace: &str, span: &Span, name: &str) -> Result<bool, Error> {
        let request = grant(access, span.in_etcd_keyspace(keyspace).into(), name);
        self.change(request, |mut stub, r| async move { stub.revoke(r).await }).await
    }

    /// Replaces the key that signs tokens. Earlier tokens stay valid for at most `grace`, or with `None` until they
    /// expire. The SDK then logs in again by itself, but a transaction that is open with such a token fails.
    ///
    /// # Errors
    /// `INVALID` if `grace` is longer than the lifetime of a token. See also [`Error`].
    pub async fn rotate_token_key(&self, grace: Option<Duration>) -> Result<(), Error> {
        let request = |request_id| v1::RotateTokenKeyRequest { request_id, grace_ms: grace.map(milliseconds) };
        self.change(request, |mut stub, r| async move { stub.rotate_token_key(r).await }).await.map(drop)
    }

    /// Returns the text of `password` if the client's connections are encrypted.
    fn sendable(&self, password: &Password) -> Result<String, Error> {
        self.shared.options.check_encrypted()?;
        Ok(password.expose().to_owned())
    }

    /// Sends the change that `request` builds from a request id, and returns whether it had an effect.
    async fn change<M, F, Fut>(&self, request: impl FnOnce(Option<Bytes>) -> M, method: F) -> Result<bool, Error>
    where
        M: Clone + Sync,
        F: Fn(AuthClient<Channel>, Request<M>) -> Fut + Sync,
        Fut: Future<Output = Result<Response<v1::AuthChange>, Status>> + Send,
    {
        let id = self.request_id().await?;
        let request = request(Some(Bytes::copy_from_slice(&id.0)));
        Ok(self.auth(RetrySafety::Deduplicated(id), request, method).await?.changed)
    }

    /// Calls an RPC of the Auth service with retries.
    async fn auth<M, T, F, Fut>(&self, safety: RetrySafety, message: M, method: F) -> Result<T, Error>
    where
        M: Clone + Sync,
        F: Fn(AuthClient<Channel>, Request<M>) -> Fut + Sync,
        Fut: Future<Output = Result<Response<T>, Status>> + Send,
        T: Send + 'static,
    {
        self.administer(safety, message, |channel, request| method(AuthClient::new(channel), request)).await
    }
}

fn membership(role: &str, member: &str) -> impl FnOnce(Option<Bytes>) -> v1::RoleMembershipRequest {
    |request_id| v1::RoleMembershipRequest { request_id, role: role.to_owned(), member: member.to_owned() }
}

fn user_keys(span: &Span) -> v1::KeySpan {
    let logical = |key: &Bytes| keys::user(key).into_bytes();
    v1::KeySpan { start: logical(&span.start), end: span.end.as_ref().map(logical) }
}

fn grant(access: Access, span: v1::KeySpan, name: &str) -> impl FnOnce(Option<Bytes>) -> v1::GrantRequest {
    let (read, write) = (access != Access::Write, access != Access::Read);
    move |request_id| v1::GrantRequest { request_id, name: name.to_owned(), read, write, span: Some(span) }
}
