//! The views of `information_schema`. They list only the objects on which the user has a privilege.

pub(super) mod objects;
pub(super) mod privileges;
pub(super) mod routines;
pub(super) mod server;
pub(super) mod usage;

pub(super) use self::objects::table_of_not_null;
