//! Values, and their order and equality.

use std::cmp::Ordering;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use super::{BaseType, EnumValue, Inet, Interval, Json, Numeric, TimeWithZone, Type};
use crate::error::{Result, SqlError, error};

/// A value. Cloning is cheap. Several types share a variant, so a value is formatted or cast together with its
/// [`Type`].
///
/// `Ord`, `Eq` and `Hash` are those of `ORDER BY` and `GROUP BY`: NULL equals NULL and sorts last, NaN equals NaN,
/// 1.0 equals 1.00, and `char(n)` ignores trailing spaces. Text is ordered by its bytes (collation "C").
#[derive(Debug, Clone, Default)]
pub enum Datum {
    #[default]
    Null,
    Bool(bool),
    /// `smallint`, `integer`, `bigint`, `oid` and the `reg` types.
    Int(i64),
    /// `double precision`, and `real`, whose values are exactly representable as `f32`.
    Float(f64),
    Numeric(Numeric),
    /// `text`, `varchar`, `name`, `"char"`, `json`, `unknown`, and `void`, which is empty.
    Text(Arc<str>),
    /// `char(n)`, with its padding.
    Bpchar(Arc<str>),
    Bytes(Arc<[u8]>),
    /// Days since 1970-01-01. `i32::MIN` and `i32::MAX` are -infinity and infinity.
    Date(i32),
    /// Microseconds since midnight, up to and including 24:00.
    Time(i64),
    TimeWithZone(TimeWithZone),
    /// `timestamp` and `timestamptz`, in microseconds since 1970-01-01 00:00, which is UTC for the latter. `i64::MIN`
    /// and `i64::MAX` are -infinity and infinity.
    Timestamp(i64),
    Interval(Interval),
    Uuid([u8; 16]),
    /// `inet` and `cidr`.
    Inet(Inet),
    Enum(EnumValue),
    Jsonb(Arc<Json>),
    /// Arrays, `int2vector` and `oidvector`.
    Array(Arc<Array>),
    Record(Arc<[Field]>),
}

/// A one-dimensional array.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Array {
    pub elements: Vec<Datum>,
    /// The subscript of the first element. It is 1, except in the vectors of `pg_catalog`, where it is 0.
    pub lower_bound: i32,
}

/// One field of a record. The type `record` says nothing about the fields, so each value describes its own.
#[derive(Debug, Clone)]
pub struct Field {
    pub name: Arc<str>,
    pub ty: Type,
    pub value: Datum,
}

impl Field {
    /// Estimates the memory of the field without what its value refers to, in bytes.
    pub fn own_bytes(&self) -> usize {
        size_of::<Self>() + self.name.len()
    }
}

/// Maximum size of a single value, in bytes. A function checks it before it builds a result that can be much larger
/// than its arguments.
pub(crate) const VALUE_BYTES_MAX: usize = 16 << 20;

/// Fails with SQLSTATE 54000 if a value of `bytes` would be too large.
pub fn check_value_size(bytes: usize) -> Result<()> {
    if bytes <= VALUE_BYTES_MAX {
        return Ok(());
    }
    let message = format!("a value of {bytes} bytes exceeds the limit of {VALUE_BYTES_MAX} bytes");
    Err(SqlError::new(crate::error::SqlState::PROGRAM_LIMIT_EXCEEDED, message))
}

/// Maximum size of the values of one call, one `Bind` message, one row of `COPY` or one parsed array, in bytes.
pub const ROW_BYTES_MAX: usize = 4 * VALUE_BYTES_MAX;

/// Fails with SQLSTATE 54000 if values of `bytes` in total exceed [`ROW_BYTES_MAX`].
#[inline]
pub fn check_row_size(bytes: usize) -> Result<()> {
    if bytes > ROW_BYTES_MAX {
        return Err(error!(PROGRAM_LIMIT_EXCEEDED, "a list of values exceeds the limit of {ROW_BYTES_MAX} bytes"));
    }
    Ok(())
}

/// Collects values that are being decoded, and fails as soon as they are too large or have taken too much work. A short
/// input can stand for a large value.
pub fn collect_row(values: impl Iterator<Item = Result<Datum>>) -> Result<Vec<Datum>> {
    let (mut row, mut steps) = (Vec::with_capacity(values.size_hint().0), 0);
    for value in values {
        let value = value?;
        steps += value.work_steps();
        check_row_size(steps)?;
        row.push(value);
    }
    Ok(row)
}

/// Estimates the memory of a row that is held in a `Vec`, in bytes.
#[inline]
pub fn row_bytes(row: &[Datum]) -> usize {
    size_of::<Vec<Datum>>() + row.iter().map(Datum::size_bytes).sum::<usize>()
}

/// Defines accessors that fail with an internal error if the value has another variant, which the binder rules out.
macro_rules! accessors {
    ($($name:ident -> $result:ty { $pattern:pat => $value:expr })*) => {
        $(#[inline]
        pub fn $name(&self) -> Result<$result> {
            match self {
                $pattern => Ok($value),
                _ => Err(self.unexpected(stringify!($name))),
            }
        })*
    };
}

impl Datum {
    accessors! {
        as_bool -> bool { Self::Bool(value) => *value }
        as_int -> i64 { Self::Int(value) => *value }
        as_float -> f64 { Self::Float(value) => *value }
        as_numeric -> &Numeric { Self::Numeric(value) => value }
        as_str -> &str { Self::Text(value) | Self::Bpchar(value) => value }
        as_bytes -> &[u8] { Self::Bytes(value) => value }
        as_date -> i32 { Self::Date(value) => *value }
        as_time -> i64 { Self::Time(value) => *value }
        as_timestamp -> i64 { Self::Timestamp(value) => *value }
        as_interval -> Interval { Self::Interval(value) => *value }
        as_time_with_zone -> TimeWithZone { Self::TimeWithZone(value) => *value }
        as_inet -> Inet { Self::Inet(value) => *value }
        as_uuid -> [u8; 16] { Self::Uuid(value) => *value }
        as_enum -> &EnumValue { Self::Enum(value) => value }
        as_jsonb -> &Json { Self::Jsonb(value) => value }
        as_array -> &Array { Self::Array(value) => value }
        as_record -> &[Field] { Self::Record(value) => value }
    }

    #[cold]
    fn unexpected(&self, accessor: &str) -> SqlError {
        SqlError::internal(format!("{accessor} was called on a value of variant {}", self.rank()))
    }

    pub fn text(text: impl Into<Arc<str>>) -> Self {
        Self::Text(text.into())
    }

    /// Returns an array whose first subscript is 1.
    pub fn array(mut elements: Vec<Self>) -> Self {
        // Spare capacity would not be charged.
        elements.shrink_to_fit();
        Self::Array(Arc::new(Array { elements, lower_bound: 1 }))
    }

    #[inline]
    pub const fn is_null(&self) -> bool {
        matches!(self, Self::Null)
    }

    /// Returns whether a `WHERE` clause with this result keeps the row.
    pub const fn is_true(&self) -> bool {
        matches!(self, Self::Bool(true))
    }

    /// Returns whether no function can tell two values of one type apart, so that one may stand for the other. `==`
    /// does not ensure that: 1.0 equals 1.00, 0 equals -0, and one month equals 30 days.
    pub fn is_identical(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Float(a), Self::Float(b)) => a.to_bits() == b.to_bits(),
            (Self::Numeric(a), Self::Numeric(b)) => a.scale() == b.scale() && a == b,
            (Self::Bpchar(a), Self::Bpchar(b)) => a == b,
            (Self::Interval(a), Self::Interval(b)) => a.parts() == b.parts(),
            (Self::Jsonb(a), Self::Jsonb(b)) => Arc::ptr_eq(a, b) || a.is_identical(b),
            (Self::Array(a), Self::Array(b)) => {
                a.lower_bound == b.lower_bound && all_pairs(&a.elements, &b.elements, Self::is_identical)
            }
            (Self::Record(a), Self::Record(b)) => all_pairs(a, b, |a: &Field, b: &Field| {
                a.name == b.name && a.ty == b.ty && a.value.is_identical(&b.value)
            }),
            _ => self == other,
        }
    }

    /// Returns whether the value has no allocation. Its measures then need no call, which matters for each row.
    #[inline]
    pub const fn is_inline(&self) -> bool {
        match self {
            Self::Numeric(value) => !matches!(value, Numeric::Large(_)),
            Self::Text(_) | Self::Bpchar(_) | Self::Bytes(_) | Self::Enum(_) => false,
            Self::Jsonb(_) | Self::Array(_) | Self::Record(_) => false,
            _ => true,
        }
    }

    /// Estimates the memory that the value keeps allocated, in bytes, including its own size.
    #[inline]
    pub fn size_bytes(&self) -> usize {
        if self.is_inline() { size_of::<Self>() } else { self.allocated_bytes() }
    }

    #[inline(never)]
    fn allocated_bytes(&self) -> usize {
        const ARC_HEADER: usize = 16;
        let shared = match self {
            Self::Numeric(value) => return size_of::<Self>() + value.heap_bytes(),
            Self::Text(value) | Self::Bpchar(value) => value.len(),
            Self::Bytes(value) => value.len(),
            Self::Enum(value) => value.as_stored().len(),
            Self::Jsonb(value) => value.size_bytes(),
            Self::Array(_) => size_of::<Array>() + self.sum_parts(Self::size_bytes),
            Self::Record(fields) => {
                fields.iter().map(Field::own_bytes).sum::<usize>() + self.sum_parts(Self::size_bytes)
            }
            _ => return size_of::<Self>(),
        };
        size_of::<Self>() + ARC_HEADER + shared
    }

    /// Estimates the work of reading or building the value, in the steps of a `WorkMeter`. It is about its size, except
    /// for long numbers.
    #[inline]
    pub fn work_steps(&self) -> usize {
        size_of::<Self>() + if self.is_inline() { 0 } else { self.content_steps() }
    }

    #[inline(never)]
    fn content_steps(&self) -> usize {
        match self {
            Self::Numeric(value) => value.work_steps(),
            Self::Text(value) | Self::Bpchar(value) => value.len(),
            Self::Bytes(value) => value.len(),
            Self::Jsonb(value) => value.work_steps(),
            _ => self.sum_parts(Self::work_steps),
        }
    }

    /// Adds up a measure of the elements or fields.
    fn sum_parts(&self, measure: impl Fn(&Self) -> usize) -> usize {
        match self {
            Self::Array(array) => array.elements.iter().map(measure).sum(),
            Self::Record(fields) => fields.iter().map(|field| measure(&field.value)).sum(),
            _ => 0,
        }
    }

    /// Estimates the work of comparing the value with another, however small that one is.
    pub fn comparison_steps(&self) -> usize {
        match self {
            Self::Bpchar(value) => value.len() / 16,
            Self::Numeric(value) => value.work_steps(),
            Self::Array(array) => array.elements.iter().map(Self::comparison_steps).sum(),
            Self::Record(fields) => fields.iter().map(|field| field.value.comparison_steps()).sum(),
            _ => 0,
        }
    }

    /// Returns the number of records and arrays around the innermost part of the value.
    pub fn depth(&self) -> usize {
        match self {
            Self::Array(array) => 1 + array.elements.iter().map(Self::depth).max().unwrap_or(0),
            Self::Record(fields) => 1 + fields.iter().map(|field| field.value.depth()).max().unwrap_or(0),
            _ => 0,
        }
    }

    /// Returns the position of the variant. It puts NULL last, and makes the order total across types. It must agree
    /// with the order of the tags in the key encoding.
    const fn rank(&self) -> u8 {
        match self {
            Self::Bool(_) => 0,
            Self::Int(_) => 1,
            Self::Float(_) => 2,
            Self::Numeric(_) => 3,
            Self::Text(_) => 4,
            Self::Bpchar(_) => 5,
            Self::Bytes(_) => 6,
            Self::Date(_) => 7,
            Self::Time(_) => 8,
            Self::TimeWithZone(_) => 9,
            Self::Timestamp(_) => 10,
            Self::Interval(_) => 11,
            Self::Uuid(_) => 12,
            Self::Inet(_) => 13,
            Self::Enum(_) => 14,
            Self::Jsonb(_) => 15,
            Self::Array(_) => 16,
            Self::Record(_) => 17,
            Self::Null => 18,
        }
    }
}

impl Type {
    /// Returns whether two values of the type can be equal without being [identical](Datum::is_identical).
    pub const fn has_several_forms(self) -> bool {
        match self.base {
            // The modifier determines the scale or the padding.
            BaseType::Numeric | BaseType::Bpchar => self.modifier < 0,
            BaseType::Float4 | BaseType::Float8 | BaseType::Interval | BaseType::Jsonb | BaseType::Record => true,
            _ => false,
        }
    }
}

/// Returns whether two lists have the same length, and the items at each position satisfy `test`.
pub(super) fn all_pairs<T>(a: &[T], b: &[T], test: fn(&T, &T) -> bool) -> bool {
    a.len() == b.len() && a.iter().zip(b).all(|(a, b)| test(a, b))
}

/// Removes the padding of a `char(n)`. It can be megabytes long, and one value can be compared with many others.
fn unpadded(text: &str) -> &[u8] {
    let mut bytes = text.as_bytes();
    if bytes.last() != Some(&b' ') {
        return bytes;
    }
    while let Some(rest) = bytes.strip_suffix(&[b' '; 256]) {
        bytes = rest;
    }
    &bytes[..bytes.iter().rposition(|byte| *byte != b' ').map_or(0, |last| last + 1)]
}

/// Maps all NaNs to one that sorts after infinity, and -0 to 0.
pub(crate) fn canonical_float(value: f64) -> f64 {
    if value.is_nan() { f64::NAN.abs() } else { value + 0.0 }
}

impl Ord for Datum {
    fn cmp(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Self::Bool(a), Self::Bool(b)) => a.cmp(b),
            (Self::Int(a), Self::Int(b)) | (Self::Time(a), Self::Time(b)) => a.cmp(b),
            (Self::Float(a), Self::Float(b)) => canonical_float(*a).total_cmp(&canonical_float(*b)),
            (Self::Numeric(a), Self::Numeric(b)) => a.cmp(b),
            (Self::Text(a), Self::Text(b)) => a.cmp(b),
            (Self::Bpchar(a), Self::Bpchar(b)) => unpadded(a).cmp(unpadded(b)),
            (Self::Bytes(a), Self::Bytes(b)) => a.cmp(b),
            (Self::Date(a), Self::Date(b)) => a.cmp(b),
            (Self::Timestamp(a), Self::Timestamp(b)) => a.cmp(b),
            (Self::Interval(a), Self::Interval(b)) => a.total_micros().cmp(&b.total_micros()),
            (Self::Uuid(a), Self::Uuid(b)) => a.cmp(b),
            (Self::Inet(a), Self::Inet(b)) => a.cmp(b),
            (Self::TimeWithZone(a), Self::TimeWithZone(b)) => a.cmp(b),
            (Self::Enum(a), Self::Enum(b)) => a.key().cmp(b.key()),
            (Self::Jsonb(a), Self::Jsonb(b)) => a.cmp(b),
            (Self::Array(a), Self::Array(b)) => a.cmp(b),
            (Self::Record(a), Self::Record(b)) => a.iter().map(|a| &a.value).cmp(b.iter().map(|b| &b.value)),
            (a, b) => a.rank().cmp(&b.rank()),
        }
    }
}

impl PartialOrd for Datum {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Datum {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Datum {}

impl Hash for Datum {
    fn hash<H: Hasher>(&self, state: &mut H) {
        match self {
            Self::Null => state.write_u8(self.rank()),
            Self::Bool(value) => value.hash(state),
            Self::Int(value) | Self::Time(value) | Self::Timestamp(value) => value.hash(state),
            Self::Float(value) => canonical_float(*value).to_bits().hash(state),
            Self::Numeric(value) => value.hash(state),
            Self::Text(value) => value.hash(state),
            Self::Bpchar(value) => unpadded(value).hash(state),
            Self::Bytes(value) => value.hash(state),
            Self::Date(value) => value.hash(state),
            Self::Interval(value) => value.total_micros().hash(state),
            Self::Uuid(value) => value.hash(state),
            Self::Inet(value) => value.hash(state),
            Self::TimeWithZone(value) => value.hash(state),
            Self::Enum(value) => value.key().hash(state),
            Self::Jsonb(value) => value.hash(state),
            Self::Array(value) => value.hash(state),
            Self::Record(fields) => fields.iter().for_each(|field| field.value.hash(state)),
        }
    }
}

macro_rules! from {
    ($($source:ty => |$value:ident| $datum:expr,)*) => {
        $(impl From<$source> for Datum {
            fn from($value: $source) -> Self {
                $datum
            }
        })*
    };
}

from! {
    bool => |value| Self::Bool(value),
    i16 => |value| Self::Int(value.into()),
    i32 => |value| Self::Int(value.into()),
    u32 => |value| Self::Int(value.into()),
    i64 => |value| Self::Int(value),
    f64 => |value| Self::Float(value),
    &str => |value| Self::text(value),
    String => |value| Self::text(value),
    Numeric => |value| Self::Numeric(value),
    Json => |value| Self::Jsonb(Arc::new(value)),
    Interval => |value| Self::Interval(value),
    TimeWithZone => |value| Self::TimeWithZone(value),
    Inet => |value| Self::Inet(value),
}

impl<T: Into<Self>> From<Option<T>> for Datum {
    fn from(value: Option<T>) -> Self {
        value.map_or(Self::Null, Into::into)
    }
}
