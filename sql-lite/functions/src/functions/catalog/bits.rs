//! The operators and functions of `bit` with which tools test the flags in catalogs. A value is a text of digits.

use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::value::{Datum, Type};

use super::super::declared::*;
use super::super::{Args, Declared, Function};

const BIT: Declared = Declared::Exact(Type::BIT);

pub(in crate::functions) const FUNCTIONS: &[Function] = &[
    Function::scalar("&", &[BIT, BIT], BIT, |args| combine(args, "AND", |a, b| a & b)),
    Function::scalar("|", &[BIT, BIT], BIT, |args| combine(args, "OR", |a, b| a | b)),
    Function::scalar("#", &[BIT, BIT], BIT, |args| combine(args, "XOR", |a, b| a ^ b)),
    Function::scalar("get_bit", &[BIT, INT4], INT4, get_bit),
    Function::scalar("get_bit", &[BYTEA, INT8], INT4, get_bit_of_bytes),
];

fn combine(args: Args<'_>, name: &str, operation: fn(bool, bool) -> bool) -> Result<Datum> {
    let (left, right) = (args[0].as_str()?, args[1].as_str()?);
    if left.len() != right.len() {
        return Err(error!(STRING_DATA_LENGTH_MISMATCH, "cannot {name} bit strings of different sizes"));
    }
    let bits = left.bytes().zip(right.bytes()).map(|(a, b)| if operation(a == b'1', b == b'1') { '1' } else { '0' });
    Ok(bits.collect::<String>().into())
}

/// Returns the second argument if it is the position of one of `count` bits.
fn bit_index(args: Args<'_>, count: usize) -> Result<usize> {
    let (index, last) = (args[1].as_int()?, count as i64 - 1);
    let invalid = || error!(ARRAY_SUBSCRIPT_ERROR, "bit index {index} out of valid range (0..{last})");
    usize::try_from(index).ok().filter(|index| *index < count).ok_or_else(invalid)
}

fn get_bit(args: Args<'_>) -> Result<Datum> {
    let bits = args[0].as_str()?.as_bytes();
    Ok(Datum::Int((bits[bit_index(args, bits.len())?] == b'1').into()))
}

/// The bits of each byte are numbered from the right.
fn get_bit_of_bytes(args: Args<'_>) -> Result<Datum> {
    let bytes = args[0].as_bytes()?;
    let index = bit_index(args, bytes.len() * 8)?;
    Ok(Datum::Int((bytes[index / 8] >> (index % 8) & 1).into()))
}
