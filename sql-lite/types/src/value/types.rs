//! SQL types, with PostgreSQL's OIDs, names and modifiers.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{FormatContext, absent};
use crate::error::{Result, error};

/// A group of types among which values are converted implicitly (PostgreSQL manual, section 10.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Category {
    Array,
    Boolean,
    DateTime,
    Enum,
    Internal,
    Network,
    Numeric,
    Pseudo,
    String,
    Timespan,
    Unknown,
    User,
}

/// A type's row in `pg_type`.
pub struct TypeInfo {
    pub oid: u32,
    /// The OID of the array type, or 0 if there is none.
    pub array_oid: u32,
    /// The name in `pg_type`, such as `int4`.
    pub name: &'static str,
    /// The name in messages, such as `integer`.
    pub sql_name: &'static str,
    /// The size of a value in PostgreSQL, in bytes. Negative if it varies.
    pub length: i16,
    pub category: Category,
}

/// All lower OIDs belong to built-in objects.
pub(super) const FIRST_USER_OID: u32 = 16_384;

/// What all enums have in common. [`Type::oid`] and [`Type::name`] tell them apart.
const ANY_ENUM: TypeInfo =
    TypeInfo { oid: 3500, array_oid: 0, name: "anyenum", sql_name: "anyenum", length: 4, category: Category::Enum };

macro_rules! base_types {
    ($($variant:ident $constant:ident = $oid:literal, $array:literal, $name:literal, $sql:literal, $length:literal,
        $category:ident;)*) => {
        /// A type without its modifier, or the element type of an array. Descriptors store the names of the variants.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub enum BaseType {
            $($variant,)*
            /// The enum with this OID. Its array type has the next OID.
            Enum(u32),
            /// The type of PostgreSQL with this OID, which Flotilla lacks as the type of a column. See `absent`.
            Absent(u32),
        }

        impl BaseType {
            /// The built-in types.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            pub const fn info(self) -> &'static TypeInfo {
                match self {
                    $(Self::$variant => &TypeInfo {
                        oid: $oid,
                        array_oid: $array,
                        name: $name,
                        sql_name: $sql,
                        length: $length,
                        category: Category::$category,
                    },)*
                    Self::Enum(_) => &ANY_ENUM,
                    Self::Absent(oid) => match absent::by_oid(oid) {
                        Some(info) => info,
                        None => Self::Unknown.info(),
                    },
                }
            }
        }

        impl Type {
            $(pub const $constant: Self = Self::new(BaseType::$variant);)*
        }
    };
}

base_types! {
    Bool BOOL = 16, 1000, "bool", "boolean", 1, Boolean;
    Int2 INT2 = 21, 1005, "int2", "smallint", 2, Numeric;
    Int4 INT4 = 23, 1007, "int4", "integer", 4, Numeric;
    Int8 INT8 = 20, 1016, "int8", "bigint", 8, Numeric;
    Float4 FLOAT4 = 700, 1021, "float4", "real", 4, Numeric;
    Float8 FLOAT8 = 701, 1022, "float8", "double precision", 8, Numeric;
    Numeric NUMERIC = 1700, 1231, "numeric", "numeric", -1, Numeric;
    Text TEXT = 25, 1009, "text", "text", -1, String;
    Varchar VARCHAR = 1043, 1015, "varchar", "character varying", -1, String;
    Bpchar BPCHAR = 1042, 1014, "bpchar", "character", -1, String;
    Name NAME = 19, 1003, "name", "name", 64, String;
    Char CHAR = 18, 1002, "char", "\"char\"", 1, Internal;
    Bytea BYTEA = 17, 1001, "bytea", "bytea", -1, User;
    Date DATE = 1082, 1182, "date", "date", 4, DateTime;
    Time TIME = 1083, 1183, "time", "time without time zone", 8, DateTime;
    Timetz TIMETZ = 1266, 1270, "timetz", "time with time zone", 12, DateTime;
    Timestamp TIMESTAMP = 1114, 1115, "timestamp", "timestamp without time zone", 8, DateTime;
    Timestamptz TIMESTAMPTZ = 1184, 1185, "timestamptz", "timestamp with time zone", 8, DateTime;
    Interval INTERVAL = 1186, 1187, "interval", "interval", 16, Timespan;
    Uuid UUID = 2950, 2951, "uuid", "uuid", 16, User;
    Inet INET = 869, 1041, "inet", "inet", -1, Network;
    Cidr CIDR = 650, 651, "cidr", "cidr", -1, Network;
    Json JSON = 114, 199, "json", "json", -1, User;
    Jsonb JSONB = 3802, 3807, "jsonb", "jsonb", -1, User;
    Oid OID = 26, 1028, "oid", "oid", 4, Numeric;
    Regclass REGCLASS = 2205, 2210, "regclass", "regclass", 4, Numeric;
    Regtype REGTYPE = 2206, 2211, "regtype", "regtype", 4, Numeric;
    Regproc REGPROC = 24, 1008, "regproc", "regproc", 4, Numeric;
    Regprocedure REGPROCEDURE = 2202, 2207, "regprocedure", "regprocedure", 4, Numeric;
    Regnamespace REGNAMESPACE = 4089, 4090, "regnamespace", "regnamespace", 4, Numeric;
    Regrole REGROLE = 4096, 4097, "regrole", "regrole", 4, Numeric;
    Int2Vector INT2VECTOR = 22, 1006, "int2vector", "int2vector", -1, Array;
    OidVector OIDVECTOR = 30, 1013, "oidvector", "oidvector", -1, Array;
    Record RECORD = 2249, 2287, "record", "record", -1, Pseudo;
    Void VOID = 2278, 0, "void", "void", 4, Pseudo;
    Unknown UNKNOWN = 705, 0, "unknown", "unknown", -2, Unknown;
    Regoper REGOPER = 2203, 2208, "regoper", "regoper", 4, Numeric;
    Regoperator REGOPERATOR = 2204, 2209, "regoperator", "regoperator", 4, Numeric;
    Regcollation REGCOLLATION = 4191, 4192, "regcollation", "regcollation", 4, Numeric;
    Regconfig REGCONFIG = 3734, 3735, "regconfig", "regconfig", 4, Numeric;
    Regdictionary REGDICTIONARY = 3769, 3770, "regdictionary", "regdictionary", 4, Numeric;
    Xid XID = 28, 1011, "xid", "xid", 4, User;
    Xid8 XID8 = 5069, 271, "xid8", "xid8", 8, User;
    Cid CID = 29, 1012, "cid", "cid", 4, User;
    Tid TID = 27, 1010, "tid", "tid", 6, User;
    PgLsn PG_LSN = 3220, 3221, "pg_lsn", "pg_lsn", 8, User;
    Aclitem ACLITEM = 1033, 1034, "aclitem", "aclitem", 12, User;
    PgNodeTree PG_NODE_TREE = 194, 0, "pg_node_tree", "pg_node_tree", -1, Internal;
    PgNdistinct PG_NDISTINCT = 3361, 0, "pg_ndistinct", "pg_ndistinct", -1, Internal;
    PgDependencies PG_DEPENDENCIES = 3402, 0, "pg_dependencies", "pg_dependencies", -1, Internal;
    PgMcvList PG_MCV_LIST = 5017, 0, "pg_mcv_list", "pg_mcv_list", -1, Internal;
    AnyArray ANYARRAY = 2277, 0, "anyarray", "anyarray", -1, Pseudo;
}

impl BaseType {
    /// Returns the OID that identifies the type between nodes, and in spilled rows.
    pub const fn id(self) -> u32 {
        Type::new(self).oid()
    }

    /// Undoes [`Self::id`]. An OID that is not built in is taken for that of an enum.
    pub fn from_id(id: u32) -> Option<Self> {
        if id >= FIRST_USER_OID {
            return Some(Self::Enum(id));
        }
        Self::ALL.iter().copied().find(|base| base.id() == id).or_else(|| absent::by_oid(id).map(|_| Self::Absent(id)))
    }

    /// Returns whether this is one of the aliases of `oid` that are shown as the name of an object.
    pub const fn is_reg(self) -> bool {
        use BaseType::*;
        matches!(self, Regclass | Regtype | Regproc | Regprocedure | Regnamespace | Regrole)
            || matches!(self, Regoper | Regoperator | Regcollation | Regconfig | Regdictionary)
    }

    /// Returns whether this is an alias of `oid` for objects that users can rename, and that a restore gives new OIDs.
    pub const fn names_user_objects(self) -> bool {
        matches!(self, Self::Regclass | Self::Regtype | Self::Regnamespace)
    }

    /// Returns whether this is `oid` or one of its aliases.
    pub const fn is_oid(self) -> bool {
        matches!(self, Self::Oid) || self.is_reg()
    }

    /// Returns `value` if it fits this integer type. `None` stands for a result that does not even fit 64 bits.
    pub fn check_range(self, value: Option<i64>) -> Result<i64> {
        let fits = |value: &i64| match self {
            Self::Int2 => i16::try_from(*value).is_ok(),
            Self::Int4 => i32::try_from(*value).is_ok(),
            _ => true,
        };
        value.filter(fits).ok_or_else(|| error!(NUMERIC_VALUE_OUT_OF_RANGE, "{} out of range", self.info().sql_name))
    }
}

/// The type of a column or an expression. A quoted literal or a parameter is `UNKNOWN` until its context decides.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Type {
    pub base: BaseType,
    /// Whether this is a one-dimensional array of `base`.
    pub is_array: bool,
    /// The length or precision, encoded like `pg_attribute.atttypmod`. -1 if there is none.
    pub modifier: i32,
}

impl Type {
    pub const fn new(base: BaseType) -> Self {
        Self { base, is_array: false, modifier: -1 }
    }

    /// Returns the type of an array of this type.
    pub const fn array(self) -> Self {
        Self { is_array: true, ..self }
    }

    /// Returns the type of the elements, or `None` if this is not an array.
    pub const fn element(self) -> Option<Self> {
        match self.base {
            _ if self.is_array => Some(Self { is_array: false, ..self }),
            BaseType::Int2Vector => Some(Self::INT2),
            BaseType::OidVector => Some(Self::OID),
            // The statistics, which are its only values, show each element in its text format.
            BaseType::AnyArray => Some(Self::TEXT),
            _ => None,
        }
    }

    pub const fn without_modifier(self) -> Self {
        Self { modifier: -1, ..self }
    }

    pub const fn oid(self) -> u32 {
        match self.base {
            BaseType::Enum(id) => id + self.is_array as u32,
            base if self.is_array => base.info().array_oid,
            base => base.info().oid,
        }
    }

    /// Returns the OID of the enum, if this is one or an array of one.
    pub const fn enum_id(self) -> Option<u32> {
        if let BaseType::Enum(id) = self.base { Some(id) } else { None }
    }

    /// Returns the name for a message or for SQL text. Unlike `Display`, this knows the names of enums.
    pub fn name(self, context: &dyn FormatContext) -> String {
        let name = self.enum_id().and_then(|_| context.object_name(BaseType::Regtype, self.oid()));
        name.unwrap_or_else(|| self.to_string())
    }

    pub fn from_oid(oid: u32) -> Option<Self> {
        let mut all = BaseType::ALL.iter().flat_map(|base| [Self::new(*base), Self::new(*base).array()]);
        all.find(|ty| oid != 0 && ty.oid() == oid)
    }

    /// Looks up a name of `pg_type`, such as `int4` or `_int4`.
    pub fn from_name(name: &str) -> Option<Self> {
        let (name, is_array) = name.strip_prefix('_').map_or((name, false), |element| (element, true));
        let base = *BaseType::ALL.iter().find(|base| base.info().name == name)?;
        Some(Self { base, is_array, modifier: -1 }).filter(|ty| ty.oid() != 0)
    }

    pub const fn category(self) -> Category {
        if self.is_array { Category::Array } else { self.base.info().category }
    }

    /// Returns whether type resolution prefers this type to the others of its category.
    pub const fn is_preferred(self) -> bool {
        use BaseType::{Bool, Float8, Inet, Interval, Oid, Text, Timestamptz};
        !self.is_array && matches!(self.base, Bool | Float8 | Oid | Text | Timestamptz | Interval | Inet)
    }

    /// Returns whether this is `smallint`, `integer` or `bigint`.
    #[inline]
    pub const fn is_integer(self) -> bool {
        matches!(self, Self::INT2 | Self::INT4 | Self::INT8)
    }

    /// Returns whether this is `oid` or one of its aliases, and not an array of them.
    pub const fn is_oid(self) -> bool {
        !self.is_array && self.base.is_oid()
    }

    /// Returns whether values can be compared, sorted and grouped.
    pub const fn is_comparable(self) -> bool {
        !matches!(self.base, BaseType::Json | BaseType::Void)
    }
}

/// Writes the type as PostgreSQL's `format_type` does, such as `character varying(20)[]`. An enum is
/// written as its OID: use [`Type::name`] if the type can be one.
impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        super::modifier::write_name(*self, f)
    }
}
