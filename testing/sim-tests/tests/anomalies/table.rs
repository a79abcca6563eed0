//! Formats the results: the traces in each script file, and the table in `docs/reference/isolation.md`.

use std::collections::BTreeSet;
use std::path::Path;

use super::play::{Execution, LEVELS, Pace};
use super::script::{Script, TRACES};

/// Markers that delimit the generated table in the page.
const BEGIN: &str = "<!-- anomalies -->";
const END: &str = "<!-- /anomalies -->";

/// A script and its results, by isolation level and pace.
pub(crate) struct ScriptResults {
    pub(crate) file: &'static Path,
    pub(crate) script: &'static Script,
    pub(crate) levels: Vec<Vec<(Pace, Execution)>>,
}

impl ScriptResults {
    /// Returns the expected contents of the script file: the script, then its traces. Identical traces are merged.
    pub(crate) fn text(&self) -> String {
        let mut groups: Vec<(Vec<String>, &Execution)> = Vec::new();
        for (level, paces) in LEVELS.iter().zip(&self.levels) {
            let same = paces.iter().all(|(_, execution)| *execution == paces[0].1);
            for (pace, execution) in paces.iter().take(if same { 1 } else { paces.len() }) {
                let pace = match pace {
                    _ if same => "",
                    Pace::NoPauses => " without pauses",
                    Pace::WithPauses => " with pauses",
                };
                let name = format!("{}{pace}", level.name);
                match groups.iter_mut().find(|(_, other)| *other == execution) {
                    Some((names, _)) => names.push(name),
                    None => groups.push((vec![name], execution)),
                }
            }
        }
        let mut text = format!("{}\n\n{TRACES}\n", self.script.head);
        for (names, execution) in groups {
            let verdict = if execution.possible { "possible" } else { "prevented" };
            text.push_str(&format!("{}: {verdict}\n{}\n", names.join(", "), execution.trace));
        }
        format!("{}\n", text.trim_end())
    }

    fn row(&self) -> String {
        let cells: Vec<_> = self.levels.iter().map(|paces| cell(paces)).collect();
        format!("| {} | {} |\n", self.script.name, cells.join(" | "))
    }
}

/// Formats a table cell: `possible` if the anomaly occurred at any pace, otherwise the mechanisms that prevented it.
fn cell(paces: &[(Pace, Execution)]) -> String {
    if paces.iter().any(|(_, execution)| execution.possible) {
        return "**possible**".to_owned();
    }
    let mechanisms = |execution: &Execution| {
        let words: Vec<_> = execution.mechanisms.iter().copied().collect();
        if words.is_empty() { "version".to_owned() } else { words.join(" + ") }
    };
    let all: BTreeSet<_> = paces.iter().map(|(_, execution)| mechanisms(execution)).collect();
    format!("– {}", all.into_iter().collect::<Vec<_>>().join(" / "))
}

/// Returns `page` with the table between the markers regenerated.
pub(crate) fn page_with_table(page: &str, all: &[ScriptResults]) -> String {
    let (before, rest) = page.split_once(BEGIN).expect("the page lacks the table's start marker");
    let (_, after) = rest.split_once(END).expect("the page lacks the table's end marker");
    let names: Vec<_> = LEVELS.iter().map(|level| level.name).collect();
    let mut table = format!("| anomaly | {} |\n|---{}|\n", names.join(" | "), "|---".repeat(LEVELS.len()));
    for results in all {
        table.push_str(&results.row());
    }
    format!("{before}{BEGIN}\n{table}{END}{after}")
}
