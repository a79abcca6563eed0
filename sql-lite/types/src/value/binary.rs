//! PostgreSQL's binary format, which clients may choose for parameters, results and `COPY`.
//!
//! Numbers are big-endian. The elements of an array and the fields of a record each follow their length, which is -1
//! for NULL. Input is validated as strictly as the text format.

use super::array::{ArrayBuilder, multidimensional};
use super::text::{self, NAME_BYTES_MAX, anonymous_record, char_from_byte, char_to_byte};
use super::types::FIRST_USER_OID;
use super::{
    Array, BaseType, ByteSink, Datum, DefaultFormat, FormatContext, Inet, Numeric, Type, datetime, put_display,
    string_bytes,
};
use crate::error::{Result, SqlError, error};

/// The byte that precedes the text of a `jsonb` value.
const JSONB_VERSION: u8 = 1;

/// The unread part of a value.
pub(super) struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let (bytes, rest) = self.0.split_first_chunk().ok_or_else(insufficient_data)?;
        self.0 = rest;
        Ok(*bytes)
    }

    fn int(&mut self) -> Result<i32> {
        self.array().map(i32::from_be_bytes)
    }

    fn rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.0)
    }

    /// Reads a length and a value of that length.
    fn element(&mut self, ty: Type, context: &dyn FormatContext) -> Result<Datum> {
        let length = self.int()?;
        if length == -1 {
            return Ok(Datum::Null);
        }
        let split = usize::try_from(length).ok().and_then(|length| self.0.split_at_checked(length));
        let (bytes, rest) =
            split.ok_or_else(|| error!(INVALID_BINARY_REPRESENTATION, "insufficient data left in message"))?;
        self.0 = rest;
        from_binary(bytes, ty, context)
    }
}

fn insufficient_data() -> SqlError {
    error!(PROTOCOL_VIOLATION, "insufficient data left in message")
}

/// Decodes PostgreSQL's binary format. Does not apply the type's modifier.
pub fn from_binary(bytes: &[u8], ty: Type, context: &dyn FormatContext) -> Result<Datum> {
    let mut reader = Reader(bytes);
    let value = read(&mut reader, ty, context)?;
    if !reader.0.is_empty() {
        return Err(error!(INVALID_BINARY_REPRESENTATION, "incorrect binary data format"));
    }
    Ok(value)
}

fn read(reader: &mut Reader<'_>, ty: Type, context: &dyn FormatContext) -> Result<Datum> {
    use BaseType as B;
    Ok(match ty.base {
        _ if ty.is_array => read_array(reader, Type::new(ty.base), false, context)?,
        B::Bool => (reader.array()? != [0]).into(),
        B::Int2 => i16::from_be_bytes(reader.array()?).into(),
        B::Int4 => reader.int()?.into(),
        B::Int8 => i64::from_be_bytes(reader.array()?).into(),
        B::Oid | B::Regclass | B::Regtype | B::Regproc | B::Regprocedure | B::Regnamespace | B::Regrole => {
            u32::from_be_bytes(reader.array()?).into()
        }
        B::Regoper | B::Regoperator | B::Regcollation | B::Regconfig | B::Regdictionary | B::Xid | B::Cid => {
            u32::from_be_bytes(reader.array()?).into()
        }
        B::Tid => super::system::from_bytes(&reader.array::<6>()?, ty.base),
        B::Xid8 | B::PgLsn => super::system::from_bytes(&reader.array::<8>()?, ty.base),
        B::Aclitem | B::PgNodeTree => text::decode_utf8(reader.rest())?.into(),
        B::PgNdistinct | B::PgDependencies | B::PgMcvList | B::AnyArray => return Err(text::no_input(ty.base)),
        B::Absent(_) if ty.is_bit() => super::bits::from_binary(reader.int()?, reader.rest(), context)?,
        B::Absent(_) => return Err(ty.unsupported()),
        B::Float4 => f64::from(f32::from_be_bytes(reader.array()?)).into(),
        B::Float8 => f64::from_be_bytes(reader.array()?).into(),
        B::Numeric => Numeric::read_binary(reader)?.into(),
        B::Name if reader.0.len() > NAME_BYTES_MAX => return Err(error!(NAME_TOO_LONG, "identifier too long")),
        B::Text | B::Varchar | B::Bpchar | B::Name | B::Unknown | B::Json => {
            text::parse(text::decode_utf8(reader.rest())?, ty, &DefaultFormat)?
        }
        B::Char => char_from_byte(u8::from_be_bytes(reader.array()?))?,
        B::Bytea => Datum::Bytes(reader.rest().into()),
        B::Date | B::Time | B::Timetz | B::Timestamp | B::Timestamptz | B::Interval => {
            datetime::from_binary(reader.rest(), ty.base)?
        }
        B::Uuid => Datum::Uuid(reader.array()?),
        B::Inet | B::Cidr => Inet::read_binary(reader, ty.base)?.into(),
        B::Enum(_) => text::parse(text::decode_utf8(reader.rest())?, ty, context)?,
        B::Jsonb => match reader.array()? {
            [JSONB_VERSION] => text::parse(text::decode_utf8(reader.rest())?, ty, context)?,
            [version] => {
                return Err(error!(INVALID_BINARY_REPRESENTATION, "unsupported jsonb version number {version}"));
            }
        },
        B::Int2Vector => read_array(reader, Type::INT2, true, context)?,
        B::OidVector => read_array(reader, Type::OID, true, context)?,
        B::Record => return Err(anonymous_record()),
        B::Void => "".into(),
    })
}

fn read_array(reader: &mut Reader<'_>, element: Type, is_vector: bool, context: &dyn FormatContext) -> Result<Datum> {
    let (dimensions, flags, oid) = (reader.int()?, reader.int()?, reader.int()?.cast_unsigned());
    if dimensions < 0 || !matches!(flags, 0 | 1) {
        return Err(error!(INVALID_BINARY_REPRESENTATION, "invalid array header"));
    }
    // The OID of a user-defined type differs between clusters, so as in PostgreSQL it is not compared.
    if oid != element.oid() && oid.max(element.oid()) < FIRST_USER_OID {
        let (actual, expected) = (Type::from_oid(oid).map_or("???".into(), |ty| ty.to_string()), element.oid());
        return Err(error!(
            DATATYPE_MISMATCH,
            "binary data has array element type {oid} ({actual}) instead of expected {expected} ({element})"
        ));
    }
    let (length, lower_bound) = match dimensions {
        0 => (0, 1),
        1 => (reader.int()?, reader.int()?),
        _ => return Err(multidimensional()),
    };
    if length < 0 {
        return Err(error!(INVALID_BINARY_REPRESENTATION, "invalid array length: {length}"));
    }
    let mut builder = ArrayBuilder::default();
    for _ in 0..length {
        let value = reader.element(element, context)?;
        if is_vector && (value.is_null() || lower_bound != 0) {
            return Err(error!(INVALID_BINARY_REPRESENTATION, "invalid {}vector data", element.base.info().name));
        }
        builder.push(value, context)?;
    }
    builder.finish(if length == 0 { i32::from(!is_vector) } else { lower_bound })
}

/// Appends a value, which must not be NULL, in PostgreSQL's binary format.
pub fn write_binary(value: &Datum, ty: Type, sink: &mut impl ByteSink, context: &dyn FormatContext) -> Result<()> {
    let out = sink.reserve_for(string_bytes(value))?;
    match value {
        Datum::Null => return Err(SqlError::internal("NULL has no binary format")),
        Datum::Bool(value) => out.push(u8::from(*value)),
        Datum::Int(value) => match ty.base {
            BaseType::Int2 => out.extend((*value as i16).to_be_bytes()),
            BaseType::Int8 => out.extend(value.to_be_bytes()),
            base if base.is_system_number() => super::system::write_binary(*value, base, out),
            _ => out.extend((*value as u32).to_be_bytes()),
        },
        Datum::Float(value) if ty.base == BaseType::Float4 => out.extend((*value as f32).to_be_bytes()),
        Datum::Float(value) => out.extend(value.to_be_bytes()),
        Datum::Numeric(value) => value.write_binary(out),
        Datum::Text(value) if ty.is_bit() => super::bits::write_binary(value, out),
        Datum::Text(value) if ty.base == BaseType::Char => out.push(char_to_byte(value)),
        Datum::Text(value) | Datum::Bpchar(value) => out.extend_from_slice(value.as_bytes()),
        Datum::Bytes(bytes) => out.extend_from_slice(bytes),
        Datum::Date(_) | Datum::Time(_) | Datum::TimeWithZone(_) | Datum::Timestamp(_) | Datum::Interval(_) => {
            datetime::write_binary(value, out)?;
        }
        Datum::Uuid(bytes) => out.extend(bytes),
        Datum::Inet(value) => value.write_binary(ty.base, out),
        Datum::Enum(value) => out.extend_from_slice(context.enum_label(ty.oid(), value)?.as_bytes()),
        Datum::Jsonb(value) => {
            out.push(JSONB_VERSION);
            put_display(value, sink)?;
        }
        Datum::Array(array) => write_array(array, ty, sink, context)?,
        Datum::Record(fields) => {
            out.extend(encode_length(fields.len())?);
            for field in fields.iter() {
                sink.put(&field.ty.oid().to_be_bytes())?;
                write_element(&field.value, field.ty, sink, context)?;
            }
        }
    }
    Ok(())
}

fn write_array(array: &Array, ty: Type, sink: &mut impl ByteSink, context: &dyn FormatContext) -> Result<()> {
    let out = sink.reserve_for(0)?;
    let element = ty.element().ok_or_else(|| SqlError::internal(format!("an array has the type {ty}")))?;
    // An empty array has no dimensions, but an empty vector has one.
    let has_dimension = !array.elements.is_empty() || !ty.is_array;
    let has_null = array.elements.iter().any(Datum::is_null);
    out.extend([has_dimension.into(), has_null.into(), element.oid()].into_iter().flat_map(u32::to_be_bytes));
    if has_dimension {
        out.extend(encode_length(array.elements.len())?);
        out.extend(array.lower_bound.to_be_bytes());
    }
    array.elements.iter().try_for_each(|value| write_element(value, element, sink, context))
}

/// Replaces the OID of the element type in the binary format of an array.
pub fn set_binary_element_type(array: &mut [u8], oid: u32) {
    array[8..12].copy_from_slice(&oid.to_be_bytes());
}

/// Appends the length of a value, or -1 for NULL, and its binary format.
pub fn write_element(value: &Datum, ty: Type, out: &mut impl ByteSink, context: &dyn FormatContext) -> Result<()> {
    out.put(&(-1_i32).to_be_bytes())?;
    if !value.is_null() {
        let start = out.written().len();
        write_binary(value, ty, out, context)?;
        let length = encode_length(out.written().len() - start)?;
        out.written()[start - length.len()..start].copy_from_slice(&length);
    }
    Ok(())
}

fn encode_length(length: usize) -> Result<[u8; 4]> {
    let too_large = |_| error!(PROGRAM_LIMIT_EXCEEDED, "value is too large for the binary format");
    i32::try_from(length).map(i32::to_be_bytes).map_err(too_large)
}
