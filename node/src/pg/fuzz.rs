//! The fuzz target `pg_messages`, for the messages of a PostgreSQL client (docs/design/testing.md, "Fuzzing").
//!
//! The first byte of the input is the size of the reads. The rest is what a client sends, from its startup message on.

use bytes::{Bytes, BytesMut};

use super::frontend::{Frame, MESSAGE_BYTES_MAX, STARTUP_BYTES_MAX, Startup, split_frame, tag};
use super::scram::Exchange;

/// Checks that the size of the reads does not matter, and that a valid message is invalid with a byte more or less.
/// Returns whether all of the input was valid.
///
/// # Panics
/// Panics if the input violates one of these properties.
#[must_use]
pub fn check(input: &[u8]) -> bool {
    let Some((read_bytes, stream)) = input.split_first() else { return false };
    let (frames, is_complete) = split(stream, usize::MAX);
    assert_eq!(split(stream, usize::from(*read_bytes).max(1)), (frames.clone(), is_complete));
    let check_frame = |(tag, body): &(Option<u8>, Bytes)| {
        let Some(is_exact) = decode(*tag, body.clone()) else { return false };
        if is_exact {
            assert_eq!(decode(*tag, body.slice(..body.len() - 1)), None);
            assert_eq!(decode(*tag, [&body[..], b"x"].concat().into()), None);
        }
        true
    };
    frames.iter().filter(|frame| !check_frame(frame)).count() == 0 && is_complete
}

/// Returns the type bytes and bodies of the messages, and whether they are all of `stream`. The first has no type.
fn split(stream: &[u8], read_bytes: usize) -> (Vec<(Option<u8>, Bytes)>, bool) {
    let (mut buffer, mut frames) = (BytesMut::new(), Vec::new());
    for read in stream.chunks(read_bytes) {
        buffer.extend_from_slice(read);
        loop {
            let tagged = !frames.is_empty();
            match split_frame(&mut buffer, tagged, if tagged { MESSAGE_BYTES_MAX } else { STARTUP_BYTES_MAX }) {
                Ok(Some(frame)) => frames.push((tagged.then_some(frame.tag), frame.body)),
                Ok(None) => break,
                Err(_) => return (frames, false),
            }
        }
    }
    (frames, buffer.is_empty())
}

/// Returns `None` if a message is invalid, and otherwise whether its contents determine its length.
fn decode(tag: Option<u8>, body: Bytes) -> Option<bool> {
    let frame = Frame { tag: tag.unwrap_or(0), body };
    match tag {
        None => frame.into_startup().ok().map(|startup| matches!(startup, Startup::Connect { .. })),
        Some(tag::PASSWORD) => {
            let (_, first) = frame.into_sasl_initial().ok()?;
            Exchange::begin(&first, b"salt", 1, "nonce").ok().map(|_| true)
        }
        Some(tag::SYNC | tag::FLUSH | tag::TERMINATE | tag::COPY_DATA | tag::COPY_DONE | tag::COPY_FAIL) => Some(false),
        Some(_) => frame.request().ok().map(|_| true),
    }
}

/// Returns a cancel request, and a startup message that is followed by each kind of message.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let framed = |body: &[u8]| [&(body.len() as u32 + 4).to_be_bytes(), body].concat();
    let startup = framed(b"\0\x03\0\0user\0root\0options\0-c a=b\0\0");
    let messages: [(u8, &[u8]); 9] = [
        (b'p', b"SCRAM-SHA-256\0\0\0\0\x0bn,,n=,r=abc"),
        (b'Q', b"SELECT 1\0"),
        (b'P', b"s\0SELECT $1\0\0\x01\0\0\0\x17"),
        (b'B', b"p\0s\0\0\x01\0\x01\0\x02\xff\xff\xff\xff\0\0\0\x02ab\0\x01\0\0"),
        (b'D', b"Ss\0"),
        (b'E', b"p\0\0\0\0\x01"),
        (b'C', b"Pp\0"),
        (b'd', b"1\n"),
        (b'S', b""),
    ];
    let streams = messages.map(|(tag, body)| [startup.clone(), vec![tag], framed(body)].concat());
    let cancel = framed(b"\x04\xd2\x16\x2e\0\0\0\x01\0\0\0\x02");
    streams.into_iter().chain([cancel]).map(|stream| [vec![3], stream].concat()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_seeds_are_valid_and_their_mutations_violate_no_property() {
        for seed in seeds() {
            assert!(check(&seed), "{}", seed.escape_ascii());
            for (at, byte) in (0..seed.len()).flat_map(|at| [0, 1, 4, b'B', 0x7f, 0xff].map(|byte| (at, byte))) {
                let mut input = seed.clone();
                input[at] = byte;
                let _ = (check(&input), check(&input[..=at]));
            }
        }
    }
}
