//! The commands `flotilla settings`, `version`, `jobs` and `events`, and those for backups, users and roles.

pub(super) mod backup;
pub(super) mod events;
pub(super) mod jobs;
pub(super) mod settings;
pub(super) mod users;
pub(super) mod version;

use serde_json::Value;

use super::cluster::cell;
use crate::failure::Failure;
use crate::output::Output;

/// Prints `objects` as JSON, or their fields named in `columns` as a table.
fn list(output: &mut Output<'_>, columns: &[&str], objects: &[Value]) -> Result<(), Failure> {
    output.list(columns, objects, |object| columns.iter().map(|column| cell(&object[*column])).collect())
}

/// Prints `object` as JSON, or those of its `fields` that have a value, one per line.
fn show(output: &mut Output<'_>, fields: &[&str], object: &Value) -> Result<(), Failure> {
    let width = fields.iter().map(|field| field.len()).max().unwrap_or_default();
    let present = fields.iter().filter(|field| !object[**field].is_null() && object[**field] != "");
    let lines: Vec<_> = present.map(|field| format!("{field:width$}  {}", cell(&object[*field]))).collect();
    output.result(object, || lines.join("\n"))
}
