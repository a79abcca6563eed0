//! `hashtext`, with which applications derive the keys of advisory locks from names.
//!
//! The algorithm is Bob Jenkins's public-domain "lookup3" (2006), with the initial state and the treatment of the last
//! bytes that give PostgreSQL's results on a little-endian machine.

use crate::functions::Function;
use crate::functions::declared::{INT4, INT8, TEXT};

pub(in crate::functions) const FUNCTIONS: &[Function] = &[
    Function::scalar("hashtext", &[TEXT], INT4, |args| Ok((hash(args[0].as_str()?.as_bytes(), 0) as i32).into())),
    Function::scalar("hashtextextended", &[TEXT, INT8], INT8, |args| {
        Ok(hash(args[0].as_str()?.as_bytes(), args[1].as_int()?).into())
    }),
];

fn hash(bytes: &[u8], seed: i64) -> i64 {
    let mut state = [0x9e37_79b9_u32.wrapping_add(bytes.len() as u32).wrapping_add(3_923_095); 3];
    if seed != 0 {
        add(&mut state, [(seed >> 32) as u32, seed as u32, 0]);
        mix(&mut state);
    }
    let (blocks, rest) = bytes.as_chunks::<12>();
    let [a, b, c] = words(rest);
    for block in blocks {
        add(&mut state, words(block));
        mix(&mut state);
    }
    add(&mut state, [a, b, c << 8]);
    for (step, rotation) in [14, 11, 25, 16, 4, 14, 24].into_iter().enumerate() {
        let (target, source) = ((step + 2) % 3, state[(step + 1) % 3]);
        state[target] = (state[target] ^ source).wrapping_sub(source.rotate_left(rotation));
    }
    (u64::from(state[1]) << 32 | u64::from(state[2])).cast_signed()
}

/// Reads up to twelve bytes as three little-endian words.
fn words(bytes: &[u8]) -> [u32; 3] {
    let mut words = [0; 3];
    for (position, byte) in bytes.iter().enumerate() {
        words[position / 4] |= u32::from(*byte) << (8 * (position % 4));
    }
    words
}

fn add(state: &mut [u32; 3], words: [u32; 3]) {
    state.iter_mut().zip(words).for_each(|(sum, word)| *sum = sum.wrapping_add(word));
}

fn mix(state: &mut [u32; 3]) {
    for (step, rotation) in [4, 6, 8, 16, 19, 4].into_iter().enumerate() {
        let (target, next, source) = (step % 3, (step + 1) % 3, (step + 2) % 3);
        state[target] = state[target].wrapping_sub(state[source]) ^ state[source].rotate_left(rotation);
        state[source] = state[source].wrapping_add(state[next]);
    }
}
