//! Keeps the metrics in the code, their reference, the alerting rules, the runbook and the dashboard consistent.
//!
//! These checks only compare names. `make e2e-monitoring` evaluates the rules and the queries with Prometheus.

use std::collections::BTreeSet;

use flotilla_lints::{crate_named, crates, read, source_files};

/// Returns the rest of each line that starts with `prefix`, after its indentation.
fn lines_after<'a>(text: &'a str, prefix: &str) -> Vec<&'a str> {
    text.lines().filter_map(|line| line.trim_start().strip_prefix(prefix)).collect()
}

fn is_metric_name(word: &str) -> bool {
    (word.starts_with("flotilla_") || word.starts_with("process_")) && word.chars().all(is_name_char)
}

fn is_name_char(c: char) -> bool {
    c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_'
}

fn documented() -> BTreeSet<String> {
    let reference = read("docs/reference/metrics.md");
    let mut names = BTreeSet::new();
    for entry in reference.lines().filter_map(|line| line.strip_prefix("- `")) {
        assert!(names.insert(entry.split('`').next().unwrap().to_owned()), "documented twice: {entry}");
    }
    names
}

/// Returns the string literals that are metric names, from `node` and the crates that it depends on.
fn recorded() -> BTreeSet<String> {
    let (node, sql) = (crate_named("node"), crate_named("sql-lite"));
    let dependencies = || node.dependencies.iter().chain(&sql.dependencies);
    let is_in_node = |name: &str| name == node.name.as_str() || dependencies().any(|d| d.name == name);
    let mut names = BTreeSet::new();
    for file in crates().iter().filter(|package| is_in_node(&package.name)).flat_map(source_files) {
        names.extend(read(file).split('"').filter(|part| is_metric_name(part)).map(str::to_owned));
    }
    names
}

#[test]
fn reference_lists_exactly_the_metrics_in_the_code() {
    let (mut recorded, documented) = (recorded(), documented());
    recorded.retain(|name| !name.ends_with('_'));
    // The console reads the buckets of histograms.
    recorded.retain(|name| !name.strip_suffix("_bucket").is_some_and(|histogram| documented.contains(histogram)));
    let (undocumented, unused): (Vec<_>, Vec<_>) =
        (recorded.difference(&documented).collect(), documented.difference(&recorded).collect());
    assert!(undocumented.is_empty(), "add these metrics to docs/reference/metrics.md: {undocumented:?}");
    assert!(unused.is_empty(), "no code records these metrics of docs/reference/metrics.md: {unused:?}");
}

#[test]
fn rules_dashboard_and_guides_name_only_documented_metrics() {
    let documented = documented();
    let files = [
        "deploy/monitoring/alerts.yml",
        "deploy/monitoring/dashboard.json",
        "docs/guides/monitoring.md",
        "docs/guides/runbook.md",
    ];
    for file in files {
        let text = read(file);
        let names: Vec<_> = text.split(|c| !is_name_char(c)).filter(|word| is_metric_name(word)).collect();
        assert!(!names.is_empty(), "{file} names no metric");
        for name in names {
            let histogram = ["_bucket", "_count", "_sum"].iter().find_map(|suffix| name.strip_suffix(suffix));
            assert!(documented.contains(histogram.unwrap_or(name)), "{file} names the unknown metric {name}");
        }
    }
}

#[test]
fn every_alert_has_a_test_and_a_runbook_entry() {
    let rules = read("deploy/monitoring/alerts.yml");
    let alerts = lines_after(&rules, "- alert: ");
    assert!(!alerts.is_empty());
    assert_eq!(lines_after(&read("deploy/monitoring/alerts_test.yml"), "- name: "), alerts);

    let urls: Vec<_> = alerts.iter().map(|alert| format!("docs/guides/runbook.md#{}", alert.to_lowercase())).collect();
    assert_eq!(lines_after(&rules, "runbook_url: "), urls);

    let runbook = read("docs/guides/runbook.md");
    let entries: Vec<_> = runbook.split("\n### ").filter(|entry| entry.starts_with("Flotilla")).collect();
    assert_eq!(entries.iter().map(|entry| entry.lines().next().unwrap()).collect::<Vec<_>>(), alerts);
    for entry in entries {
        for part in ["**Symptom.**", "**Impact.**", "**Diagnosis.**", "**Remedy.**"] {
            assert!(entry.contains(part), "{part} is missing from the runbook entry {entry}");
        }
    }
}
