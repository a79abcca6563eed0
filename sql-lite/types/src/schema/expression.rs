//! The stored form of defaults, check constraints and index expressions.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{ColumnId, Oid, Snapshot, Table, quote_identifier, quote_literal};
use crate::error::{Result, SqlError};
use crate::value::{
    Array, BaseType, Datum, DefaultFormatIn, FormatContext, NAME_BYTES_MAX, Type, from_text, push_text, push_value,
    to_text,
};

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
    /// Like `Objects`, for a `regproc` or `regprocedure` constant that names a function of an extension. Such a name
    /// has the id of the extension in place of its schema. Needs `ClusterVersion::V0_2`.
    Routines {
        names: Vec<Option<(Option<Oid>, String)>>,
        lower_bound: Option<i32>,
    },
    /// The whole row in a check, with the columns that the table has at the time. Needs `ClusterVersion::V0_2`.
    Row,
}

impl Fragment {
    /// Estimates the memory of the text or the list that the fragment owns, in bytes.
    pub fn content_bytes(&self) -> usize {
        match self {
            Self::Sql(text) | Self::Enum { value: text, .. } => text.len(),
            Self::Objects { ids, .. } => size_of_val(ids.as_slice()),
            Self::Routines { names, .. } => {
                size_of_val(names.as_slice()) + names.iter().flatten().map(|(_, name)| name.len()).sum::<usize>()
            }
            _ => 0,
        }
    }
}

/// Returns the literal for one name, or for an array of them if it has a `lower_bound`.
fn quoted_names(
    names: impl Iterator<Item = Option<String>>,
    lower_bound: Option<i32>,
    memory: &dyn FormatContext,
) -> Result<String> {
    let Some(lower_bound) = lower_bound else { return Ok(quote_literal(&names.flatten().collect::<String>())) };
    let mut elements = Vec::new();
    for name in names {
        push_value(&mut elements, name.into(), memory)?;
    }
    quoted_value(&Datum::Array(Arc::new(Array { elements, lower_bound })), Type::TEXT.array(), memory)
}

fn quoted_value(value: &Datum, ty: Type, memory: &dyn FormatContext) -> Result<String> {
    let text = to_text(value, ty, &DefaultFormatIn(memory))?;
    memory.reserve_temporary(3 * text.len()).map(|()| quote_literal(&text))
}

impl StoredExpr {
    /// Returns the SQL text, with the current column names of `table` and the labels of `snapshot`. `name` gives the
    /// text for a relation (`Regclass`), a type (`Regtype`) or a schema (`Regnamespace`): a name or the OID. For an
    /// extension (`Regproc`), it returns an empty text if the functions of that are found without their schema.
    ///
    /// Names are much longer than ids, so this reserves in `memory`, also for one copy of the result.
    pub fn to_sql(
        &self,
        table: &Table,
        snapshot: &Snapshot,
        memory: &dyn FormatContext,
        name: impl Fn(BaseType, Oid) -> String,
    ) -> Result<String> {
        let function = |extension: Option<Oid>, text: &str| match extension {
            // The function of this name in `pg_catalog` would otherwise be found first.
            Some(id) if text.starts_with("gen_random_uuid") || !name(BaseType::Regproc, id).is_empty() => {
                format!("{}.{text}", quote_identifier(snapshot.schema_of_extension(id)))
            }
            _ => text.to_owned(),
        };
        let mut sql = String::new();
        let mut push = |text: &str| push_text(&mut sql, text, memory);
        for fragment in &self.0 {
            match fragment {
                Fragment::Sql(text) => push(text)?,
                Fragment::Column(id) => push(&quote_identifier(&table.column(*id)?.name))?,
                Fragment::Relation(oid) => push(&(quote_literal(&name(BaseType::Regclass, *oid)) + "::regclass"))?,
                Fragment::Type(oid) => push(&name(BaseType::Regtype, *oid))?,
                Fragment::Row => push(&format!("{}.*", quote_identifier(&table.header.name)))?,
                Fragment::Function { extension, name } => push(&function(Some(*extension), name))?,
                Fragment::Routines { names, lower_bound } => {
                    let names = names.iter().map(|it| it.as_ref().map(|(extension, name)| function(*extension, name)));
                    push(&quoted_names(names, *lower_bound, memory)?)?;
                }
                Fragment::TypeLiteral { id, is_array } => {
                    let brackets = if *is_array { "[]" } else { "" };
                    push(&quote_literal(&format!("{}{brackets}", name(BaseType::Regtype, *id))))?;
                }
                Fragment::Objects { kind, ids, lower_bound } => {
                    let names = ids.iter().map(|id| id.map(|id| name(*kind, snapshot.listed_oid(id))));
                    push(&quoted_names(names, *lower_bound, memory)?)?;
                }
                Fragment::Enum { ty, value } => {
                    let user_type = ty.enum_id().and_then(|id| snapshot.user_type(Oid(id)));
                    let user_type = user_type.ok_or_else(|| SqlError::internal(format!("type {ty} does not exist")))?;
                    let value = from_text(value, *ty, &DefaultFormatIn(memory))?;
                    let count = if let Datum::Array(array) = &value { array.elements.len() } else { 1 };
                    memory.reserve_temporary(value.size_bytes() + count * NAME_BYTES_MAX)?;
                    let labels = user_type.labels_as_text(&value);
                    push(&quoted_value(&labels, Type { base: BaseType::Text, ..*ty }, memory)?)?;
                }
            }
        }
        memory.reserve_temporary(sql.len()).map(|()| sql)
    }

    /// Returns the columns that the expression names. [`Fragment::Row`] reads all, but depends on none.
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

    /// Returns the extensions whose functions the expression calls or names.
    pub fn extensions(&self) -> impl Iterator<Item = Oid> {
        self.0.iter().flat_map(|fragment| match fragment {
            Fragment::Function { extension, .. } => vec![*extension],
            Fragment::Routines { names, .. } => names.iter().flatten().filter_map(|(id, _)| *id).collect(),
            _ => Vec::new(),
        })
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
