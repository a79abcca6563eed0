#![no_main]

use flotilla_sql_lite::fuzz::copy_data::{check, seeds};

libfuzzer_sys::fuzz_target!(init: flotilla_fuzz::init(seeds), |input| flotilla_fuzz::run(check, input, 0));
