//! The descriptors of enums and domains, and the references to them from other descriptors.
//!
//! An enum is a [`Type`] of its own. A domain is not: its values have the *underlying type*, which is the first of its
//! base types that is no domain. Only declarations name the domain, in a [`DeclaredType`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{
    Check, Column, ColumnId, Descriptor, Header, KeyPart, Oid, StoredExpr, Table, TableAnnotations, TableLocality,
};
use crate::value::{Array, BaseType, Datum, EnumValue, FormatContext, Type};

/// An enum or a domain. Its array type has no descriptor, and has the OID that follows its own.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct UserType {
    pub header: Header,
    pub definition: TypeDefinition,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum TypeDefinition {
    /// The labels, in the order of their keys.
    Enum(Vec<Label>),
    Domain(Domain),
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Label {
    pub id: Oid,
    /// The sort key, which identifies the label in stored values (see [`EnumValue`]).
    pub key: String,
    pub name: String,
    /// The value of `pg_enum.enumsortorder`. Unlike the key, it can change when another label is added.
    pub sort_order: f32,
    /// Whether an open transaction has added the label with `ALTER TYPE`.
    #[serde(skip)]
    pub is_uncommitted: bool,
}

/// The expressions of a domain call the checked value `VALUE`, and refer to no column.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Domain {
    pub base: DeclaredType,
    /// The name in the `COLLATE` clause, which is only reported back.
    pub collation: Option<String>,
    pub default: Option<StoredExpr>,
    pub not_null: bool,
    pub checks: Vec<Check>,
}

/// A domain, or an array of one, as the type of a column or an expression.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DomainUse {
    pub id: Oid,
    pub is_array: bool,
}

/// A type as a statement names it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeclaredType {
    /// The type of the values. For a domain, it is the underlying type with its modifier.
    pub ty: Type,
    pub domain: Option<DomainUse>,
}

/// A user-defined type as a view's query saw it when the view was created. Renaming the type or its labels therefore
/// does not change the meaning of the query.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ViewType {
    pub id: Oid,
    /// The names by which the query calls it, each with its schema if it has one.
    pub names: BTreeSet<Vec<String>>,
    /// The same for the names of its array type that need no brackets, such as `_mood`.
    pub array_names: BTreeSet<Vec<String>>,
    /// The value of each literal of the type, and of each literal of its array type, as text in `DefaultFormat`.
    pub literals: BTreeMap<String, String>,
    pub array_literals: BTreeMap<String, String>,
}

impl From<Type> for DeclaredType {
    fn from(ty: Type) -> Self {
        Self { ty, domain: None }
    }
}

impl DomainUse {
    pub const fn oid(self) -> u32 {
        self.id.0 + self.is_array as u32
    }
}

impl DeclaredType {
    pub fn oid(self) -> u32 {
        self.domain.map_or(self.ty.oid(), DomainUse::oid)
    }

    /// Returns the value of `pg_attribute.atttypmod`. The modifier of a domain's underlying type is part of the domain.
    pub const fn modifier(self) -> i32 {
        if self.domain.is_some() { -1 } else { self.ty.modifier }
    }

    pub const fn without_modifier(self) -> Self {
        Self { ty: self.ty.without_modifier(), ..self }
    }

    /// Returns the type of an array of this type, which must not be an array itself.
    pub fn array(self) -> Self {
        Self { ty: self.ty.array(), domain: self.domain.map(|domain| DomainUse { is_array: true, ..domain }) }
    }

    /// Returns the name for a message or for SQL text.
    pub fn name(self, context: &dyn FormatContext) -> String {
        let domain = self.domain.and_then(|domain| context.object_name(BaseType::Regtype, domain.oid()));
        domain.unwrap_or_else(|| self.ty.name(context))
    }

    /// Returns the domain or the enum that this is, or that this is an array of.
    pub fn user_type(self) -> Option<Oid> {
        self.domain.map(|domain| domain.id).or(self.ty.enum_id().map(Oid))
    }
}

impl ViewType {
    pub const fn new(id: Oid) -> Self {
        Self {
            id,
            names: BTreeSet::new(),
            array_names: BTreeSet::new(),
            literals: BTreeMap::new(),
            array_literals: BTreeMap::new(),
        }
    }
}

impl Label {
    pub fn value(&self) -> EnumValue {
        EnumValue::new(&self.key, &self.name)
    }
}

impl UserType {
    /// Returns the labels of an enum. A domain has none.
    pub fn labels(&self) -> &[Label] {
        if let TypeDefinition::Enum(labels) = &self.definition { labels } else { &[] }
    }

    pub const fn domain(&self) -> Option<&Domain> {
        if let TypeDefinition::Domain(domain) = &self.definition { Some(domain) } else { None }
    }

    pub const fn array_id(&self) -> Oid {
        Oid(self.header.id.0 + 1)
    }

    /// Returns the type of a column that is declared with this one.
    pub fn declared(&self) -> DeclaredType {
        let id = self.header.id;
        match self.domain() {
            Some(domain) => DeclaredType { ty: domain.base.ty, domain: Some(DomainUse { id, is_array: false }) },
            None => Type::new(BaseType::Enum(id.0)).into(),
        }
    }

    /// Returns the label of a value of this enum. A value that is newer than the descriptor has its stored label.
    pub fn label_of<'a>(&'a self, value: &'a EnumValue) -> &'a str {
        let (labels, key) = (self.labels(), value.key());
        let found = labels.binary_search_by(|label| label.key.as_str().cmp(key));
        found.map_or_else(|_| value.carried_label(), |position| labels[position].name.as_str())
    }

    /// Converts a value of this enum to `text`, or an array of them to `text[]`, for a caller that has no session.
    pub fn labels_as_text(&self, value: &Datum) -> Datum {
        match value {
            Datum::Enum(value) => self.label_of(value).into(),
            Datum::Array(array) => {
                let elements = array.elements.iter().map(|element| self.labels_as_text(element)).collect();
                Datum::Array(Arc::new(Array { elements, lower_bound: array.lower_bound }))
            }
            other => other.clone(),
        }
    }
}

impl Domain {
    /// Returns the default and the checks.
    pub fn expressions(&self) -> impl Iterator<Item = &StoredExpr> {
        self.default.iter().chain(self.checks.iter().map(|check| &check.expr))
    }

    /// Returns a table whose only column is `VALUE`, for the functions that bind and print stored expressions.
    pub fn as_table(&self) -> Table {
        Table {
            header: Header::new(Oid::NONE, Oid::NONE, "", ""),
            columns: vec![Column::new(ColumnId(1), "value", self.base)],
            next_column_id: ColumnId(2),
            indexes: Vec::new(),
            checks: Vec::new(),
            foreign_keys: Vec::new(),
            disabled_keys: BTreeSet::new(),
            row_id_offset: 0,
            loaded_over: None,
            loaded_after: None,
            history: super::RowHistory::default(),
            locality: TableLocality::default(),
            homing: None,
            annotations: TableAnnotations::default(),
        }
    }
}

impl Descriptor {
    /// Returns the enums and domains that the descriptor refers to directly.
    pub fn used_types(&self) -> BTreeSet<Oid> {
        match self {
            Self::Table(table) => {
                let keys = table.indexes.iter().flat_map(|index| &index.keys).filter_map(|key| match key.part {
                    KeyPart::Expression(_, ty) => Some(DeclaredType::from(ty)),
                    KeyPart::Column(_) => None,
                });
                let declared =
                    table.columns.iter().map(Column::declared).chain(keys).filter_map(DeclaredType::user_type);
                declared.chain(table.expressions().flat_map(StoredExpr::types)).collect()
            }
            Self::View(view) => {
                let columns = view.columns.iter().filter_map(|column| column.declared().user_type());
                columns.chain(view.types.iter().map(|used| used.id)).collect()
            }
            Self::Type(user_type) => {
                let domain = user_type.domain();
                let mentioned = domain.into_iter().flat_map(Domain::expressions).flat_map(StoredExpr::types);
                mentioned.chain(domain.and_then(|domain| domain.base.user_type())).collect()
            }
            _ => BTreeSet::new(),
        }
    }
}
