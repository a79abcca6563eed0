//! Statements that create and change tables.
//!
//! `CREATE TABLE` starts with a table without columns, and then takes the same steps as `ALTER TABLE`. Each step puts a
//! valid descriptor, and reads the current one.

mod alter;
mod annotations;
mod check;
mod column;
mod constraint;
mod create;
pub(super) mod homing;
mod index;
mod like;
mod locality;
mod maintenance;
mod parameters;
mod rewrite;

pub(super) use self::alter::alter;
pub(super) use self::check::check_table;
pub(super) use self::column::{bind_assignment, check_column_name, position};
pub(super) use self::constraint::drop_primary_key;
pub(super) use self::create::{bind_query, create, create_as, select_into};
pub(super) use self::index::{create_index, uses_column};
pub(super) use self::maintenance::truncate;
pub(super) use self::rewrite::replace_storage;
pub(super) use self::rewrite::validate_columns;
