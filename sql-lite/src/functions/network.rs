//! The functions and operators for `inet` and `cidr` (PostgreSQL manual, section 9.12).
//!
//! A `cidr` is cast to `inet` implicitly, so it has its own overloads only where the result differs.

use std::net::SocketAddr;

use super::declared::*;
use super::{Args, Function};
use crate::error::{Result, SqlError, error};
use crate::value::{BaseType, Datum, Inet};

pub(super) const FUNCTIONS: &[Function] = &[
    Function::scalar("<<", &[INET, INET], BOOL, |args| test(args, |a, b| b.contains(a) && !a.contains(b))),
    Function::scalar("<<=", &[INET, INET], BOOL, |args| test(args, |a, b| b.contains(a))),
    Function::scalar(">>", &[INET, INET], BOOL, |args| test(args, |a, b| a.contains(b) && !b.contains(a))),
    Function::scalar(">>=", &[INET, INET], BOOL, |args| test(args, Inet::contains)),
    Function::scalar("&&", &[INET, INET], BOOL, |args| test(args, |a, b| a.contains(b) || b.contains(a))),
    Function::scalar("~", &[INET], INET, |args| map(args, |a| a.with_bits(!a.bits()))),
    Function::scalar("&", &[INET, INET], INET, |args| bitwise(args, "AND", |a, b| a & b)),
    Function::scalar("|", &[INET, INET], INET, |args| bitwise(args, "OR", |a, b| a | b)),
    Function::scalar("+", &[INET, INT8], INET, |args| add(&args[0], args[1].as_int()?.into())),
    Function::scalar("+", &[INT8, INET], INET, |args| add(&args[1], args[0].as_int()?.into())),
    Function::scalar("-", &[INET, INT8], INET, |args| add(&args[0], -i128::from(args[1].as_int()?))),
    Function::scalar("-", &[INET, INET], INT8, difference),
    Function::scalar("abbrev", &[INET], TEXT, |args| map(args, |a| a.to_text(BaseType::Inet))),
    Function::scalar("abbrev", &[CIDR], TEXT, |args| map(args, abbreviate)),
    Function::scalar("broadcast", &[INET], INET, |args| map(args, |a| a.with_bits(a.bits() | a.host_mask()))),
    Function::scalar("family", &[INET], INT4, |args| map(args, |a| if a.width() == 32 { 4_i32 } else { 6 })),
    Function::scalar("host", &[INET], TEXT, |args| map(args, Inet::address_text)),
    Function::scalar("hostmask", &[INET], INET, |args| map(args, |a| a.with_bits(a.host_mask()).host())),
    Function::scalar("netmask", &[INET], INET, |args| map(args, |a| a.with_bits(!a.host_mask()).host())),
    Function::scalar("masklen", &[INET], INT4, |args| map(args, |a| i32::from(a.prefix()))),
    Function::scalar("network", &[INET], CIDR, |args| map(args, Inet::network)),
    Function::scalar("set_masklen", &[INET, INT4], INET, |args| Ok(set_masklen(args)?.into())),
    Function::scalar("set_masklen", &[CIDR, INT4], CIDR, |args| Ok(set_masklen(args)?.network().into())),
    Function::scalar("inet_merge", &[INET, INET], CIDR, merge),
    Function::scalar("inet_same_family", &[INET, INET], BOOL, |args| test(args, |a, b| a.width() == b.width())),
    Function::scalar("inet_client_addr", &[], INET, |args| Ok(address(args.env.session.client_address()))).stable(),
    Function::scalar("inet_client_port", &[], INT4, |args| Ok(port(args.env.session.client_address()))).stable(),
    Function::scalar("inet_server_addr", &[], INET, |args| Ok(address(args.env.session.server_address()))).stable(),
    Function::scalar("inet_server_port", &[], INT4, |args| Ok(port(args.env.session.server_address()))).stable(),
];

fn address(socket: Option<SocketAddr>) -> Datum {
    socket.map(|socket| Inet::from(socket.ip())).into()
}

fn port(socket: Option<SocketAddr>) -> Datum {
    socket.map(|socket| i32::from(socket.port())).into()
}

fn map<T: Into<Datum>>(args: Args<'_>, function: fn(Inet) -> T) -> Result<Datum> {
    Ok(function(args[0].as_inet()?).into())
}

fn test(args: Args<'_>, predicate: fn(Inet, Inet) -> bool) -> Result<Datum> {
    Ok(predicate(args[0].as_inet()?, args[1].as_inet()?).into())
}

/// Returns the two arguments, or `None` if one is an IPv4 and the other an IPv6 address.
fn same_family(args: Args<'_>) -> Result<Option<(Inet, Inet)>> {
    let (a, b) = (args[0].as_inet()?, args[1].as_inet()?);
    Ok((a.width() == b.width()).then_some((a, b)))
}

fn different_sizes(verb: &str) -> SqlError {
    error!(INVALID_PARAMETER_VALUE, "cannot {verb} inet values of different sizes")
}

fn out_of_range() -> SqlError {
    error!(NUMERIC_VALUE_OUT_OF_RANGE, "result is out of range")
}

/// Combines two addresses. The result has the longer prefix.
fn bitwise(args: Args<'_>, verb: &str, operation: fn(u128, u128) -> u128) -> Result<Datum> {
    let (a, b) = same_family(args)?.ok_or_else(|| different_sizes(verb))?;
    Ok(if a.prefix() > b.prefix() { a } else { b }.with_bits(operation(a.bits(), b.bits())).into())
}

fn add(value: &Datum, offset: i128) -> Result<Datum> {
    let value = value.as_inet()?;
    let sum = value.bits().checked_add_signed(offset).filter(|sum| value.with_bits(*sum).bits() == *sum);
    Ok(value.with_bits(sum.ok_or_else(out_of_range)?).into())
}

/// As in PostgreSQL, the difference of two IPv6 addresses is computed modulo 2¹²⁸.
fn difference(args: Args<'_>) -> Result<Datum> {
    let (a, b) = same_family(args)?.ok_or_else(|| different_sizes("subtract"))?;
    i64::try_from(a.bits().wrapping_sub(b.bits()).cast_signed()).map(Datum::Int).map_err(|_| out_of_range())
}

fn set_masklen(args: Args<'_>) -> Result<Inet> {
    match (args[0].as_inet()?, args[1].as_int()?) {
        (value, -1) => Ok(value.host()),
        (value, length) => {
            value.with_prefix(length).ok_or_else(|| error!(INVALID_PARAMETER_VALUE, "invalid mask length: {length}"))
        }
    }
}

/// Returns the smallest network that contains both arguments.
fn merge(args: Args<'_>) -> Result<Datum> {
    let (a, b) = same_family(args)?
        .ok_or_else(|| error!(INVALID_PARAMETER_VALUE, "cannot merge addresses from different families"))?;
    let shared = (a.bits() ^ b.bits()).leading_zeros() - u32::from(128 - a.width());
    Ok(a.with_prefix(shared.min(a.prefix().min(b.prefix()).into()).into()).map(Inet::network).into())
}

/// Returns the text of a network without the bytes, or for IPv6 the groups, that lie after its prefix.
fn abbreviate(network: Inet) -> String {
    let (octets, prefix) = (network.octets(), usize::from(network.prefix()));
    let dotted = |octets: &[u8]| octets.iter().map(u8::to_string).collect::<Vec<_>>().join(".");
    if network.width() == 32 {
        return format!("{}/{prefix}", dotted(&octets[..prefix.div_ceil(8).max(1)]));
    }
    let groups = octets.chunks(2).take(prefix.div_ceil(16).max(2)).map(|pair| u16::from_be_bytes([pair[0], pair[1]]));
    let groups: Vec<u16> = groups.collect();
    let hex = |groups: &[u16]| groups.iter().map(|group| format!("{group:x}")).collect::<Vec<_>>().join(":");
    let embedded_v4 = || dotted(&octets[12..prefix.div_ceil(8).max(14)]);
    let text = match groups[..] {
        [0, 0, 0, 0, 0, 0, 1..=0xffff, ..] => format!("::{}", embedded_v4()),
        [0, 0, 0, 0, 0, 0xffff, _, ..] => format!("::ffff:{}", embedded_v4()),
        _ => {
            let zeros_at =
                |start: usize| start..start + groups[start..].iter().take_while(|group| **group == 0).count();
            match (0..groups.len()).rev().map(zeros_at).max_by_key(ExactSizeIterator::len) {
                Some(zeros) if !zeros.is_empty() => {
                    format!("{}::{}", hex(&groups[..zeros.start]), hex(&groups[zeros.end..]))
                }
                _ => hex(&groups),
            }
        }
    };
    format!("{text}/{prefix}")
}
