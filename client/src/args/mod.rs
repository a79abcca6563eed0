//! The command-line options for TLS and passwords, for programs that use clap. Requires the feature `args`.

pub mod password;

use std::io::IsTerminal;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use clap::Args;
use clap::builder::BoolishValueParser;
use flotilla_security::password::Password;

use crate::error::Error;
use crate::options::{Options, Security};

/// Whether and how a client uses TLS.
#[derive(Debug, Clone, Default, Args)]
pub struct SecurityArgs {
    /// Directory with the cluster's ca.crt, and the user's client.USER.crt and client.USER.key.
    #[arg(long, env = "FLOTILLA_CERTS_DIR", global = true, value_name = "DIR", help_heading = "Security")]
    pub certs_dir: Option<PathBuf>,
    /// The user to connect as.
    #[arg(long, env = "FLOTILLA_USER", global = true, default_value = "root", value_name = "NAME")]
    #[arg(help_heading = "Security")]
    pub user: String,
    /// Log in with the password in this file instead of a certificate. Default: the variable FLOTILLA_PASSWORD, the
    /// file in FLOTILLA_PASSWORD_FILE, or a prompt if the user has no certificate. For `user create` and
    /// `user set-password`, this file contains the new password instead.
    #[arg(long, global = true, value_name = "FILE", help_heading = "Security")]
    pub password_file: Option<PathBuf>,
    /// The password once it has been read, so that a program with many clients reads it or prompts only once.
    #[arg(skip)]
    pub password: Arc<OnceLock<Password>>,
    /// Connect without TLS, to nodes that run with --insecure.
    #[arg(long, env = "FLOTILLA_INSECURE", global = true, value_parser = BoolishValueParser::new())]
    #[arg(help_heading = "Security")]
    pub insecure: bool,
}

impl SecurityArgs {
    /// Returns the SDK's options for connecting as these options say. May block to read or prompt for a password.
    ///
    /// # Errors
    /// Fails if the password cannot be read, and like [`SecurityArgs::security`].
    pub fn options(&self) -> Result<Options, Error> {
        let security = self.security()?;
        let Some(password) = self.read_password().map_err(|message| Error::Tls { message })? else {
            return Ok(Options::new(security));
        };
        let password = self.password.get_or_init(|| password).clone();
        match security {
            Security::Tls { certs_dir, .. } => Ok(Options::with_password(certs_dir, &self.user, password)),
            Security::Insecure => {
                let message = "a password cannot be used with --insecure: remove --password-file, and unset \
                               FLOTILLA_PASSWORD and FLOTILLA_PASSWORD_FILE";
                Err(Error::Tls { message: message.to_owned() })
            }
        }
    }

    fn read_password(&self) -> Result<Option<Password>, String> {
        let given = match (self.password.get(), &self.password_file) {
            (Some(known), _) => Some(known.clone()),
            (None, Some(file)) => Some(password::from_file(file)?),
            (None, None) => password::from_environment()?,
        };
        let lacks_certificate = |dir: &PathBuf| dir.is_dir() && !dir.join(format!("client.{}.crt", self.user)).exists();
        if given.is_none() && self.certs_dir.as_ref().is_some_and(lacks_certificate) && std::io::stdin().is_terminal() {
            return password::prompt(&format!("Password for {}: ", self.user), "--password-file").map(Some);
        }
        Ok(given)
    }

    /// Returns the TLS settings for connecting with the user's certificate.
    ///
    /// # Errors
    /// Fails unless exactly one of `--certs-dir` and `--insecure` was given.
    pub fn security(&self) -> Result<Security, Error> {
        let message = match (&self.certs_dir, self.insecure) {
            (Some(dir), false) => return Ok(Security::Tls { certs_dir: dir.clone(), user: Some(self.user.clone()) }),
            (None, true) => return Ok(Security::Insecure),
            (None, false) => {
                "no certificates given: set --certs-dir (FLOTILLA_CERTS_DIR), or pass --insecure \
                 (FLOTILLA_INSECURE=true) if the nodes run without TLS"
            }
            (Some(_), true) => {
                "--certs-dir (FLOTILLA_CERTS_DIR) and --insecure (FLOTILLA_INSECURE) cannot be used together"
            }
        };
        Err(Error::Tls { message: message.to_owned() })
    }
}
