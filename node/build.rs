//! Lets a program link both LZ4 and libpg_query, each of which bundles xxHash under the same symbol names.
//!
//! It does not matter which copy the linker keeps. LZ4 uses xxHash only for its frame format, and libpg_query only for
//! fingerprints, and Flotilla uses neither. The simulator and the fuzz targets share this script.

fn main() {
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    println!("cargo::rustc-link-arg=-Wl,--allow-multiple-definition");
}
