//! Functions on `bytea`, digests, and conversions between bytes and text (PostgreSQL manual, section 9.5).

use base64::Engine;
use base64::engine::general_purpose::{GeneralPurpose, PAD, STANDARD};
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::value::{
    Datum, FormatContext, Type, decode_utf8, from_text, hex_digits, reserve_text, reserve_value,
};

use super::{Side, bit_length, octet_length, overlay_bounds, substring_range};
use crate::functions::aggregate::content;
use crate::functions::declared::*;
use crate::functions::digest::Hash;
use crate::functions::limit::{WorkLimit, checked};
use crate::functions::{Args, Function};

pub(in crate::functions) const FUNCTIONS: &[Function] = &[
    Function::scalar("||", &[BYTEA, BYTEA], BYTEA, |args| join(&[args[0].as_bytes()?, args[1].as_bytes()?], args)),
    Function::scalar("length", &[BYTEA], INT4, octet_length),
    Function::scalar("octet_length", &[BYTEA], INT4, octet_length),
    Function::scalar("bit_length", &[BYTEA], INT4, bit_length),
    Function::scalar("substr", &[BYTEA, INT4], BYTEA, substring),
    Function::scalar("substr", &[BYTEA, INT4, INT4], BYTEA, substring),
    Function::scalar("substring", &[BYTEA, INT4], BYTEA, substring),
    Function::scalar("substring", &[BYTEA, INT4, INT4], BYTEA, substring),
    Function::scalar("position", &[BYTEA, BYTEA], INT4, position),
    Function::scalar("overlay", &[BYTEA, BYTEA, INT4], BYTEA, overlay),
    Function::scalar("overlay", &[BYTEA, BYTEA, INT4, INT4], BYTEA, overlay),
    Function::scalar("btrim", &[BYTEA, BYTEA], BYTEA, |args| trim(args, &[Side::Left, Side::Right])),
    Function::scalar("ltrim", &[BYTEA, BYTEA], BYTEA, |args| trim(args, &[Side::Left])),
    Function::scalar("rtrim", &[BYTEA, BYTEA], BYTEA, |args| trim(args, &[Side::Right])),
    Function::scalar("get_byte", &[BYTEA, INT4], INT4, |args| Ok(Datum::Int(args[0].as_bytes()?[index(args)?].into()))),
    Function::scalar("set_byte", &[BYTEA, INT4, INT4], BYTEA, set_byte),
    Function::scalar("md5", &[TEXT], TEXT, md5),
    Function::scalar("md5", &[BYTEA], TEXT, md5),
    Function::scalar("sha224", &[BYTEA], BYTEA, |args| sha(args, Hash::Sha224)),
    Function::scalar("sha256", &[BYTEA], BYTEA, |args| sha(args, Hash::Sha256)),
    Function::scalar("sha384", &[BYTEA], BYTEA, |args| sha(args, Hash::Sha384)),
    Function::scalar("sha512", &[BYTEA], BYTEA, |args| sha(args, Hash::Sha512)),
    Function::scalar("encode", &[BYTEA, TEXT], TEXT, encode),
    Function::scalar("decode", &[TEXT, TEXT], BYTEA, decode),
    Function::scalar("convert_to", &[TEXT, NAME], BYTEA, convert_to).stable(),
    Function::scalar("convert_from", &[BYTEA, NAME], TEXT, convert_from).stable(),
];

fn join(parts: &[&[u8]], args: Args<'_>) -> Result<Datum> {
    reserve_value(parts.iter().map(|part| part.len()).sum(), args.env)?;
    Ok(Datum::Bytes(parts.concat().into()))
}

fn substring(args: Args<'_>) -> Result<Datum> {
    let (bytes, range) = (args[0].as_bytes()?, substring_range(args)?);
    Ok(Datum::Bytes(bytes[range.start.min(bytes.len())..range.end.min(bytes.len())].into()))
}

fn position(args: Args<'_>) -> Result<Datum> {
    let (bytes, wanted) = (args[0].as_bytes()?, args[1].as_bytes()?);
    let mut limit = WorkLimit::new("the search in a bytea value", args.env);
    'starts: for start in 0..(bytes.len() + 1).saturating_sub(wanted.len()) {
        for (actual, expected) in bytes[start..].iter().zip(wanted) {
            limit.add(1)?;
            if actual != expected {
                continue 'starts;
            }
        }
        return Ok(Datum::Int(start as i64 + 1));
    }
    Ok(Datum::Int(0))
}

fn overlay(args: Args<'_>) -> Result<Datum> {
    let (bytes, inserted) = (args[0].as_bytes()?, args[1].as_bytes()?);
    let (prefix, suffix) = overlay_bounds(args, inserted.len() as i64)?;
    join(&[&bytes[..prefix.min(bytes.len())], inserted, &bytes[suffix.min(bytes.len())..]], args)
}

fn trim(args: Args<'_>, sides: &[Side]) -> Result<Datum> {
    let mut is_listed = [false; 256];
    args[1].as_bytes()?.iter().for_each(|byte| is_listed[usize::from(*byte)] = true);
    let is_trimmed = |byte: &&u8| is_listed[usize::from(**byte)];
    let trimmed = sides.iter().fold(args[0].as_bytes()?, |bytes, side| match side {
        Side::Left => &bytes[bytes.iter().take_while(is_trimmed).count()..],
        Side::Right => &bytes[..bytes.len() - bytes.iter().rev().take_while(is_trimmed).count()],
    });
    Ok(Datum::Bytes(trimmed.into()))
}

/// Returns the second argument as a valid index into the first.
fn index(args: Args<'_>) -> Result<usize> {
    let (last, index) = (args[0].as_bytes()?.len() as i64 - 1, args[1].as_int()?);
    if !(0..=last).contains(&index) {
        return Err(error!(ARRAY_SUBSCRIPT_ERROR, "index {index} out of valid range, 0..{last}"));
    }
    Ok(index as usize)
}

fn set_byte(args: Args<'_>) -> Result<Datum> {
    let mut bytes = args[0].as_bytes()?.to_vec();
    bytes[index(args)?] = args[2].as_int()? as u8;
    Ok(Datum::Bytes(bytes.into()))
}

fn md5(args: Args<'_>) -> Result<Datum> {
    Ok(hex_digits(&Hash::Md5.of(content(&args[0])?)).collect::<String>().into())
}

fn sha(args: Args<'_>, hash: Hash) -> Result<Datum> {
    Ok(Datum::Bytes(hash.of(args[0].as_bytes()?).into()))
}

fn encode(args: Args<'_>) -> Result<Datum> {
    let (bytes, format) = (args[0].as_bytes()?, args[1].as_str()?);
    let mut text = String::new();
    match format.to_ascii_lowercase().as_str() {
        "hex" => {
            reserve_text(&mut text, 2 * bytes.len(), args.env)?;
            text.extend(hex_digits(bytes));
        }
        "base64" => base64_lines(bytes, &mut text, args)?,
        "escape" => escape(bytes, &mut text, args)?,
        _ => return Err(unrecognized_encoding(format)),
    }
    checked(&text, args.env)
}

/// Encodes as in MIME: a line break follows every 76 characters.
fn base64_lines(bytes: &[u8], out: &mut String, args: Args<'_>) -> Result<()> {
    const LINE_BYTES: usize = 57;
    for line in bytes.chunks(LINE_BYTES) {
        reserve_text(out, 2 * LINE_BYTES, args.env)?;
        STANDARD.encode_string(line, out);
        if line.len() == LINE_BYTES {
            out.push('\n');
        }
    }
    Ok(())
}

fn escape(bytes: &[u8], out: &mut String, args: Args<'_>) -> Result<()> {
    for byte in bytes {
        reserve_text(out, 4, args.env)?;
        match byte {
            b'\\' => out.push_str(r"\\"),
            0 | 128.. => {
                out.extend([b'\\', b'0' + (byte >> 6), b'0' + (byte >> 3 & 7), b'0' + (byte & 7)].map(char::from))
            }
            _ => out.push(char::from(*byte)),
        }
    }
    Ok(())
}

fn decode(args: Args<'_>) -> Result<Datum> {
    let (text, format) = (args[0].as_str()?, args[1].as_str()?);
    args.env.reserve_temporary(2 * text.len())?;
    match format.to_ascii_lowercase().as_str() {
        "hex" => from_text(&format!(r"\x{text}"), Type::BYTEA, args.env),
        "base64" => decode_base64(text),
        "escape" if text.starts_with(r"\x") => {
            Err(error!(INVALID_TEXT_REPRESENTATION, "invalid input syntax for type bytea"))
        }
        "escape" => from_text(text, Type::BYTEA, args.env),
        _ => Err(unrecognized_encoding(format)),
    }
}

fn decode_base64(text: &str) -> Result<Datum> {
    const DECODER: GeneralPurpose =
        GeneralPurpose::new(&base64::alphabet::STANDARD, PAD.with_decode_allow_trailing_bits(true));
    let symbols = text.replace([' ', '\t', '\r', '\n'], "");
    if let Some(c) = symbols.chars().find(|c| !c.is_ascii_alphanumeric() && !"+/=".contains(*c)) {
        return Err(error!(INVALID_PARAMETER_VALUE, "invalid symbol \"{c}\" found while decoding base64 sequence"));
    }
    let bytes = DECODER.decode(symbols).map_err(|_| error!(INVALID_PARAMETER_VALUE, "invalid base64 end sequence"))?;
    Ok(Datum::Bytes(bytes.into()))
}

fn unrecognized_encoding(format: &str) -> SqlError {
    error!(INVALID_PARAMETER_VALUE, "unrecognized encoding: \"{format}\"")
}

fn require_utf8(encoding: &str) -> Result<()> {
    match encoding.replace(['-', '_'], "").to_ascii_lowercase().as_str() {
        "utf8" | "unicode" => Ok(()),
        _ => Err(SqlError::unsupported(format_args!("the encoding \"{encoding}\""))),
    }
}

fn convert_to(args: Args<'_>) -> Result<Datum> {
    require_utf8(args[1].as_str()?)?;
    Ok(Datum::Bytes(args[0].as_str()?.as_bytes().into()))
}

fn convert_from(args: Args<'_>) -> Result<Datum> {
    require_utf8(args[1].as_str()?)?;
    Ok(decode_utf8(args[0].as_bytes()?)?.into())
}
