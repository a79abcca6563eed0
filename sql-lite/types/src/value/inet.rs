//! The types `inet` and `cidr` (PostgreSQL manual, section 8.9).
//!
//! Both hold an address and the length of its network prefix. In a `cidr`, all bits after the prefix are zero, so each
//! of its values is also a valid `inet`.

use std::cmp::Ordering;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use smallvec::SmallVec;

use super::BaseType;
use super::binary::Reader;
use super::text::invalid_syntax;
use crate::error::{Result, error};

/// The numbers of the address families in the binary format.
const BINARY_V4: u8 = 2;
const BINARY_V6: u8 = 3;

/// The bytes of an address or of its start, most significant first.
type Octets = SmallVec<u8, 16>;

/// An IPv4 or IPv6 address with the length of its network prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Inet {
    address: IpAddr,
    /// At most [`Self::width`].
    prefix: u8,
}

impl Inet {
    /// Returns the value with these 4 or 16 bytes, or `None` for any other number of them or too long a prefix.
    pub(crate) fn from_octets(octets: &[u8], prefix: u8) -> Option<Self> {
        let v4 = <[u8; 4]>::try_from(octets).map(IpAddr::from);
        let address = v4.or_else(|_| <[u8; 16]>::try_from(octets).map(IpAddr::from)).ok()?;
        Self::from(address).with_prefix(prefix.into())
    }

    pub fn octets(self) -> Octets {
        Octets::from(&self.bits().to_be_bytes()[usize::from(16 - self.width() / 8)..])
    }

    /// Returns the number of bits of the address: 32 or 128.
    pub const fn width(self) -> u8 {
        if self.address.is_ipv4() { 32 } else { 128 }
    }

    pub const fn prefix(self) -> u8 {
        self.prefix
    }

    /// Returns the address as a number.
    pub fn bits(self) -> u128 {
        match self.address {
            IpAddr::V4(address) => address.to_bits().into(),
            IpAddr::V6(address) => address.to_bits(),
        }
    }

    /// Replaces the address by the lowest [`Self::width`] bits of `bits`.
    pub fn with_bits(self, bits: u128) -> Self {
        let address = match self.address {
            IpAddr::V4(_) => Ipv4Addr::from_bits(bits as u32).into(),
            IpAddr::V6(_) => Ipv6Addr::from_bits(bits).into(),
        };
        Self { address, ..self }
    }

    /// Replaces the length of the prefix. Returns `None` if the address has no such prefix.
    pub fn with_prefix(self, prefix: i64) -> Option<Self> {
        u8::try_from(prefix).ok().filter(|prefix| *prefix <= self.width()).map(|prefix| Self { prefix, ..self })
    }

    /// Returns the single host with this address.
    pub fn host(self) -> Self {
        self.address.into()
    }

    /// Returns a number in which the bits after the prefix are set.
    pub fn host_mask(self) -> u128 {
        u128::MAX.unbounded_shr((128 - self.width() + self.prefix).into())
    }

    /// Clears the bits after the prefix.
    pub fn network(self) -> Self {
        self.with_bits(self.bits() & !self.host_mask())
    }

    /// Returns whether the network of `other` is this value's network or a part of it.
    pub fn contains(self, other: Self) -> bool {
        self.width() == other.width()
            && self.prefix <= other.prefix
            && (self.bits() ^ other.bits()) & !self.host_mask() == 0
    }

    /// Parses the text format of `ty`, which is `inet` or `cidr`.
    pub(super) fn parse(text: &str, ty: BaseType) -> Result<Self> {
        let (address, prefix) = text.split_once('/').map_or((text, None), |(address, prefix)| (address, Some(prefix)));
        let parsed = match ty {
            _ if address.contains(':') => parse_v6(address, prefix),
            BaseType::Cidr => parse_v4_network(address, prefix),
            _ => parse_v4_host(address, prefix),
        };
        let value = parsed.ok_or_else(|| invalid_syntax(ty, text))?;
        if ty == BaseType::Cidr && value != value.network() {
            return Err(error!(INVALID_TEXT_REPRESENTATION, "invalid cidr value: \"{text}\"").with_detail(HOST_BITS));
        }
        Ok(value)
    }

    /// Returns the text format of `ty`, in which an `inet` omits the prefix of a single host.
    pub fn to_text(self, ty: BaseType) -> String {
        if ty == BaseType::Inet && self.prefix == self.width() { self.address_text() } else { self.to_string() }
    }

    /// Returns the address alone. An IPv4-compatible address ends in dotted form, like an IPv4-mapped one.
    pub fn address_text(self) -> String {
        match self.address {
            IpAddr::V6(address) if matches!(address.segments(), [0, 0, 0, 0, 0, 0, 1..=0xffff, _]) => {
                format!("::{}", Ipv4Addr::from_bits(address.to_bits() as u32))
            }
            address => address.to_string(),
        }
    }

    pub(super) fn read_binary(reader: &mut Reader<'_>, ty: BaseType) -> Result<Self> {
        let name = ty.info().name;
        let invalid = |part: &str| error!(INVALID_BINARY_REPRESENTATION, "invalid {part} in external \"{name}\" value");
        let [family, prefix, _is_cidr, length] = reader.array()?;
        let address = match (family, length) {
            (BINARY_V4, 4) => IpAddr::from(reader.array::<4>()?),
            (BINARY_V6, 16) => IpAddr::from(reader.array::<16>()?),
            (BINARY_V4 | BINARY_V6, _) => return Err(invalid("length")),
            _ => return Err(invalid("address family")),
        };
        let value = Self::from(address).with_prefix(prefix.into()).ok_or_else(|| invalid("bits"))?;
        if ty == BaseType::Cidr && value != value.network() {
            return Err(error!(INVALID_BINARY_REPRESENTATION, "invalid external \"cidr\" value").with_detail(HOST_BITS));
        }
        Ok(value)
    }

    pub(super) fn write_binary(self, ty: BaseType, out: &mut Vec<u8>) {
        let family = if self.address.is_ipv4() { BINARY_V4 } else { BINARY_V6 };
        out.extend([family, self.prefix, u8::from(ty == BaseType::Cidr), self.width() / 8]);
        out.extend(self.octets());
    }
}

const HOST_BITS: &str = "Value has bits set to right of mask.";

impl From<IpAddr> for Inet {
    fn from(address: IpAddr) -> Self {
        Self { address, prefix: if address.is_ipv4() { 32 } else { 128 } }
    }
}

/// Writes the address and the prefix, as a cast to `text` does.
impl fmt::Display for Inet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address_text(), self.prefix)
    }
}

/// IPv4 sorts before IPv6, and a network directly before its parts.
impl Ord for Inet {
    fn cmp(&self, other: &Self) -> Ordering {
        let key = |value: &Self| (value.network().address, value.prefix, value.address);
        key(self).cmp(&key(other))
    }
}

impl PartialOrd for Inet {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Parses a decimal number below 256, which may have leading zeros.
fn decimal(digits: &str) -> Option<u8> {
    digits.parse().ok().filter(|_| !digits.starts_with('+'))
}

/// Like [`decimal`], without leading zeros. The numbers in an IPv6 address have this form.
fn plain_decimal(digits: &str) -> Option<u8> {
    decimal(digits).filter(|_| digits.len() == 1 || !digits.starts_with('0'))
}

/// Parses one to four numbers that are separated by dots.
fn dotted(text: &str, number: fn(&str) -> Option<u8>) -> Option<Octets> {
    text.split('.').take(5).map(number).collect::<Option<Octets>>().filter(|octets| octets.len() <= 4)
}

/// Completes the first bytes of an IPv4 address with zeros.
fn padded_v4(mut octets: Octets, prefix: u8) -> Option<Inet> {
    octets.resize(4, 0);
    Inet::from_octets(&octets, prefix)
}

/// Parses an IPv4 `inet`. Bytes may be left out at the end if the prefix does not cover them.
fn parse_v4_host(address: &str, prefix: Option<&str>) -> Option<Inet> {
    let octets = dotted(address.strip_suffix('.').unwrap_or(address), decimal)?;
    let prefix = prefix.map_or(Some(32), decimal).filter(|prefix| usize::from(prefix / 8) <= octets.len())?;
    padded_v4(octets, prefix)
}

/// Parses an IPv4 `cidr`, in dotted or hexadecimal form. A missing prefix is that of the address's class (RFC 791), but
/// covers at least the bytes that are given.
fn parse_v4_network(address: &str, prefix: Option<&str>) -> Option<Inet> {
    let octets = match address.strip_prefix("0x").or_else(|| address.strip_prefix("0X")) {
        Some(digits) if (1..=8).contains(&digits.len()) && digits.bytes().all(|byte| byte.is_ascii_hexdigit()) => {
            let bits = u32::from_str_radix(digits, 16).ok()? << (32 - 4 * digits.len());
            Octets::from(&bits.to_be_bytes()[..digits.len().div_ceil(2)])
        }
        _ => dotted(address, decimal)?,
    };
    let of_class = match octets[..] {
        [224] => 4,
        [128..=191] => 16,
        [192..=223] | [192..=223, _] => 24,
        [240..=255, ..] => 32,
        _ => 8 * octets.len() as u8,
    };
    padded_v4(octets, prefix.map_or(Some(of_class), decimal)?)
}

fn parse_v6(address: &str, prefix: Option<&str>) -> Option<Inet> {
    let address = match address.rsplit_once(':')? {
        // The IPv4 address at the end may be incomplete.
        (groups, v4) if v4.contains('.') => {
            let v4 = padded_v4(dotted(v4, plain_decimal)?, 32)?;
            format!("{groups}:{}", v4.address).parse::<Ipv6Addr>()
        }
        _ => address.parse(),
    };
    Inet::from_octets(&address.ok()?.octets(), prefix.map_or(Some(128), plain_decimal)?)
}
