//! Privileges on objects, and the stored defaults of roles and databases.

pub(super) mod default_privileges;
pub(super) mod grant;
pub(super) mod settings;
