//! Checks that the top-level modules of a crate do not import each other in a cycle.

use std::path::Path;

use flotilla_lints::crates;
use flotilla_lints::imports::{Imports, between_modules};
use petgraph::algo::tarjan_scc;
use petgraph::graphmap::DiGraphMap;

/// Describes each import that is part of a cycle.
fn cyclic(imports: &Imports) -> Vec<String> {
    let graph: DiGraphMap<&String, ()> = imports.keys().map(|(from, to)| (from, to)).collect();
    let components = tarjan_scc(&graph);
    imports
        .iter()
        .filter(|((from, to), _)| components.iter().any(|modules| modules.contains(&from) && modules.contains(&to)))
        .map(|((from, to), files)| format!("{from} imports {to} in {files:?}"))
        .collect()
}

#[test]
fn top_level_modules_have_no_import_cycles() {
    let targets = crates().iter().flat_map(|package| &package.targets);
    let roots = targets.filter(|target| target.is_lib() || target.is_bin()).map(|target| target.src_path.as_std_path());
    let imports: Vec<_> = roots.map(|root| between_modules(root, &|file| std::fs::read_to_string(file).ok())).collect();
    assert!(imports.iter().flatten().count() > 10 * crates().len(), "found only these imports: {imports:?}");
    let found: Vec<_> = imports.iter().flat_map(cyclic).collect();
    assert!(found.is_empty(), "move the shared items to a lower module to break these cycles:\n{}", found.join("\n"));
}

/// Returns whether a crate in which the module `b` imports `a` has a cycle, given the source of `a`.
fn has_cycle(a: &str) -> bool {
    let files = [
        ("src/lib.rs", "mod a; mod b; mod c {} pub use b::B; pub(crate) use self::b::{inner::{self, X as Renamed}};"),
        ("src/a.rs", a),
        ("src/a/child.rs", "use super::super::B;"),
        ("src/b/mod.rs", "use crate::a::A;"),
    ];
    let read = |path: &Path| files.iter().find(|(name, _)| path == Path::new(name)).map(|(_, text)| (*text).to_owned());
    !cyclic(&between_modules(Path::new("src/lib.rs"), &read)).is_empty()
}

#[test]
fn every_form_of_import_closes_a_cycle() {
    for source in [
        "use crate::b::B;",
        "use super::b;",
        "use crate::{c::{C, D}, B,};",
        "use crate::Renamed;",
        "use crate::inner::X;",
        "mod child;",
        r#"fn f<'a>() { g('"', '\'', r"\", "//", crate::b::h::<u8>()) }"#,
        "#[cfg(test)] mod tests { const C: char = '{'; } use crate::B;",
    ] {
        assert!(has_cycle(source), "{source}");
    }
}

#[test]
fn tests_comments_and_unrelated_names_close_no_cycle() {
    for source in [
        "use crate::{c::b, c::{B}};",
        "mod inline { use super::b; }",
        "#[cfg(test)] mod child;",
        "#[cfg(test)] pub(crate) mod tests { use crate::B; }",
        r#"const S: &str = "\" crate::B"; // crate::B"#,
    ] {
        assert!(!has_cycle(source), "{source}");
    }
}
