//! Tests which isolation anomalies each isolation level allows, and how it prevents the others. The approach follows
//! Martin Kleppmann's Hermitage (github.com/ept/hermitage), applied to a simulated cluster.
//!
//! Each file in `scripts/` contains one script followed by its expected traces. The table in
//! `docs/reference/isolation.md` is generated from the same runs. After an intended change of behaviour, regenerate
//! both with `UPDATE=1 cargo test --workspace --test sim anomalies` and review the diff.

mod play;
mod script;
mod session;
mod table;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use play::{AUTOCOMMIT, Execution, FIRST_SEED, LEVELS, Level, Pace, SERIALIZABLE, STRICT, UNBUFFERED, play};
use script::{Script, parse};
use table::{ScriptResults, page_with_table};

/// The only anomaly that SERIALIZABLE allows and `strict` prevents.
const CAUSAL_REVERSE: &str = "causal reverse over several keys";

/// Returns all scripts in table order. They are read only once, because `UPDATE=1` rewrites the files.
fn scripts() -> &'static [(PathBuf, Script)] {
    static ALL: OnceLock<Vec<(PathBuf, Script)>> = OnceLock::new();
    ALL.get_or_init(|| {
        let folder = Path::new("tests/anomalies/scripts");
        let mut files: Vec<_> = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).collect();
        files.sort();
        let read = |file: PathBuf| {
            let script = parse(&fs::read_to_string(&file).unwrap());
            (file, script)
        };
        files.into_iter().map(read).collect()
    })
}

/// Runs a script at one isolation level, once for each pace that the script allows.
fn paces(script: &Script, level: Level, seed: u64) -> Vec<(Pace, Execution)> {
    let paces: &[Pace] = if script.no_pauses { &[Pace::NoPauses] } else { &[Pace::NoPauses, Pace::WithPauses] };
    paces.iter().map(|pace| (*pace, play(script, level, *pace, seed))).collect()
}

fn is_possible(paces: &[(Pace, Execution)]) -> bool {
    paces.iter().any(|(_, execution)| execution.possible)
}

/// Returns whether a level guarantees to prevent a script's anomaly. The weaker levels are checked only against the
/// recorded traces and the table.
fn must_prevent(level: Level, script: &Script) -> bool {
    level == STRICT || ([SERIALIZABLE, UNBUFFERED].contains(&level) && script.name != CAUSAL_REVERSE)
}

/// Returns the results of all scripts at all levels. They are computed once and shared by the tests.
fn all() -> &'static [ScriptResults] {
    static ALL: OnceLock<Vec<ScriptResults>> = OnceLock::new();
    ALL.get_or_init(|| {
        let results = |(file, script): &'static (PathBuf, Script)| ScriptResults {
            levels: LEVELS.iter().map(|level| paces(script, *level, FIRST_SEED)).collect(),
            file,
            script,
        };
        scripts().iter().map(results).collect()
    })
}

/// Asserts that a file has the expected contents. If `UPDATE` is set, writes the file instead.
fn assert_file(file: &Path, wanted: &str) {
    if std::env::var_os("UPDATE").is_some() {
        fs::write(file, wanted).unwrap();
        return;
    }
    let found = fs::read_to_string(file).unwrap();
    let differ = found.lines().zip(wanted.lines()).find(|(found, wanted)| found != wanted);
    assert!(
        found == wanted,
        "{} is out of date. First difference (found, expected):\n  {differ:?}\nIf this is intended, run with UPDATE=1 \
         and review the diff. Expected contents:\n{wanted}",
        file.display()
    );
}

#[test]
fn scripts_match_recorded_traces() {
    for results in all() {
        assert_file(results.file, &results.text());
    }
}

#[test]
fn isolation_table_in_docs_is_current() {
    let file = Path::new("../../docs/reference/isolation.md");
    let page = fs::read_to_string(file).unwrap();
    assert_file(file, &page_with_table(&page, all()));
}

#[test]
fn serializable_and_strict_prevent_required_anomalies() {
    for results in all() {
        for (level, paces) in LEVELS.iter().zip(&results.levels) {
            let wrong = must_prevent(*level, results.script) && is_possible(paces);
            assert!(!wrong, "{} at {}:\n{}", results.script.name, level.name, results.text());
        }
    }
}

#[test]
fn buffering_allows_no_further_anomaly() {
    for results in all() {
        for (level, _) in LEVELS.iter().zip(&results.levels).filter(|(_, paces)| is_possible(paces)) {
            let unbuffered = paces(results.script, level.unbuffered(), FIRST_SEED);
            assert!(is_possible(&unbuffered), "{} at {}:\n{}", results.script.name, level.name, results.text());
        }
    }
}

#[test]
fn scripts_detect_their_anomaly_in_autocommit() {
    for (file, script) in scripts() {
        let paces = paces(script, AUTOCOMMIT, FIRST_SEED);
        let traces: Vec<_> = paces.iter().map(|(_, execution)| execution.trace.as_str()).collect();
        assert_eq!(is_possible(&paces), !script.prevented_in_autocommit, "{}:\n{}", file.display(), traces.join("\n"));
    }
}

/// Other seeds vary the message delays and gateways. `ANOMALY_SEEDS` sets their number; the default is 1.
#[test]
fn required_anomalies_are_prevented_with_other_seeds() {
    let seeds = std::env::var("ANOMALY_SEEDS").map_or(1, |seeds| seeds.parse().unwrap());
    for seed in FIRST_SEED + 1..=FIRST_SEED + seeds {
        for (_, script) in scripts() {
            for level in [SERIALIZABLE, STRICT].into_iter().filter(|level| must_prevent(*level, script)) {
                for (_, execution) in paces(script, level, seed) {
                    assert!(
                        !execution.possible,
                        "seed {seed}, {} at {}:\n{}",
                        script.name, level.name, execution.trace
                    );
                }
            }
        }
    }
}
