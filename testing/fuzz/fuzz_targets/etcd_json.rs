#![no_main]

use flotilla_node::etcd_fuzz::{check, seeds};

fn init() {
    flotilla_fuzz::init(seeds);
    // The first request decodes the protobuf descriptors, which must not count against the memory limit of an input.
    assert!(check(&seeds()[0]), "the first seed is invalid");
}

libfuzzer_sys::fuzz_target!(init: init(), |input| flotilla_fuzz::run(check, input, 0));
