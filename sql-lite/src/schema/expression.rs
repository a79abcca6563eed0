//! The stored form of defaults, check constraints and index expressions.

use serde::{Deserialize, Serialize};

use super::{ColumnId, Oid, Table, quote_identifier, quote_literal};
use crate::error::Result;

/// An expression as SQL text in the form that `pg_get_expr` prints, except that it refers to columns and relations by
/// id. A rename therefore needs no rewrite, and the dependencies can be listed without parsing.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub(crate) struct StoredExpr(pub(crate) Vec<Fragment>);

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum Fragment {
    Sql(String),
    Column(ColumnId),
    /// A `regclass` constant, such as the argument of `nextval`.
    Relation(Oid),
}

impl StoredExpr {
    /// Returns the SQL text, with the current column names of `table`. `relation_name` gives the text of a `regclass`
    /// constant, which is either a name or the OID.
    pub(crate) fn to_sql(&self, table: &Table, relation_name: impl Fn(Oid) -> String) -> Result<String> {
        let mut sql = String::new();
        for fragment in &self.0 {
            match fragment {
                Fragment::Sql(text) => sql.push_str(text),
                Fragment::Column(id) => sql.push_str(&quote_identifier(&table.column(*id)?.name)),
                Fragment::Relation(oid) => sql.extend([&quote_literal(&relation_name(*oid)), "::regclass"]),
            }
        }
        Ok(sql)
    }

    pub(crate) fn columns(&self) -> impl Iterator<Item = ColumnId> {
        self.0.iter().filter_map(|fragment| if let Fragment::Column(id) = fragment { Some(*id) } else { None })
    }

    pub(crate) fn relations(&self) -> impl Iterator<Item = Oid> {
        self.0.iter().filter_map(|fragment| if let Fragment::Relation(id) = fragment { Some(*id) } else { None })
    }
}
