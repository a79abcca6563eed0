//! The descriptor of an installed extension.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{Descriptor, Domain, Header, Oid, StoredExpr};

/// Makes the functions of one of the built-in extensions available in a database, which is its parent.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Extension {
    pub header: Header,
    /// The schema of its functions, which may be `pg_catalog`.
    pub schema: Oid,
}

impl Descriptor {
    /// Returns the extensions whose functions a table, a view or a domain calls.
    pub fn used_extensions(&self) -> BTreeSet<Oid> {
        match self {
            Self::Table(table) => table.expressions().flat_map(StoredExpr::extensions).collect(),
            Self::View(view) => view.extensions.clone(),
            Self::Type(user_type) => {
                user_type.domain().into_iter().flat_map(Domain::expressions).flat_map(StoredExpr::extensions).collect()
            }
            _ => BTreeSet::new(),
        }
    }
}
