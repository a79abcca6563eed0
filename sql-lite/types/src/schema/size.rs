//! Estimates of the memory of descriptors.

use super::{
    Column, ColumnDefault, Descriptor, Fragment, Header, Index, IndexKey, KeyPart, StoredExpr, Table, UserType, View,
};

/// The memory of a small named part, such as a grant or a constraint, in bytes.
const PART_BYTES: usize = 128;

impl Descriptor {
    /// Estimates the memory of the descriptor, including its entries in a snapshot, in bytes.
    pub fn size_bytes(&self) -> usize {
        let Header { grants, comment, .. } = self.header();
        let contents = match self {
            Self::Table(table) => table_bytes(table),
            Self::View(view) => view_bytes(view),
            Self::Defaults(row) => row.settings.iter().map(|(name, value)| PART_BYTES + name.len() + value.len()).sum(),
            Self::Type(user_type) => type_bytes(user_type),
            Self::Publication(publication) => publication.members.as_ref().map_or(0, |it| it.len() * PART_BYTES / 4),
            Self::Database(_) | Self::Schema(_) | Self::Extension(_) | Self::Sequence(_) => 0,
        };
        (4 + grants.items().count()) * PART_BYTES + text_bytes(comment.as_deref()) + contents
    }
}

fn text_bytes(text: Option<&str>) -> usize {
    text.map_or(0, str::len)
}

fn expr_bytes(expr: &StoredExpr) -> usize {
    expr.0.iter().map(|fragment| size_of::<Fragment>() + fragment.content_bytes()).sum()
}

fn table_bytes(table: &Table) -> usize {
    table.columns.iter().map(column_bytes).sum::<usize>()
        + table.indexes.iter().map(index_bytes).sum::<usize>()
        + table.checks.iter().map(|check| PART_BYTES + expr_bytes(&check.expr)).sum::<usize>()
        + table.checks.iter().map(|check| text_bytes(check.comment.as_deref())).sum::<usize>()
        + table.foreign_keys.iter().map(|key| text_bytes(key.comment.as_deref())).sum::<usize>()
        + table.annotations.parameters.size_bytes()
        + table.foreign_keys.len() * 2 * PART_BYTES
        + table.disabled_keys.len() * 2 * size_of::<u32>()
        + table.homing.iter().flat_map(|homing| &homing.regions).map(|it| size_of::<String>() + it.len()).sum::<usize>()
}

fn column_bytes(column: &Column) -> usize {
    let default = match &column.default {
        Some(ColumnDefault::Expression(expr) | ColumnDefault::Generated(expr)) => expr_bytes(expr),
        Some(ColumnDefault::Identity { .. }) | None => 0,
    };
    let texts = column.name.len() + text_bytes(column.missing_value.as_deref()) + text_bytes(column.comment.as_deref());
    size_of::<Column>() + default + texts + column.annotations.parameters.size_bytes()
}

fn index_bytes(index: &Index) -> usize {
    let key = |key: &IndexKey| if let KeyPart::Expression(expr, _) = &key.part { expr_bytes(expr) } else { 0 };
    let keys = index.keys.iter().map(key).sum::<usize>() + size_of_val(&index.keys[..]);
    size_of::<Index>()
        + PART_BYTES
        + keys
        + index.predicate.as_ref().map_or(0, expr_bytes)
        + text_bytes(index.comment.as_deref())
        + text_bytes(index.annotations.constraint_comment.as_deref())
        + index.annotations.parameters.size_bytes()
}

fn type_bytes(user_type: &UserType) -> usize {
    let labels = user_type.labels().iter().map(|label| PART_BYTES + label.key.len() + label.name.len());
    let expressions = user_type.domain().into_iter().flat_map(|domain| domain.expressions());
    labels.chain(expressions.map(|expr| PART_BYTES + expr_bytes(expr))).sum()
}

fn view_bytes(view: &View) -> usize {
    let columns = view.columns.len() + view.sources.iter().map(|source| 1 + source.columns.len()).sum::<usize>();
    let of_types = view.types.iter().flat_map(|used| used.literals.iter().chain(&used.array_literals));
    let literals: usize =
        view.literals.iter().chain(of_types).map(|(text, value)| PART_BYTES + text.len() + value.len()).sum();
    let comments: usize = view.columns.iter().map(|column| text_bytes(column.comment.as_deref())).sum();
    view.query.len()
        + view.options.size_bytes()
        + comments
        + columns * PART_BYTES / 2
        + literals
        + view.types.len() * 2 * PART_BYTES
}
