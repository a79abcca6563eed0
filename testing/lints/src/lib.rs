//! Finds the crates, source files and imports of the workspace, for the checks in `tests/`.
//!
//! Only tests call this crate, so its functions panic if the workspace cannot be read.

pub mod imports;

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use cargo_metadata::{Metadata, MetadataCommand, Package};

static METADATA: LazyLock<Metadata> =
    LazyLock::new(|| MetadataCommand::new().no_deps().exec().expect("cargo metadata failed"));

/// Returns the root directory of the workspace.
pub fn root() -> &'static Path {
    METADATA.workspace_root.as_std_path()
}

/// Returns all crates of the workspace.
pub fn crates() -> &'static [Package] {
    &METADATA.packages
}

/// Returns the workspace crate `flotilla-{name}`.
pub fn crate_named(name: &str) -> &'static Package {
    let found = crates().iter().find(|package| package.name.strip_prefix("flotilla-") == Some(name));
    found.unwrap_or_else(|| panic!("the workspace has no crate flotilla-{name}"))
}

/// Returns the Rust files in the `src` directory of a crate.
pub fn source_files(package: &Package) -> Vec<PathBuf> {
    let files = rust_files(package.manifest_path.with_file_name("src").into());
    assert!(!files.is_empty(), "{} has no files in src", package.name);
    files
}

fn rust_files(path: PathBuf) -> Vec<PathBuf> {
    match path.read_dir() {
        Ok(entries) => entries.flat_map(|entry| rust_files(entry.expect("cannot list sources").path())).collect(),
        Err(_) => Vec::from_iter(path.extension().is_some_and(|extension| extension == "rs").then_some(path)),
    }
}

/// Reads a text file. A relative path starts at [`root`].
pub fn read(path: impl AsRef<Path>) -> String {
    let path = root().join(path);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("cannot read {}: {error}", path.display()))
}
