//! Accessors for the parse tree, in which every field is optional and every list is untyped.
//!
//! The grammar guarantees the shape of the tree, so a missing part is an internal error.

use flotilla_sql_types::error::{Result, SqlError};
use pg_query::{Node, NodeEnum};

/// Returns the error for a tree that the grammar cannot produce.
pub fn malformed() -> SqlError {
    SqlError::internal("the parse tree has an unexpected shape")
}

/// Returns a part that the grammar requires.
pub fn required<T>(part: &Option<T>) -> Result<&T> {
    part.as_ref().ok_or_else(malformed)
}

/// Returns a child node that the grammar requires.
pub fn child(node: &Option<Box<Node>>) -> Result<&NodeEnum> {
    required(&required(node)?.node)
}

/// Returns the text of a `String` node, or `None` for any other node.
pub fn string(node: &Node) -> Option<&str> {
    if let Some(NodeEnum::String(string)) = &node.node { Some(&string.sval) } else { None }
}

/// Returns the identifiers of a list, without a `*`.
pub fn strings(nodes: &[Node]) -> Vec<&str> {
    nodes.iter().filter_map(string).collect()
}
