//! The arguments of `flotilla user`, `role`, `grant`, `revoke` and `token`.

use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};
use flotilla_client::Access;

use super::{Common, Encoding};

/// The arguments of `flotilla user`.
#[derive(Debug, Clone, Args)]
pub struct User {
    #[command(flatten)]
    pub common: Common,
    #[command(subcommand)]
    pub command: UserCommand,
}

/// The subcommands of `flotilla user`.
#[derive(Debug, Clone, Subcommand)]
pub enum UserCommand {
    /// Create a user, who has no privileges until they are granted.
    ///
    /// Here --password-file contains the password of the new user. A user without a password needs a certificate from
    /// `flotilla cert create-client`.
    Create {
        /// 1 to 63 lower-case letters, digits, '_', '-' and '.'.
        name: String,
        /// Prompt for the password of the new user.
        #[arg(long)]
        ask_password: bool,
        /// Make the user a member of this role, such as admin or monitor. Repeatable.
        #[arg(long = "role", value_name = "ROLE")]
        roles: Vec<String>,
        /// Succeed if the user exists, and leave its password and roles as they are.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// Remove a user. Its sessions end, and its certificates stop working, within about two seconds.
    ///
    /// Fails while the user owns SQL objects or has privileges on them: run REASSIGN OWNED and DROP OWNED first.
    Drop {
        /// The user.
        name: String,
        /// Succeed if the user does not exist.
        #[arg(long)]
        if_exists: bool,
    },
    /// List the users with their direct roles and grants.
    Ls,
    /// Show the roles and grants of a user, including those that it inherits.
    Show {
        /// The user.
        name: String,
    },
    /// Set or remove a password. This ends the sessions that logged in with the old one.
    ///
    /// Here --password-file contains the new password. Without that option, the command prompts for it.
    SetPassword {
        /// The user. Default: your own. Only an administrator can set the password of somebody else.
        name: Option<String>,
        /// Remove the password, so that the user needs a certificate. Only an administrator can do this.
        #[arg(long)]
        remove: bool,
    },
    /// Show your own user, with all its roles and grants.
    Whoami,
}

/// The arguments of `flotilla role`.
#[derive(Debug, Clone, Args)]
pub struct Role {
    #[command(flatten)]
    pub common: Common,
    #[command(subcommand)]
    pub command: RoleCommand,
}

/// The subcommands of `flotilla role`.
#[derive(Debug, Clone, Subcommand)]
pub enum RoleCommand {
    /// Create a role: a set of grants that its members inherit.
    Create {
        /// 1 to 63 lower-case letters, digits, '_', '-' and '.'.
        name: String,
        /// Succeed if the role exists.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// Remove a role. Its members lose what they inherited from it.
    ///
    /// Fails while the role owns SQL objects or has privileges on them: run REASSIGN OWNED and DROP OWNED first.
    Drop {
        /// The role.
        name: String,
        /// Succeed if the role does not exist.
        #[arg(long)]
        if_exists: bool,
    },
    /// List the roles with their direct members, roles and grants.
    Ls,
    /// Make a user or role a member of a role.
    Grant {
        /// The role.
        role: String,
        /// The user or role that becomes a member.
        #[arg(long, value_name = "NAME")]
        to: String,
    },
    /// Remove a direct member from a role. Exits with status 1 if it is not one.
    Revoke {
        /// The role.
        role: String,
        /// The user or role that is a member.
        #[arg(long, value_name = "NAME")]
        from: String,
    },
}

/// The arguments of `flotilla token`.
#[derive(Debug, Clone, Args)]
pub struct Token {
    #[command(flatten)]
    pub common: Common,
    #[command(subcommand)]
    pub command: TokenCommand,
}

/// The subcommands of `flotilla token`.
#[derive(Debug, Clone, Subcommand)]
pub enum TokenCommand {
    /// Replace the key with which all nodes sign tokens.
    RotateKey {
        /// How long earlier tokens stay valid, at most one hour. 0s revokes them at once, and ends the streams that
        /// they have opened. Default: until they expire.
        #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
        grace: Option<Duration>,
    },
}

/// The arguments of `flotilla grant`.
#[derive(Debug, Clone, Args)]
pub struct Grant {
    #[command(flatten)]
    pub common: Common,
    #[command(flatten)]
    pub privilege: Privilege,
    /// The user or role that receives the access.
    #[arg(long, value_name = "NAME")]
    pub to: String,
}

/// The arguments of `flotilla revoke`.
#[derive(Debug, Clone, Args)]
pub struct Revoke {
    #[command(flatten)]
    pub common: Common,
    #[command(flatten)]
    pub privilege: Privilege,
    /// The user or role that loses the access.
    #[arg(long, value_name = "NAME")]
    pub from: String,
}

/// Access to a span of keys.
#[derive(Debug, Clone, Args)]
#[command(group = ArgGroup::new("keys").args(["prefix", "start", "all", "etcd"]).required(true).multiple(true))]
pub struct Privilege {
    /// One of read, write and read,write. Writing does not imply reading.
    #[arg(value_parser = access)]
    pub access: Access,
    /// Select all keys with this prefix.
    #[arg(long, value_name = "KEY", conflicts_with_all = ["start", "all"])]
    pub prefix: Option<String>,
    /// Select the keys from this one, inclusive, up to --end.
    #[arg(long, value_name = "KEY", requires = "end", conflicts_with = "all")]
    pub start: Option<String>,
    /// The exclusive end of the keys that begin at --start.
    #[arg(long, value_name = "KEY", requires = "start", conflicts_with_all = ["prefix", "all"])]
    pub end: Option<String>,
    /// Select all application keys.
    #[arg(long)]
    pub all: bool,
    /// Select keys of this etcd keyspace instead of application keys: all of them, or those of --prefix or --start.
    #[arg(long, value_name = "KEYSPACE")]
    pub etcd: Option<String>,
    #[command(flatten)]
    pub encoding: Encoding,
}

fn access(text: &str) -> Result<Access, &'static str> {
    match text {
        "read" => Ok(Access::Read),
        "write" => Ok(Access::Write),
        "read,write" | "write,read" => Ok(Access::ReadWrite),
        _ => Err("expected read, write or read,write"),
    }
}
