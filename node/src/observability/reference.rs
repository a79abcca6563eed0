//! The names, types, labels and help texts of all metrics.
//!
//! Their only source is docs/reference/metrics.md, which is compiled into the binary, so the help text cannot differ
//! from the documentation. `testing/lints/tests/monitoring.rs` checks that the page lists exactly the metrics that the
//! code records. An entry is a top-level list item of this form, of which the labels are optional:
//!
//! ```text
//! - `NAME` (TYPE; `LABEL`, `LABEL`): description, which may continue on indented lines.
//! ```

use std::sync::LazyLock;

const REFERENCE: &str = include_str!("../../../docs/reference/metrics.md");

/// All metrics, in the order of the reference.
pub static METRICS: LazyLock<Vec<Metric>> = LazyLock::new(|| entries(REFERENCE).filter_map(Metric::parse).collect());

/// The Prometheus type of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MetricType {
    /// A value that only grows while the process runs.
    Counter,
    /// A value that may rise and fall.
    Gauge,
    /// A distribution, as cumulative buckets.
    Histogram,
}

/// The description of one metric.
#[derive(Debug, PartialEq, Eq)]
pub struct Metric {
    /// The name, without the suffixes that a histogram adds.
    pub name: &'static str,
    /// The type.
    pub metric_type: MetricType,
    /// The names of the labels.
    pub labels: Vec<&'static str>,
    /// The description as one line of plain text.
    pub help: String,
}

impl MetricType {
    /// Returns the name of the type in the reference and in the Prometheus text format.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Histogram => "histogram",
        }
    }
}

impl Metric {
    /// Looks up a metric by name.
    #[must_use]
    pub fn named(name: &str) -> Option<&'static Self> {
        METRICS.iter().find(|metric| metric.name == name)
    }

    /// Parses an entry without its leading hyphen. Returns `None` if it is malformed.
    fn parse(entry: &'static str) -> Option<Self> {
        let (name, rest) = entry.strip_prefix('`')?.split_once("` (")?;
        let (signature, description) = rest.split_once("):")?;
        let (type_name, labels) = signature.split_once(';').unwrap_or((signature, ""));
        let types = [MetricType::Counter, MetricType::Gauge, MetricType::Histogram];
        Some(Self {
            name,
            metric_type: types.into_iter().find(|metric_type| metric_type.name() == type_name)?,
            labels: labels.split('`').skip(1).step_by(2).collect(),
            help: help(description)?,
        })
    }
}

/// Returns the top-level list items of a page, each up to its nested list or the end of its paragraph.
fn entries(page: &str) -> impl Iterator<Item = &str> {
    page.split("\n- ").skip(1).map(|item| {
        let end = ["\n\n", "\n  - "].into_iter().filter_map(|end| item.find(end)).min();
        &item[..end.unwrap_or(item.len())]
    })
}

/// Converts a description from Markdown to plain text. Returns `None` if it is empty.
fn help(description: &str) -> Option<String> {
    let mut text = description.split_whitespace().collect::<Vec<_>>().join(" ").replace('`', "");
    while let Some((before, rest)) = text.split_once("](")
        && let Some((before, label)) = before.rsplit_once('[')
        && let Some((_, after)) = rest.split_once(')')
    {
        text = format!("{before}{label}{after}");
    }
    // Drop the sentence that introduces a nested list, because the list is left out.
    if text.ends_with(':') {
        text.truncate(text.rfind(". ")? + 1);
    }
    let mut chars = text.chars();
    Some(chars.next()?.to_uppercase().chain(chars).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_becomes_plain_text_without_its_nested_list() {
        let page = "# Page\n\n- `a_total` (counter; `x`, `y`): things, as [the\n  guide](b.md#c) says (see `z`). \
                    Label `x`:\n  - `one`: the first.\n- `b` (gauge): more.\n\nText.";
        let metrics: Vec<_> = entries(page).filter_map(Metric::parse).collect();
        let help = "Things, as the guide says (see z).".to_owned();
        assert_eq!(
            metrics[0],
            Metric { name: "a_total", metric_type: MetricType::Counter, labels: vec!["x", "y"], help }
        );
        assert_eq!((metrics[1].labels.len(), metrics[1].help.as_str()), (0, "More."));
    }

    #[test]
    fn every_entry_of_the_reference_is_well_formed() {
        for entry in entries(REFERENCE) {
            let metric = Metric::parse(entry).unwrap_or_else(|| panic!("malformed entry: {entry}"));
            // These are the naming rules of `promtool check metrics`.
            assert_eq!(metric.name.ends_with("_total"), metric.metric_type == MetricType::Counter, "{entry}");
            let reserved = ["_count", "_sum", "_bucket", "_counter", "_gauge", "_histogram", "_ms", "_milliseconds"];
            assert!(!reserved.iter().any(|suffix| metric.name.ends_with(suffix)), "{entry}");
        }
    }
}
