#![no_main]

use flotilla_pgoutput::fuzz::{check, seeds};

libfuzzer_sys::fuzz_target!(init: flotilla_fuzz::init(seeds), |input| flotilla_fuzz::run(check, input, 0));
