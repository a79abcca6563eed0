#![no_main]

use flotilla_sql_lite::fuzz::sql_text::{BUFFER_BYTES, check, seeds};

libfuzzer_sys::fuzz_target!(init: flotilla_fuzz::init(seeds), |input| flotilla_fuzz::run(check, input, BUFFER_BYTES));
