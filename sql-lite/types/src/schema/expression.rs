//! The stored form of defaults, check constraints and index expressions.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{ColumnId, Oid, Snapshot, Table, quote_identifier, quote_literal};
use crate::error::{Result, SqlError};
use crate::value::{Array, BaseType, Datum, DefaultFormat, Type, from_text, to_text};

/// An expression as SQL text in the form that `pg_get_expr` prints, except that it refers to columns, relations, types
/// and labels by id. A rename therefore needs no rewrite, and the dependencies can be listed without parsing.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct StoredExpr(pub Vec<Fragment>);

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Fragment {
    Sql(String),
    Column(ColumnId),
    /// A `regclass` constant, such as the argument of `nextval`.
    Relation(Oid),
    /// The name of an enum or a domain.
    Type(Oid),
    /// The quoted text of a `regtype` constant that is an enum or a domain, or an array of one.
    TypeLiteral {
        id: Oid,
        is_array: bool,
    },
    /// The name of a function of an extension.
    Function {
        extension: Oid,
        name: String,
    },
    /// The quoted text of a constant that is an enum or an array of one. `value` is in `DefaultFormat`, which
    /// identifies labels by their keys.
    Enum {
        ty: Type,
        value: String,
    },
    /// The quoted text of any other constant of a `kind` for which [`BaseType::names_user_objects`] holds. It is an
    /// array if it has a `lower_bound`. Needs `ClusterVersion::V0_2`.
    Objects {
        kind: BaseType,
        ids: Vec<Option<Oid>>,
        lower_bound: Option<i32>,
    },
}

impl StoredExpr {
    /// Returns the SQL text, with the current column names of `table` and the labels of `snapshot`. `name` gives the
    /// text for a relation (`Regclass`), a type (`Regtype`) or a schema (`Regnamespace`): a name or the OID. For an
    /// extension (`Regproc`), it returns an empty text if the functions of that are found without their schema.
    pub fn to_sql(&self, table: &Table, snapshot: &Snapshot, name: impl Fn(BaseType, Oid) -> String) -> Result<String> {
        let mut sql = String::new();
        for fragment in &self.0 {
            match fragment {
                Fragment::Sql(text) => sql.push_str(text),
                Fragment::Column(id) => sql.push_str(&quote_identifier(&table.column(*id)?.name)),
                Fragment::Relation(oid) => sql.extend([&quote_literal(&name(BaseType::Regclass, *oid)), "::regclass"]),
                Fragment::Type(oid) => sql.push_str(&name(BaseType::Regtype, *oid)),
                Fragment::Function { extension, name: function } => {
                    // The function of this name in `pg_catalog` would otherwise be found first.
                    if function == "gen_random_uuid" || !name(BaseType::Regproc, *extension).is_empty() {
                        sql.extend([&quote_identifier(snapshot.schema_of_extension(*extension)), "."]);
                    }
                    sql.push_str(function);
                }
                Fragment::TypeLiteral { id, is_array } => {
                    let brackets = if *is_array { "[]" } else { "" };
                    sql.push_str(&quote_literal(&format!("{}{brackets}", name(BaseType::Regtype, *id))));
                }
                Fragment::Objects { kind, ids, lower_bound } => {
                    let names = ids.iter().map(|id| id.map(|id| name(*kind, snapshot.listed_oid(id))));
                    let text = match *lower_bound {
                        Some(lower_bound) => {
                            let array = Array { elements: names.map(Datum::from).collect(), lower_bound };
                            to_text(&Datum::Array(Arc::new(array)), Type::TEXT.array(), &DefaultFormat)?
                        }
                        None => names.flatten().collect::<String>(),
                    };
                    sql.push_str(&quote_literal(&text));
                }
                Fragment::Enum { ty, value } => {
                    let user_type = ty.enum_id().and_then(|id| snapshot.user_type(Oid(id)));
                    let user_type = user_type.ok_or_else(|| SqlError::internal(format!("type {ty} does not exist")))?;
                    let labels = user_type.labels_as_text(&from_text(value, *ty, &DefaultFormat)?);
                    let text = to_text(&labels, Type { base: BaseType::Text, ..*ty }, &DefaultFormat)?;
                    sql.push_str(&quote_literal(&text));
                }
            }
        }
        Ok(sql)
    }

    pub fn columns(&self) -> impl Iterator<Item = ColumnId> {
        self.0.iter().filter_map(|fragment| if let Fragment::Column(id) = fragment { Some(*id) } else { None })
    }

    /// Returns the enums and domains that the expression names. Each constant of an enum is followed by its name.
    pub fn types(&self) -> impl Iterator<Item = Oid> {
        self.0.iter().filter_map(|fragment| match fragment {
            Fragment::Type(id) | Fragment::TypeLiteral { id, .. } => Some(*id),
            _ => None,
        })
    }

    /// Returns the extensions whose functions the expression calls.
    pub fn extensions(&self) -> impl Iterator<Item = Oid> {
        self.0
            .iter()
            .filter_map(|it| if let Fragment::Function { extension, .. } = it { Some(*extension) } else { None })
    }

    /// Returns the relations that constants name, and the types and schemas of [`Fragment::Objects`].
    pub fn relations(&self) -> impl Iterator<Item = Oid> {
        self.0.iter().flat_map(|fragment| match fragment {
            Fragment::Relation(id) => vec![*id],
            Fragment::Objects { ids, .. } => ids.iter().flatten().copied().collect(),
            _ => Vec::new(),
        })
    }
}
