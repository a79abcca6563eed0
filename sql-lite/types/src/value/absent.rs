//! The built-in types of PostgreSQL that Flotilla lacks, as the types of expressions.
//!
//! Tools cast to such types in queries about objects that Flotilla cannot have, as in `tgtype::int::bit(7)`, and
//! functions such as `pg_current_snapshot` return them. The only value of each is NULL, except for `bit`, which the
//! module `bits` implements. No column can have one of them.

use super::types::TypeInfo;
use super::{BaseType, Category, Type};
use crate::error::SqlError;

const fn info(oid: u32, array_oid: u32, name: &'static str, length: i16) -> TypeInfo {
    TypeInfo { oid, array_oid, name, sql_name: name, length, category: Category::User }
}

const TYPES: &[TypeInfo] = &[
    info(142, 143, "xml", -1),
    info(600, 1017, "point", 16),
    info(601, 1018, "lseg", 32),
    info(602, 1019, "path", -1),
    info(603, 1020, "box", 32),
    info(604, 1027, "polygon", -1),
    info(628, 629, "line", 24),
    info(718, 719, "circle", 24),
    info(774, 775, "macaddr8", 8),
    info(790, 791, "money", 8),
    info(829, 1040, "macaddr", 6),
    info(1560, 1561, "bit", -1),
    TypeInfo { sql_name: "bit varying", ..info(1562, 1563, "varbit", -1) },
    info(1790, 2201, "refcursor", -1),
    info(2970, 2949, "txid_snapshot", -1),
    info(3614, 3643, "tsvector", -1),
    info(3615, 3645, "tsquery", -1),
    info(3904, 3905, "int4range", -1),
    info(3906, 3907, "numrange", -1),
    info(3908, 3909, "tsrange", -1),
    info(3910, 3911, "tstzrange", -1),
    info(3912, 3913, "daterange", -1),
    info(3926, 3927, "int8range", -1),
    info(4072, 4073, "jsonpath", -1),
    info(4451, 6150, "int4multirange", -1),
    info(4532, 6151, "nummultirange", -1),
    info(4533, 6152, "tsmultirange", -1),
    info(4534, 6153, "tstzmultirange", -1),
    info(4535, 6155, "datemultirange", -1),
    info(4536, 6157, "int8multirange", -1),
    info(5038, 5039, "pg_snapshot", -1),
];

/// Returns the properties of the type with this OID, or `None` if it is not one of this module.
pub(super) const fn by_oid(oid: u32) -> Option<&'static TypeInfo> {
    let mut position = 0;
    while position < TYPES.len() {
        if TYPES[position].oid == oid {
            return Some(&TYPES[position]);
        }
        position += 1;
    }
    None
}

impl Type {
    pub const TXID_SNAPSHOT: Self = Self::new(BaseType::Absent(2970));
    pub const PG_SNAPSHOT: Self = Self::new(BaseType::Absent(5038));

    /// Like [`Self::from_name`], for the types that Flotilla lacks.
    pub fn absent_from_name(name: &str) -> Option<Self> {
        let (name, is_array) = name.strip_prefix('_').map_or((name, false), |element| (element, true));
        let info = TYPES.iter().find(|info| info.name == name)?;
        Some(Self { is_array, ..Self::new(BaseType::Absent(info.oid)) })
    }

    /// Returns whether this is a type that Flotilla lacks, or an array of one.
    pub const fn is_absent(self) -> bool {
        matches!(self.base, BaseType::Absent(_))
    }

    /// Returns the error for a value of this type, which is one that Flotilla lacks.
    pub fn unsupported(self) -> SqlError {
        SqlError::unsupported(format_args!("the type {}", self.base.info().name))
    }
}
