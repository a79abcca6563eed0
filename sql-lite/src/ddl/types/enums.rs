//! `CREATE TYPE ... AS ENUM`, and the changes of an enum's labels.
//!
//! Stored values identify a label by its sort key. Adding or renaming a label therefore reads no rows, and aborts no
//! transaction that uses the type.

use std::collections::BTreeSet;

use flotilla_sql_functions::parse::EMPTY_LABEL;
use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::schema::{Header, Label, Oid, TypeDefinition, UserType};
use flotilla_sql_types::value::{NAME_BYTES_MAX, enum_key_between, initial_enum_keys};
use pg_query::protobuf::{AlterEnumStmt, CreateEnumStmt, ObjectType};

use super::{checked_descriptor, new_header, put_type, resolve_owned};
use crate::ddl::editor::Editor;
use crate::ddl::tree;

pub(in crate::ddl) async fn create(editor: &mut Editor<'_>, statement: &CreateEnumStmt) -> Result<()> {
    let (names, mut seen) = (tree::strings(&statement.vals), BTreeSet::new());
    for name in &names {
        check_length(name)?;
        if !seen.insert(name) {
            // PostgreSQL 15 leaves this to the unique index on `pg_enum`.
            return Err(error!(UNIQUE_VIOLATION, "enum label \"{name}\" is specified more than once"));
        }
    }
    let labels = (0_u32..).zip(names.iter().zip(initial_enum_keys(names.len()))).map(|(position, (name, key))| Label {
        id: Oid(position),
        key,
        name: (*name).to_owned(),
        sort_order: (position + 1) as f32,
        is_uncommitted: false,
    });
    let mut labels: Vec<Label> = labels.collect();
    // A type that is too large must not take the ids of its labels.
    let name = tree::strings(&statement.type_name).pop().unwrap_or_default();
    let unnumbered = Header::new(Oid::NONE, Oid::NONE, name, &*editor.env().user);
    checked_descriptor(unnumbered, TypeDefinition::Enum(labels.clone()))?;
    let (header, first_id) = new_header(editor, &statement.type_name, labels.len()).await?;
    labels.iter_mut().for_each(|label| label.id.0 += first_id.0);
    put_type(editor, header, TypeDefinition::Enum(labels))
}

pub(in crate::ddl) async fn alter(editor: &mut Editor<'_>, statement: &AlterEnumStmt) -> Result<()> {
    let found = resolve_owned(editor, &tree::strings(&statement.type_name), ObjectType::ObjectType)?;
    let type_name = found.declared().name(editor.env());
    let UserType { header, definition: TypeDefinition::Enum(mut labels) } = found else {
        return Err(error!(WRONG_OBJECT_TYPE, "{type_name} is not an enum"));
    };
    let name = &statement.new_val;
    check_length(name)?;
    let renamed = find_label(&labels, &statement.old_val)?;
    if labels.iter().any(|label| label.name == *name) {
        let error = error!(DUPLICATE_OBJECT, "enum label \"{name}\" already exists");
        return editor.skip_or_fail(statement.skip_if_new_val_exists, error);
    }
    if let Some(position) = renamed {
        labels[position].name.clone_from(name);
    } else {
        let neighbour = find_label(&labels, &statement.new_val_neighbor)?;
        let position = neighbour.map_or(labels.len(), |at| at + usize::from(statement.new_val_is_after));
        insert_label(&mut labels, position, editor.allocate_oid().await?, name);
    }
    put_type(editor, header, TypeDefinition::Enum(labels))
}

fn check_length(name: &str) -> Result<()> {
    if name.len() > NAME_BYTES_MAX {
        return Err(error!(INVALID_NAME, "invalid enum label \"{name}\"")
            .with_detail(format!("Labels must be {NAME_BYTES_MAX} bytes or less.")));
    }
    Ok(())
}

/// Returns the position of the label that a field of the statement names, or `None` if the field is absent. The
/// syntax tree has an empty string for an absent field, so the label `''` arrives as [`EMPTY_LABEL`].
fn find_label(labels: &[Label], field: &str) -> Result<Option<usize>> {
    let name = if field == EMPTY_LABEL { "" } else { field };
    let missing = || error!(INVALID_PARAMETER_VALUE, "\"{name}\" is not an existing enum label");
    (!field.is_empty()).then(|| labels.iter().position(|label| label.name == name).ok_or_else(missing)).transpose()
}

/// Inserts a label at `position`. The other labels keep their keys, but may get a new `enumsortorder`.
fn insert_label(labels: &mut Vec<Label>, position: usize, id: Oid, name: &str) {
    let sort_order = sort_order_at(labels, position).unwrap_or_else(|| {
        (1_u32..).zip(labels.iter_mut()).for_each(|(number, label)| label.sort_order = number as f32);
        position as f32 + 0.5
    });
    let (lower, upper) = (labels[..position].last(), labels.get(position));
    let key = enum_key_between(lower.map(|label| label.key.as_str()), upper.map(|label| label.key.as_str()));
    labels.insert(position, Label { id, key, name: name.to_owned(), sort_order, is_uncommitted: true });
}

/// Returns the `enumsortorder` of a new label, or `None` if no `real` lies between those of its neighbours.
fn sort_order_at(labels: &[Label], position: usize) -> Option<f32> {
    match [labels[..position].last(), labels.get(position)].map(|label| label.map(|label| label.sort_order)) {
        [Some(lower), Some(upper)] => Some(lower.midpoint(upper)).filter(|middle| lower < *middle && *middle < upper),
        [Some(lower), None] => Some(lower + 1.0),
        [None, Some(upper)] => Some(upper - 1.0),
        [None, None] => Some(1.0),
    }
}
