//! The extension `uuid-ossp` (PostgreSQL manual, appendix F.49), which generates the UUIDs of RFC 4122.

use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::Datum;
use rand::RngExt;
use uuid::{Builder, Uuid};

use crate::functions::declared::{TEXT, UUID};
use crate::functions::digest::Hash;
use crate::functions::session::random_uuid;
use crate::functions::{Args, Declared, Function};

pub(super) const NAME: &str = "uuid-ossp";

/// The time from 1582-10-15, where the timestamps of UUIDs start, to 1970-01-01, in their unit of 100 ns.
const EPOCH_TICKS: u64 = 122_192_928_000_000_000;

pub(in crate::functions) const FUNCTIONS: &[Function] = &[
    function("uuid_nil", &[], |_| datum(Uuid::nil())),
    function("uuid_ns_dns", &[], |_| datum(Uuid::NAMESPACE_DNS)),
    function("uuid_ns_url", &[], |_| datum(Uuid::NAMESPACE_URL)),
    function("uuid_ns_oid", &[], |_| datum(Uuid::NAMESPACE_OID)),
    function("uuid_ns_x500", &[], |_| datum(Uuid::NAMESPACE_X500)),
    function("uuid_generate_v1", &[], from_time).volatile(),
    function("uuid_generate_v1mc", &[], from_time).volatile(),
    function("uuid_generate_v3", &[UUID, TEXT], |args| from_name(args, Hash::Md5, Builder::from_md5_bytes)),
    function("uuid_generate_v4", &[], random_uuid).volatile(),
    function("uuid_generate_v5", &[UUID, TEXT], |args| from_name(args, Hash::Sha1, Builder::from_sha1_bytes)),
];

const fn function(
    name: &'static str,
    parameters: &'static [Declared],
    body: fn(Args<'_>) -> Result<Datum>,
) -> Function {
    Function::scalar(name, parameters, UUID, body).in_extension(NAME)
}

fn datum(uuid: Uuid) -> Result<Datum> {
    Ok(Datum::Uuid(uuid.into_bytes()))
}

/// Returns a UUID of version 1. Its clock sequence and its node are random, so nodes need not coordinate. The multicast
/// bit says that the node is no real MAC address.
fn from_time(args: Args<'_>) -> Result<Datum> {
    let (sequence, mut node): (u16, [u8; 6]) = args.env.rng.lock().random();
    node[0] |= 0x03;
    let ticks = EPOCH_TICKS + args.env.clock.physical().wall / 100;
    datum(Builder::from_gregorian_timestamp(ticks, sequence, &node).into_uuid())
}

/// Hashes a namespace and a name.
fn from_name(args: Args<'_>, hash: Hash, builder: fn([u8; 16]) -> Builder) -> Result<Datum> {
    let digest = hash.of(&[&args[0].as_uuid()?[..], args[1].as_str()?.as_bytes()].concat());
    datum(builder(std::array::from_fn(|position| digest[position])).into_uuid())
}
