//! Progress bars on standard error. They are hidden with `--json`, or if standard error is not a terminal.

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

/// Returns a progress bar if `total_bytes` is known, and otherwise a spinner.
pub(crate) fn bar(total_bytes: Option<u64>, hidden: bool) -> ProgressBar {
    let (bar, template) = match total_bytes {
        Some(bytes) => (ProgressBar::new(bytes), "{bar:30} {percent}% of {total_bytes}, {msg}, {eta} left"),
        None => (ProgressBar::new_spinner(), "{spinner} {msg}, {elapsed}"),
    };
    styled(bar, template, hidden)
}

/// Returns a progress bar whose position runs from 0 to 100.
pub(crate) fn percent_bar(hidden: bool) -> ProgressBar {
    styled(ProgressBar::new(100), "{bar:30} {percent}% {wide_msg}", hidden)
}

/// Returns a progress bar for about `total` rows.
pub(crate) fn rows_bar(total: u64) -> ProgressBar {
    styled(ProgressBar::new(total), "{bar:30} {human_pos} of about {human_len} rows, {eta} left", false)
}

fn styled(bar: ProgressBar, template: &str, hidden: bool) -> ProgressBar {
    // indicatif hides the `stderr` target if it is not a terminal.
    bar.set_draw_target(if hidden { ProgressDrawTarget::hidden() } else { ProgressDrawTarget::stderr() });
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style);
    }
    bar
}
