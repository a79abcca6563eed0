//! Estimates of the memory of descriptors.

use super::{Column, ColumnDefault, Descriptor, Fragment, Header, Index, IndexKey, KeyPart, StoredExpr, Table, View};

/// The memory of a small named part, such as a grant or a constraint, in bytes.
const PART_BYTES: usize = 128;

impl Descriptor {
    /// Estimates the memory of the descriptor, including its entries in a snapshot, in bytes.
    pub(crate) fn size_bytes(&self) -> usize {
        let Header { grants, comment, .. } = self.header();
        let contents = match self {
            Self::Table(table) => table_bytes(table),
            Self::View(view) => view_bytes(view),
            Self::Database(_) | Self::Schema(_) | Self::Sequence(_) => 0,
        };
        (4 + grants.len()) * PART_BYTES + text_bytes(comment.as_deref()) + contents
    }
}

fn text_bytes(text: Option<&str>) -> usize {
    text.map_or(0, str::len)
}

fn expr_bytes(expr: &StoredExpr) -> usize {
    let text = |fragment: &Fragment| if let Fragment::Sql(text) = fragment { text.len() } else { 0 };
    expr.0.iter().map(|fragment| size_of::<Fragment>() + text(fragment)).sum()
}

fn table_bytes(table: &Table) -> usize {
    table.columns.iter().map(column_bytes).sum::<usize>()
        + table.indexes.iter().map(index_bytes).sum::<usize>()
        + table.checks.iter().map(|check| PART_BYTES + expr_bytes(&check.expr)).sum::<usize>()
        + table.foreign_keys.len() * 2 * PART_BYTES
        + table.homing.iter().flat_map(|homing| &homing.regions).map(|it| size_of::<String>() + it.len()).sum::<usize>()
}

fn column_bytes(column: &Column) -> usize {
    let default = match &column.default {
        Some(ColumnDefault::Expression(expr) | ColumnDefault::Generated(expr)) => expr_bytes(expr),
        Some(ColumnDefault::Identity { .. }) | None => 0,
    };
    let texts = column.name.len() + text_bytes(column.missing_value.as_deref()) + text_bytes(column.comment.as_deref());
    size_of::<Column>() + default + texts
}

fn index_bytes(index: &Index) -> usize {
    let key = |key: &IndexKey| if let KeyPart::Expression(expr, _) = &key.part { expr_bytes(expr) } else { 0 };
    let keys = index.keys.iter().map(key).sum::<usize>() + size_of_val(&index.keys[..]);
    size_of::<Index>()
        + PART_BYTES
        + keys
        + index.predicate.as_ref().map_or(0, expr_bytes)
        + text_bytes(index.comment.as_deref())
}

fn view_bytes(view: &View) -> usize {
    let columns = view.columns.len() + view.sources.iter().map(|source| 1 + source.columns.len()).sum::<usize>();
    let literals: usize = view.literals.iter().map(|(text, value)| PART_BYTES + text.len() + value.len()).sum();
    view.query.len() + columns * PART_BYTES / 2 + literals
}
