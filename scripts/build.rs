//! The build script of every crate that links RocksDB or builds a program (docs/design/adr/0002-build-profiles.md).

use std::env;

fn main() {
    // A prebuilt RocksDB is a shared library outside the loader's search path, and so is the libstdc++ that it needs.
    // Cargo does not pass linker arguments on to dependent crates, which is why each of them runs this script.
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    if let Ok(directory) = env::var("ROCKSDB_LIB_DIR") {
        println!("cargo::rustc-link-arg=-Wl,-rpath,{directory}");
    }

    // LZ4 and libpg_query each bundle xxHash under the same symbol names. It does not matter which copy the linker
    // keeps: LZ4 uses xxHash only for its frame format, libpg_query only for fingerprints, and Flotilla uses neither.
    println!("cargo::rustc-link-arg=-Wl,--allow-multiple-definition");

    // BOLT needs the relocations to move functions (scripts/lay-out).
    if env::var("CARGO_PKG_NAME").as_deref() == Ok("flotilla-node") {
        println!("cargo::rerun-if-env-changed=FLOTILLA_KEEP_RELOCATIONS");
        if env::var_os("FLOTILLA_KEEP_RELOCATIONS").is_some() {
            println!("cargo::rustc-link-arg=-Wl,--emit-relocs");
        }
    }

    // `debug_assertions` cannot tell the builds apart, because it is off in every profile.
    println!("cargo::rustc-check-cfg=cfg(unoptimised)");
    if matches!(env::var("OPT_LEVEL").as_deref(), Ok("0" | "1")) {
        println!("cargo::rustc-cfg=unoptimised");
    }
}
