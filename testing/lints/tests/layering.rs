//! Enforces the dependency rules between crates of docs/design/architecture.md.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use cargo_metadata::DependencyKind;
use flotilla_lints::{crate_named, crates, read, root, source_files};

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
    ("etcd", &["kv", "system", "types"]),
    ("backup", &["coordination", "etcd", "kv", "placement", "system", "types"]),
    ("sql-types", &["kv", "system", "types"]),
    ("sql-functions", &["kv", "sql-types", "system", "types"]),
    ("sql-planner", &["sql-functions", "sql-types", "system", "types"]),
    ("sql-exec", &["kv", "placement", "sql-functions", "sql-planner", "sql-types", "system", "types"]),
    ("pgoutput", &[]),
    ("sql-replication", &["kv", "pgoutput", "sql-exec", "sql-functions", "sql-types", "system", "types"]),
    (
        "sql-lite",
        &[
            "backup",
            "kv",
            "pgoutput",
            "placement",
            "security",
            "sql-exec",
            "sql-functions",
            "sql-planner",
            "sql-replication",
            "sql-types",
            "system",
            "types",
        ],
    ),
    ("client", &["proto", "security", "types"]),
    ("proxy", &[]),
    ("cli", &["client", "pgoutput", "proto", "proxy", "security", "sql-functions", "types"]),
    (
        "node",
        &[
            "backup",
            "cli",
            "client",
            "coordination",
            "etcd",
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
    (
        "sim",
        &[
            "backup",
            "coordination",
            "etcd",
            "sql-lite",
            "kv",
            "range",
            "placement",
            "storage",
            "system",
            "check",
            "types",
        ],
    ),
    ("sim-tests", &[]),
    ("explore", &["kv", "sim", "sql-lite", "types"]),
    ("bench", &["client", "check", "proxy", "security", "types"]),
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
    ("etcd", &["tokio", "tonic", "rocksdb"]),
    ("backup", &["tokio", "tonic", "rocksdb"]),
    ("sql-types", &["tokio", "tonic", "rocksdb"]),
    ("sql-functions", &["tokio", "tonic", "rocksdb"]),
    ("sql-planner", &["tokio", "tonic", "rocksdb"]),
    ("sql-exec", &["tokio", "tonic", "rocksdb"]),
    ("pgoutput", &["tokio", "tonic", "rocksdb"]),
    ("sql-replication", &["tokio", "tonic", "rocksdb"]),
    ("sql-lite", &["tokio", "tonic", "rocksdb"]),
    ("check", &["tokio", "tonic", "rocksdb"]),
    ("storage", &["tokio", "tonic"]),
];

/// The libraries that the SDK must not depend on with its default features, even indirectly.
const NOT_IN_SDK: &[&str] = &[
    "bytesize",
    "clap",
    "comfy-table",
    "csv",
    "indicatif",
    "postgres-protocol",
    "rcgen",
    "rpassword",
    "rustix",
    "rustyline",
    "serde_json",
    "tempfile",
    "zip",
];

fn normal_dependencies() -> BTreeMap<String, BTreeSet<String>> {
    let names = |package: &cargo_metadata::Package| {
        let normal = package.dependencies.iter().filter(|d| d.kind == DependencyKind::Normal);
        normal.map(|d| d.name.clone()).collect()
    };
    crates().iter().map(|p| (p.name.to_string(), names(p))).collect()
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

#[test]
fn only_the_main_file_of_node_imports_the_cli() {
    let mut files = source_files(crate_named("node"));
    files.retain(|file| read(file).contains("flotilla_cli::") || read(file).contains("flotilla_cli as"));
    assert_eq!(files, [root().join("node/src/main.rs")], "move what the server shares with the CLI to the SDK");
}

/// Returns a line with the name and the features of each crate in a build of the packages that `selection` selects.
/// `cargo metadata` would unify the features of the whole workspace.
fn cargo_tree(selection: &[&str]) -> String {
    let arguments = ["tree", "--locked", "--edges=normal", "--prefix=none", "--format={p} {f}"];
    let output = Command::new(env!("CARGO")).args(arguments).args(selection).current_dir(root()).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn dist_build_cannot_turn_off_safety_rules() {
    let has_switches = |selection: &[&str]| cargo_tree(selection).contains("safety-switches");
    assert!(has_switches(&["--package=flotilla-sim"]), "the feature has another name: update this test");
    let makefile = read("Makefile");
    let (_, selection) = makefile.lines().find_map(|line| line.split_once("cargo build --profile dist ")).unwrap();
    assert!(!has_switches(&Vec::from_iter(selection.split(' '))), "`{selection}` enables the feature safety-switches");
}

#[test]
fn sdk_does_not_depend_on_the_libraries_of_the_cli() {
    let tree = cargo_tree(&["--package=flotilla-client"]);
    let names: BTreeSet<_> = tree.lines().filter_map(|line| line.split(' ').next()).collect();
    assert!(names.contains("hyper"), "the tree lacks the indirect dependencies: {tree}");
    let found: Vec<_> = NOT_IN_SDK.iter().filter(|name| names.contains(*name)).collect();
    assert!(found.is_empty(), "the SDK depends on {found:?}: move the code to cli, or put it behind a feature");
}
