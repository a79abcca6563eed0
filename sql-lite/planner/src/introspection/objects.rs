//! Lists the objects of the current database in the shape that several virtual tables share.

use std::sync::Arc;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::definitions;
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{
    Acl, AclKind, Column, ColumnDefault, DeclaredType, Descriptor, DomainUse, Header, Index, KeyPart, Oid, Relation,
    Sequence, Table, View,
};
use flotilla_sql_types::value::{Array, Datum, Type};
use flotilla_system::auth::ADMIN;

use super::VirtualTable;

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
    pub(super) domain: Option<DomainUse>,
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

    /// Returns those of `ids` that [`Self::by_id`] finds.
    pub(super) fn all_of(ids: &[Oid], env: &'a Environment) -> Vec<Self> {
        ids.iter().filter_map(|id| Self::by_id(*id, env)).collect()
    }

    pub(super) fn by_name(schema: Oid, name: &str, env: &'a Environment) -> Option<Self> {
        let built_in = VirtualTable::by_name(schema, name).map(Self::Virtual);
        built_in.or_else(|| Self::by_id(env.snapshot.lookup(schema, name)?, env))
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
                    domain: column.domain,
                    stored: Some((table, column)),
                });
                columns.collect()
            }
            Self::Stored(Relation::View(view)) => {
                numbered(view.columns.iter().map(|column| (&column.name, column.declared())))
            }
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
    pub(super) const fn declared(&self) -> DeclaredType {
        DeclaredType { ty: self.ty, domain: self.domain }
    }

    pub(super) fn not_null(&self) -> bool {
        self.stored.is_some_and(|(_, column)| column.not_null)
    }

    pub(super) fn default(&self) -> Option<&'a ColumnDefault> {
        self.stored?.1.default.as_ref()
    }
}

fn numbered<'a>(columns: impl IntoIterator<Item = (impl Into<String>, impl Into<DeclaredType>)>) -> Vec<Attribute<'a>> {
    let attributes = (1..).zip(columns).map(|(number, (name, ty))| {
        let DeclaredType { ty, domain } = ty.into();
        Attribute { number, name: name.into(), ty, domain, stored: None }
    });
    attributes.collect()
}

/// Returns the name and type of an index column. An expression is named after its function, if it is a call.
fn index_attribute(table: &Table, part: &KeyPart, env: &Environment) -> Result<(String, DeclaredType)> {
    match part {
        KeyPart::Column(id) => table.column(*id).map(|column| (column.name.clone(), column.declared())),
        KeyPart::Expression(expr, ty) => {
            let sql = definitions::expression(expr, table, env)?;
            Ok((definitions::called_function(&sql).unwrap_or("expr").to_ascii_lowercase(), (*ty).into()))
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

pub(super) fn views<'a>(classes: &[Class<'a>]) -> impl Iterator<Item = &'a Arc<View>> {
    relations(classes).filter_map(|relation| if let Relation::View(view) = relation { Some(view) } else { None })
}

pub(super) fn sequences<'a>(classes: &[Class<'a>]) -> impl Iterator<Item = &'a Sequence> {
    relations(classes).filter_map(|relation| if let Relation::Sequence(it) = relation { Some(&**it) } else { None })
}

/// Returns an `int2vector` or an `oidvector`.
pub(super) fn vector(elements: impl IntoIterator<Item = impl Into<Datum>>) -> Datum {
    Datum::Array(Arc::new(Array { elements: elements.into_iter().map(Into::into).collect(), lower_bound: 0 }))
}

/// Returns the privileges on an object as an `aclitem[]`, or NULL if they have never been changed.
pub(super) fn access_list(header: &Header, kind: AclKind) -> Datum {
    // What `PUBLIC` has on a new database or type is stored from the start.
    let is_initial = |acl: &&Acl| !kind.public().is_empty() && **acl == Acl::initial(kind, &header.owner);
    header.grants.acl.as_ref().filter(|acl| !is_initial(acl)).map_or(Datum::Null, Acl::to_datum)
}
