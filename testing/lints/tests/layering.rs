//! Enforces the dependency rules of docs/design/architecture.md, between crates and between the modules of a crate.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use cargo_metadata::{DependencyKind, MetadataCommand};
use petgraph::algo::tarjan_scc;
use petgraph::graphmap::DiGraphMap;

/// For each workspace crate, the workspace crates that it may depend on.
const ALLOWED: &[(&str, &[&str])] = &[
    ("types", &[]),
    ("proto", &["types"]),
    ("storage", &["types"]),
    ("range", &["storage", "types"]),
    ("placement", &["types"]),
    ("kv", &["types"]),
    ("security", &[]),
    ("system", &["kv", "placement", "security", "types"]),
    ("coordination", &["kv", "types"]),
    ("backup", &["coordination", "kv", "placement", "system", "types"]),
    ("sql-lite", &["backup", "kv", "placement", "security", "system", "types"]),
    ("client", &["proto", "security", "types"]),
    ("cli", &["client", "proto", "security", "sql-lite", "types"]),
    (
        "node",
        &[
            "backup",
            "cli",
            "client",
            "coordination",
            "kv",
            "placement",
            "proto",
            "range",
            "security",
            "sql-lite",
            "storage",
            "system",
            "types",
        ],
    ),
    ("check", &[]),
    ("sim", &["backup", "coordination", "sql-lite", "kv", "range", "placement", "storage", "system", "check", "types"]),
    ("bench", &["client", "check", "security", "types"]),
    ("lints", &[]),
];

/// For each crate that must stay free of I/O or of an async runtime, the dependencies that would introduce them.
const BANNED: &[(&str, &[&str])] = &[
    ("types", &["tokio", "tonic", "rocksdb"]),
    ("range", &["tokio", "tonic", "rocksdb", "raft-engine"]),
    ("placement", &["tokio", "tonic", "rocksdb"]),
    ("kv", &["tokio", "tonic", "rocksdb"]),
    ("security", &["tokio", "tonic", "rocksdb"]),
    ("system", &["tokio", "tonic", "rocksdb"]),
    ("coordination", &["tokio", "tonic", "rocksdb"]),
    ("backup", &["tokio", "tonic", "rocksdb"]),
    ("sql-lite", &["tokio", "tonic", "rocksdb"]),
    ("check", &["tokio", "tonic", "rocksdb"]),
    ("storage", &["tokio", "tonic"]),
];

fn normal_dependencies() -> BTreeMap<String, BTreeSet<String>> {
    let metadata = MetadataCommand::new().no_deps().exec().expect("cargo metadata failed");
    let names = |package: &cargo_metadata::Package| {
        let normal = package.dependencies.iter().filter(|d| d.kind == DependencyKind::Normal);
        normal.map(|d| d.name.clone()).collect()
    };
    metadata.packages.iter().map(|p| (p.name.to_string(), names(p))).collect()
}

#[test]
fn crates_depend_only_on_allowed_crates() {
    let packages = normal_dependencies();
    let allowed: BTreeMap<_, _> = ALLOWED.iter().map(|(from, to)| (format!("flotilla-{from}"), *to)).collect();
    for (package, dependencies) in &packages {
        let targets = allowed
            .get(package)
            .unwrap_or_else(|| panic!("{package} is not listed in ALLOWED: add it with its dependencies"));
        for dependency in dependencies.iter().filter_map(|d| d.strip_prefix("flotilla-")) {
            assert!(targets.contains(&dependency), "{package} must not depend on flotilla-{dependency}");
        }
    }
}

#[test]
fn pure_crates_have_no_io_dependencies() {
    let packages = normal_dependencies();
    for (package, banned) in BANNED {
        let dependencies = packages.get(&format!("flotilla-{package}"));
        let dependencies = dependencies.unwrap_or_else(|| panic!("{package} no longer exists: remove it from BANNED"));
        for name in *banned {
            assert!(!dependencies.contains(*name), "{package} must not depend on {name}");
        }
    }
}

/// Returns the Rust files at or below `path`, except test modules.
fn source_files(path: &Path) -> Vec<PathBuf> {
    if path.file_stem().is_some_and(|stem| stem == "tests") {
        return Vec::new();
    }
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flat_map(|entry| source_files(&entry.expect("cannot list sources").path())).collect(),
        Err(_) => vec![path.to_owned()],
    }
}

/// Returns the code of a file without comment lines and without its inline test module.
fn code_of(file: &Path) -> String {
    let text = std::fs::read_to_string(file).expect("cannot read a source file");
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let code = code.split("#[cfg(test)]\npub(crate) mod tests {").next().unwrap_or_default();
    code.lines().filter(|line| !line.trim_start().starts_with("//")).collect()
}

fn identifiers(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

/// Returns the imports between the top-level modules of a crate. An import of a name that the crate root re-exports
/// counts as an import of the module that defines it.
fn module_imports(src: &Path) -> BTreeSet<(String, String)> {
    let root = code_of(
        &["lib.rs", "main.rs"]
            .map(|name| src.join(name))
            .into_iter()
            .find(|file| file.exists())
            .expect("no crate root"),
    );
    let mut defined_in = BTreeMap::new();
    for export in root.split(';').filter_map(|item| item.trim().strip_prefix("pub use ")) {
        let module = identifiers(export).next().unwrap_or_default();
        defined_in.extend(identifiers(export).map(|name| (name, module)));
    }
    let mut imports = BTreeSet::new();
    for file in source_files(src) {
        let path = file.strip_prefix(src).expect("the file is below src").to_string_lossy().into_owned();
        let from = identifiers(&path).next().unwrap_or_default();
        for rest in code_of(&file).split("crate::").skip(1) {
            let names: Vec<_> = match rest.strip_prefix('{') {
                Some(group) => identifiers(group.split(';').next().unwrap_or_default()).collect(),
                None => identifiers(rest).take(1).collect(),
            };
            let modules = names.into_iter().map(|name| defined_in.get(name).copied().unwrap_or(name));
            imports.extend(modules.map(|to| (from.to_owned(), to.to_owned())));
        }
    }
    imports
}

#[test]
fn top_level_modules_have_no_import_cycles() {
    for name in ["range", "client", "bench"] {
        let imports = module_imports(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(name).join("src"));
        assert!(imports.len() > 10, "found only these imports in {name}: {imports:?}");
        let graph: DiGraphMap<&str, ()> = imports.iter().map(|(from, to)| (from.as_str(), to.as_str())).collect();
        let cycles: Vec<_> = tarjan_scc(&graph).into_iter().filter(|modules| modules.len() > 1).collect();
        assert!(cycles.is_empty(), "these modules of {name} import each other: {cycles:?}");
    }
}
