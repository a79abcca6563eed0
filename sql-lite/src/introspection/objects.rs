//! Lists the objects of the current database in the shape that several virtual tables share.

use std::sync::Arc;

use flotilla_system::auth::ADMIN;

use super::VirtualTable;
use crate::context::Environment;
use crate::error::Result;
use crate::functions::definitions;
use crate::schema::{
    Column, ColumnDefault, Descriptor, Header, Index, KeyPart, Oid, PUBLIC_ROLE, Privilege, Relation, Sequence, Table,
    View, quote_identifier,
};
use crate::value::{Array, Datum, Type};

/// The role that owns the built-in objects.
pub(super) const BUILT_IN_OWNER: &str = ADMIN;

/// A row of `pg_class`.
#[derive(Clone, Copy)]
pub(super) enum Class<'a> {
    Virtual(&'static VirtualTable),
    Stored(Relation<'a>),
}

/// A column of a [`Class`].
pub(super) struct Attribute<'a> {
    pub(super) number: i32,
    pub(super) name: String,
    pub(super) ty: Type,
    /// The descriptors, if this is a column of a table.
    pub(super) stored: Option<(&'a Table, &'a Column)>,
}

impl<'a> Class<'a> {
    /// Returns the virtual table or the relation of the current database that has the OID `id`.
    pub(super) fn by_id(id: Oid, env: &'a Environment) -> Option<Self> {
        if id < Oid::FIRST_USER {
            VirtualTable::by_id(id).map(Self::Virtual)
        } else {
            env.relation(id).map(Self::Stored)
        }
    }

    pub(super) fn id(self) -> Oid {
        match self {
            Self::Virtual(table) => table.id,
            Self::Stored(relation) => relation.id(),
        }
    }

    pub(super) fn name(self) -> &'a str {
        match self {
            Self::Virtual(table) => table.name,
            Self::Stored(relation) => relation.name(),
        }
    }

    pub(super) fn schema(self) -> Oid {
        match self {
            Self::Virtual(table) => table.schema,
            Self::Stored(relation) => relation.header().parent,
        }
    }

    pub(super) fn owner(self) -> &'a str {
        match self {
            Self::Virtual(_) => BUILT_IN_OWNER,
            Self::Stored(relation) => &relation.header().owner,
        }
    }

    /// Returns `pg_class.relkind`.
    pub(super) const fn kind(self) -> &'static str {
        match self {
            Self::Virtual(table) if table.is_view() => "v",
            Self::Virtual(_) | Self::Stored(Relation::Table(_)) => "r",
            Self::Stored(Relation::View(_)) => "v",
            Self::Stored(Relation::Sequence(_)) => "S",
            Self::Stored(Relation::Index(..)) => "i",
        }
    }

    pub(super) fn table(self) -> Option<&'a Table> {
        if let Self::Stored(Relation::Table(table)) = self { Some(table) } else { None }
    }

    pub(super) fn attributes(self, env: &Environment) -> Result<Vec<Attribute<'a>>> {
        Ok(match self {
            Self::Virtual(table) => numbered(table.columns.iter().copied()),
            Self::Stored(Relation::Table(table)) => {
                let columns = table.visible_columns().map(|(_, column)| Attribute {
                    number: column.id.0.into(),
                    name: column.name.clone(),
                    ty: column.ty,
                    stored: Some((table, column)),
                });
                columns.collect()
            }
            Self::Stored(Relation::View(view)) => numbered(view.columns.iter().map(|column| (&column.name, column.ty))),
            Self::Stored(Relation::Sequence(_)) => {
                numbered([("last_value", Type::INT8), ("log_cnt", Type::INT8), ("is_called", Type::BOOL)])
            }
            Self::Stored(Relation::Index(table, index)) => {
                let parts = definitions::index_parts(index).map(|part| index_attribute(table, &part, env));
                numbered(parts.collect::<Result<Vec<_>>>()?)
            }
        })
    }
}

impl<'a> Attribute<'a> {
    pub(super) fn not_null(&self) -> bool {
        self.stored.is_some_and(|(_, column)| column.not_null)
    }

    pub(super) fn default(&self) -> Option<&'a ColumnDefault> {
        self.stored?.1.default.as_ref()
    }
}

fn numbered<'a>(columns: impl IntoIterator<Item = (impl Into<String>, Type)>) -> Vec<Attribute<'a>> {
    (1..).zip(columns).map(|(number, (name, ty))| Attribute { number, name: name.into(), ty, stored: None }).collect()
}

/// Returns the name and type of an index column. An expression is named after its function, if it is a call.
fn index_attribute(table: &Table, part: &KeyPart, env: &Environment) -> Result<(String, Type)> {
    match part {
        KeyPart::Column(id) => table.column(*id).map(|column| (column.name.clone(), column.ty)),
        KeyPart::Expression(expr, ty) => {
            let sql = definitions::expression(expr, table, env)?;
            Ok((definitions::called_function(&sql).unwrap_or("expr").to_ascii_lowercase(), *ty))
        }
    }
}

/// Returns the descriptors of the databases or schemas in `parent`.
pub(super) fn children(parent: Oid, env: &Environment) -> impl Iterator<Item = &Descriptor> {
    env.snapshot.children(parent).filter_map(|id| env.snapshot.get(id))
}

pub(super) fn relations<'a>(classes: &[Class<'a>]) -> impl Iterator<Item = Relation<'a>> {
    classes.iter().filter_map(|class| if let Class::Stored(relation) = class { Some(*relation) } else { None })
}

pub(super) fn user_tables<'a>(classes: &[Class<'a>]) -> impl Iterator<Item = &'a Table> {
    classes.iter().filter_map(|class| class.table())
}

pub(super) fn indexes<'a>(classes: &[Class<'a>]) -> impl Iterator<Item = (&'a Table, &'a Index)> {
    user_tables(classes).flat_map(|table| table.visible_indexes().map(move |index| (table, index)))
}

pub(super) fn views<'a>(classes: &[Class<'a>]) -> impl Iterator<Item = &'a View> {
    relations(classes).filter_map(|relation| if let Relation::View(view) = relation { Some(&**view) } else { None })
}

pub(super) fn sequences<'a>(classes: &[Class<'a>]) -> impl Iterator<Item = &'a Sequence> {
    relations(classes).filter_map(|relation| if let Relation::Sequence(it) = relation { Some(&**it) } else { None })
}

/// Returns an `int2vector` or an `oidvector`.
pub(super) fn vector(elements: impl IntoIterator<Item = impl Into<Datum>>) -> Datum {
    Datum::Array(Arc::new(Array { elements: elements.into_iter().map(Into::into).collect(), lower_bound: 0 }))
}

/// Returns the grants in the text form of `aclitem[]`, or NULL if there are none. `all` has the letters of all
/// privileges of this kind of object, which its owner holds.
pub(super) fn access_list(header: &Header, all: &str) -> Datum {
    if header.grants.is_empty() {
        return Datum::Null;
    }
    let owner = quote_identifier(&header.owner);
    let others = header.grants.iter().filter(|(role, _)| **role != header.owner).map(|(role, privileges)| {
        let grantee = if role == PUBLIC_ROLE { "".into() } else { quote_identifier(role) };
        let letters: String = privileges.iter().map(|privilege| privilege_letter(*privilege)).collect();
        format!("{grantee}={letters}/{owner}")
    });
    Datum::array(std::iter::once(format!("{owner}={all}/{owner}")).chain(others).map(Datum::from).collect())
}

const fn privilege_letter(privilege: Privilege) -> char {
    match privilege {
        Privilege::Insert => 'a',
        Privilege::Select => 'r',
        Privilege::Update => 'w',
        Privilege::Delete => 'd',
        Privilege::Truncate => 'D',
        Privilege::References => 'x',
        Privilege::Usage => 'U',
        Privilege::Create => 'C',
        Privilege::Connect => 'c',
    }
}
