#![no_main]

use flotilla_range::snapshot::fuzz::{BUFFER_BYTES, check, seeds};

libfuzzer_sys::fuzz_target!(init: flotilla_fuzz::init(seeds), |input| flotilla_fuzz::run(check, input, BUFFER_BYTES));
