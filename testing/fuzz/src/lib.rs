//! What all fuzz targets share: the seed corpus and the memory limit (docs/design/testing.md, "Fuzzing").
//!
//! The body of each target is a module `fuzz` next to the decoders that it tests. Its function `seeds` returns valid
//! inputs. Its function `check` panics if an input violates a property, and otherwise returns whether it was valid.

use std::alloc::System;
use std::path::PathBuf;

use cap::Cap;

/// Memory that any input may use, in bytes.
const BASE_BYTES: usize = 256 << 10;
/// Memory that each byte of input may add. An empty protobuf message takes two bytes, but decodes to a struct of
/// several hundred, of which a check holds a few copies.
const BYTES_PER_INPUT_BYTE: usize = 1024;

/// Aborts the process when a limit is exceeded. libFuzzer's `-malloc_limit_mb` works only with a sanitizer.
#[global_allocator]
static ALLOCATOR: Cap<System> = Cap::new(System, usize::MAX);

/// Writes `seeds` to the directory that `FLOTILLA_FUZZ_CORPUS` names, if it is set. Call this before libFuzzer reads
/// the corpus.
pub fn init(seeds: fn() -> Vec<Vec<u8>>) {
    // Printing a backtrace takes more memory than an input may use.
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        limit_memory(usize::MAX);
        report(panic);
    }));
    let Some(corpus) = std::env::var_os("FLOTILLA_FUZZ_CORPUS").map(PathBuf::from) else { return };
    for (number, seed) in seeds().into_iter().enumerate() {
        std::fs::write(corpus.join(format!("seed-{number}")), seed).expect("cannot write to the corpus directory");
    }
}

/// Runs `check` with memory that is proportional to the size of `input`, so that a decoder cannot trust a length field.
/// `buffer_bytes` is the size of a buffer that the decoder may allocate for any input.
pub fn run(check: fn(&[u8]) -> bool, input: &[u8], buffer_bytes: usize) {
    limit_memory(ALLOCATOR.allocated() + BASE_BYTES + buffer_bytes + input.len() * BYTES_PER_INPUT_BYTE);
    check(input);
    limit_memory(usize::MAX);
}

fn limit_memory(bytes: usize) {
    ALLOCATOR.set_limit(bytes).expect("the limit is above the memory in use");
}
