//! The hashing functions and the random bytes of the extension `pgcrypto` (PostgreSQL manual, appendix F.28).

use base64::Engine;
use base64::engine::general_purpose::{GeneralPurpose, NO_PAD};
use blowfish::Blowfish;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::value::Datum;
use rand::{Rng, RngExt};

use crate::context::Environment;
use crate::functions::aggregate::content;
use crate::functions::declared::{BYTEA, INT4, TEXT, UUID};
use crate::functions::digest::Hash;
use crate::functions::session::random_uuid;
use crate::functions::{Args, Function};

pub(super) const NAME: &str = "pgcrypto";

const RANDOM_BYTES_MAX: usize = 1024;
/// The start of a salt or a hash of bcrypt, which the cost, a `$` and [`SALT_CHARACTERS`] follow.
const BCRYPT_PREFIX: &str = "$2a$";
const SALT_CHARACTERS: usize = 22;
const DEFAULT_COST: i64 = 6;
/// Each step of the cost doubles the time, which is about a second for this one.
const COST_MAX: u32 = 14;
/// The work that one round of bcrypt is charged as.
const ROUND_STEPS: usize = 8 << 10;
const BASE64: GeneralPurpose =
    GeneralPurpose::new(&base64::alphabet::BCRYPT, NO_PAD.with_decode_allow_trailing_bits(true));

pub(in crate::functions) const FUNCTIONS: &[Function] = &[
    Function::scalar("digest", &[TEXT, TEXT], BYTEA, digest).in_extension(NAME),
    Function::scalar("digest", &[BYTEA, TEXT], BYTEA, digest).in_extension(NAME),
    Function::scalar("hmac", &[TEXT, TEXT, TEXT], BYTEA, hmac).in_extension(NAME),
    Function::scalar("hmac", &[BYTEA, BYTEA, TEXT], BYTEA, hmac).in_extension(NAME),
    Function::scalar("crypt", &[TEXT, TEXT], TEXT, crypt).in_extension(NAME),
    Function::scalar("gen_salt", &[TEXT], TEXT, gen_salt).volatile().in_extension(NAME),
    Function::scalar("gen_salt", &[TEXT, INT4], TEXT, gen_salt).volatile().in_extension(NAME),
    Function::scalar("gen_random_bytes", &[INT4], BYTEA, random_bytes).volatile().in_extension(NAME),
    Function::scalar("gen_random_uuid", &[], UUID, random_uuid).volatile().in_extension(NAME),
];

fn hash_named(name: &str) -> Result<Hash> {
    Ok(match name.to_ascii_lowercase().replace("sha-", "sha").as_str() {
        "md5" => Hash::Md5,
        "sha1" => Hash::Sha1,
        "sha224" => Hash::Sha224,
        "sha256" => Hash::Sha256,
        "sha384" => Hash::Sha384,
        "sha512" => Hash::Sha512,
        // PostgreSQL also has those of its OpenSSL library.
        other if ["sha3-", "sha512-", "shake", "blake2", "ripemd", "sm3"].iter().any(|it| other.starts_with(it)) => {
            return Err(SqlError::unsupported(format_args!("the hash algorithm \"{name}\"")));
        }
        _ => return Err(error!(INVALID_PARAMETER_VALUE, "Cannot use \"{name}\": No such hash algorithm")),
    })
}

fn digest(args: Args<'_>) -> Result<Datum> {
    Ok(Datum::Bytes(hash_named(args[1].as_str()?)?.of(content(&args[0])?).into()))
}

fn hmac(args: Args<'_>) -> Result<Datum> {
    Ok(Datum::Bytes(hash_named(args[2].as_str()?)?.hmac(content(&args[0])?, content(&args[1])?).into()))
}

fn random_bytes(args: Args<'_>) -> Result<Datum> {
    let count = usize::try_from(args[0].as_int()?).ok().filter(|count| (1..=RANDOM_BYTES_MAX).contains(count));
    let mut bytes = vec![0; count.ok_or_else(|| error!(EXTERNAL_ROUTINE_INVOCATION_EXCEPTION, "Length not in range"))?];
    args.env.rng.lock().fill_bytes(&mut bytes);
    Ok(Datum::Bytes(bytes.into()))
}

fn other_algorithm() -> SqlError {
    SqlError::unsupported("a password hash other than bf").with_hint("Use gen_salt('bf').")
}

fn gen_salt(args: Args<'_>) -> Result<Datum> {
    match args[0].as_str()?.to_ascii_lowercase().as_str() {
        "bf" => {}
        "des" | "xdes" | "md5" => return Err(other_algorithm()),
        _ => return Err(error!(INVALID_PARAMETER_VALUE, "gen_salt: Unknown salt algorithm")),
    }
    let cost = match args.values.get(1).map_or(Ok(0), Datum::as_int)? {
        0 => DEFAULT_COST,
        cost @ 4..=31 => cost,
        _ => return Err(error!(INVALID_PARAMETER_VALUE, "gen_salt: Incorrect number of rounds")),
    };
    let salt: [u8; 16] = args.env.rng.lock().random();
    Ok(format!("{BCRYPT_PREFIX}{cost:02}${}", BASE64.encode(salt)).into())
}

/// Hashes a password with the cost and the salt at the start of the second argument.
fn crypt(args: Args<'_>) -> Result<Datum> {
    let invalid = || error!(INVALID_PARAMETER_VALUE, "invalid salt");
    let setting = Some(args[1].as_str()?).filter(|setting| setting.len() >= 2).ok_or_else(invalid)?;
    let (cost, rest) =
        setting.strip_prefix(BCRYPT_PREFIX).ok_or_else(other_algorithm)?.split_once('$').ok_or_else(invalid)?;
    let cost = (4..=31).find(|valid: &u32| format!("{valid:02}") == cost).ok_or_else(invalid)?;
    let salt = rest.get(..SALT_CHARACTERS).and_then(|salt| BASE64.decode(salt).ok()).ok_or_else(invalid)?;
    if cost > COST_MAX {
        return Err(error!(PROGRAM_LIMIT_EXCEEDED, "the cost {cost} of the salt exceeds the limit of {COST_MAX}"));
    }
    let hash = bcrypt(args[0].as_str()?, &salt, cost, args.env)?;
    Ok(format!("{BCRYPT_PREFIX}{cost:02}${}{}", BASE64.encode(salt), BASE64.encode(hash)).into())
}

/// Computes the hash of Provos and Mazières ("A Future-Adaptable Password Scheme", USENIX 1999). The loop is here and
/// not in a library, so that it can be interrupted and counts towards its user's share of the CPU.
fn bcrypt(password: &str, salt: &[u8], cost: u32, env: &Environment) -> Result<Vec<u8>> {
    let key: Vec<u8> = password.bytes().chain([0]).take(72).collect();
    let mut cipher: Blowfish = Blowfish::bc_init_state();
    cipher.salted_expand_key(salt, &key);
    for _ in 0..1_u32 << cost {
        env.add_work(ROUND_STEPS)?;
        cipher.bc_expand_key(&key);
        cipher.bc_expand_key(salt);
    }
    let blocks = [[*b"Orph", *b"eanB"], [*b"ehol", *b"derS"], [*b"cryD", *b"oubt"]];
    let encrypt = |block: [[u8; 4]; 2]| (0..64).fold(block.map(u32::from_be_bytes), |it, _| cipher.bc_encrypt(it));
    Ok(blocks.into_iter().flat_map(encrypt).flat_map(u32::to_be_bytes).take(23).collect())
}
