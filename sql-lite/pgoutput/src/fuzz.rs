//! The body of the fuzz target `pgoutput`.

use bytes::Bytes;

use crate::{Feedback, ServerMessage};

/// Decodes `data` as a message of either direction, and returns whether it is one.
///
/// # Panics
/// Panics if a message that was decoded does not survive being encoded and decoded again.
pub fn check(data: &[u8]) -> bool {
    let data = Bytes::copy_from_slice(data);
    let message = ServerMessage::decode(data.clone()).map(|it| assert_eq!(ServerMessage::decode(it.encode()), Ok(it)));
    let feedback = Feedback::decode(data).map(|it| assert_eq!(Feedback::decode(it.encode()), Ok(it)));
    message.or(feedback).is_ok()
}

/// Returns valid messages of all kinds.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    const LSN: &[u8] = b"\0\0\0\0\x01\x52\x3f\x10";
    const TIME: &[u8] = b"\0\x03\x07\x2a\x5e\x11\x20\x40";
    const TABLE: &[u8] = b"\0\0\x40\0";
    const ROW: &[u8] = b"\0\x03t\0\0\0\x0242nu";
    let payloads: [&[&[u8]]; 11] = [
        &[b"B", LSN, TIME, b"\0\0\x02\xe1"],
        &[b"C\0", LSN, LSN, TIME],
        &[b"O", LSN, b"pg_16390\0"],
        &[b"R", TABLE, b"public\0t\0d\0\x01\x01id\0\0\0\0\x17\xff\xff\xff\xff"],
        &[b"Y\0\0\x40\x01public\0mood\0"],
        &[b"I", TABLE, b"N", ROW],
        &[b"U", TABLE, b"N", ROW],
        &[b"U", TABLE, b"O", ROW, b"N", ROW],
        &[b"D", TABLE, b"K", ROW],
        &[b"T\0\0\0\x02\x01", TABLE, TABLE],
        &[b"M\x01", LSN, b"prefix\0\0\0\0\x01x"],
    ];
    let data = payloads.map(|payload| [b"w", LSN, LSN, TIME, &payload.concat()].concat());
    data.into_iter().chain([[b"k", LSN, TIME, b"\x01"].concat(), [b"r", LSN, LSN, LSN, TIME, b"\0"].concat()]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_are_encoded_again_exactly_and_none_of_their_prefixes_is_a_message() {
        let encode_again = |data: Bytes| {
            let feedback = || Feedback::decode(data.clone()).map(|it| it.encode());
            ServerMessage::decode(data.clone()).map(|it| it.encode()).or_else(|_| feedback()).ok()
        };
        for seed in seeds().into_iter().map(Bytes::from) {
            assert_eq!(encode_again(seed.clone()), Some(seed.clone()));
            assert!((0..seed.len()).all(|length| encode_again(seed.slice(..length)).is_none()));
        }
    }

    #[test]
    fn changed_bytes_cause_no_panic() {
        for seed in seeds() {
            for (position, byte) in (0..seed.len()).flat_map(|at| [0, b'K', b'N', 0xff].map(|byte| (at, byte))) {
                let mut data = seed.clone();
                data[position] = byte;
                check(&data);
            }
        }
    }
}
