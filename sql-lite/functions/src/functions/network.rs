//! The functions and operators for `inet` and `cidr` (PostgreSQL manual, section 9.12).
//!
//! A `cidr` is cast to `inet` implicitly, so it has its own overloads only where the result differs.

use std::net::SocketAddr;
use std::ops::Range;

use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::value::{BaseType, Datum, Inet};

use super::declared::*;
use super::{Args, Function};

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
    Function::scalar("abbrev", &[CIDR], TEXT, |args| Ok(abbreviate(args[0].as_inet()?)?.into())),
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
    Function::scalar("inet_client_addr", &[], INET, |args| Ok(address(args.env.session()?.client_address()))).stable(),
    Function::scalar("inet_client_port", &[], INT4, |args| Ok(port(args.env.session()?.client_address()))).stable(),
    Function::scalar("inet_server_addr", &[], INET, |args| Ok(address(args.env.session()?.server_address()))).stable(),
    Function::scalar("inet_server_port", &[], INT4, |args| Ok(port(args.env.session()?.server_address()))).stable(),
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

/// Returns the text of a network without the bytes, or for IPv6 the groups, that lie after its prefix. Fails with
/// SQLSTATE 0A000 if PostgreSQL 15 returns a text that is not this network.
fn abbreviate(network: Inet) -> Result<String> {
    let (octets, prefix) = (network.octets(), usize::from(network.prefix()));
    let dotted = |octets: &[u8]| octets.iter().map(u8::to_string).collect::<Vec<_>>().join(".");
    if network.width() == 32 {
        return Ok(format!("{}/{prefix}", dotted(&octets[..prefix.div_ceil(8).max(1)])));
    }
    let groups = octets.chunks(2).take(prefix.div_ceil(16).max(2)).map(|pair| u16::from_be_bytes([pair[0], pair[1]]));
    let groups: Vec<u16> = groups.collect();
    let hex = |groups: &[u16]| groups.iter().map(|group| format!("{group:x}")).collect::<Vec<_>>().join(":");
    let embedded_v4 = || dotted(&octets[12..prefix.div_ceil(8).max(14)]);
    let unsupported = || {
        SqlError::unsupported(format_args!("abbrev of the network {network}"))
            .with_hint("PostgreSQL returns a wrong address for this network. Cast it to text instead.")
    };
    let text = match groups[..] {
        [0, 0, 0, 0, 0, 0, 0, last @ (0x100..)] if last & 0xff != 1 => return Err(unsupported()),
        [0, 0, 0, 0, 0, 0, 1..=0xffff, ..] => format!("::{}", embedded_v4()),
        [0, 0, 0, 0, 0, 0xffff, _, ..] => format!("::ffff:{}", embedded_v4()),
        _ => match omitted_groups(&groups) {
            omitted if omitted.is_empty() => hex(&groups),
            omitted if groups[omitted.clone()].iter().any(|group| *group != 0) => return Err(unsupported()),
            omitted => format!("{}::{}", hex(&groups[..omitted.start]), hex(&groups[omitted.end..])),
        },
    };
    Ok(format!("{text}/{prefix}"))
}

/// Returns the groups that PostgreSQL's `abbrev` replaces by `::`. They should be the longest run of zeros. But
/// PostgreSQL adds the length of a run that is not the longest so far to the next, so they can include other groups.
fn omitted_groups(groups: &[u16]) -> Range<usize> {
    let (mut longest, mut counted, mut position) = (0..0, None::<Range<usize>>, 0);
    for run in groups.chunk_by(|a, b| a == b) {
        if run[0] == 0 {
            counted.get_or_insert(position..position).end += run.len();
            longest = counted.take_if(|counted| counted.len() > longest.len()).unwrap_or(longest);
        }
        position += run.len();
    }
    longest
}
