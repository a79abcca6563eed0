//! Checks that every log message is constant up to its first colon or semicolon. `flotilla debug zip` does not redact
//! that part (node/src/observability/recent.rs).

use flotilla_lints::{crates, read, source_files};

/// The macros of `tracing` that can log at INFO or above.
const MACROS: [&str; 4] = ["info", "warn", "error", "event"];

/// Returns the first argument that is a string literal, given the source text after a macro's opening parenthesis.
fn format_string(arguments: &str) -> Option<&str> {
    let mut depth = 0;
    let mut parts = arguments.split('"');
    while let (Some(code), Some(literal)) = (parts.next(), parts.next()) {
        for c in code.chars() {
            depth += i32::from(c == '(') - i32::from(c == ')');
            if depth < 0 {
                return None;
            }
        }
        if depth == 0 && code.trim_end().chars().last().is_none_or(|last| last == ',') {
            return Some(literal);
        }
    }
    None
}

/// Returns whether the message starts with text in which only constants, such as `{LIMIT}`, are interpolated.
fn has_constant_summary(arguments: &str) -> bool {
    let summary = format_string(arguments).and_then(|format| format.split([':', ';']).next());
    summary.is_some_and(|summary| {
        let mut placeholders = summary.split('{').skip(1);
        placeholders.all(|rest| rest.starts_with(char::is_uppercase) && rest.contains('}'))
    })
}

/// Returns the beginning of each statement in `source` that breaks the rule, or that would hide a macro from it.
fn violations(source: &str) -> Vec<String> {
    let source = source.replace("\\\"", "'");
    let imports = source.split("use tracing::").skip(1).filter_map(|rest| rest.split(';').next());
    let imports = imports.filter(|names| names.split(|c: char| "{}, \n".contains(c)).any(|n| MACROS.contains(&n)));
    let calls = MACROS.map(|name| format!("tracing::{name}!("));
    let statements = calls.iter().flat_map(|call| source.split(call).skip(1));
    let statements = statements.filter(|arguments| !has_constant_summary(arguments));
    statements.chain(imports).map(|rest| rest.chars().take(100).collect()).collect()
}

#[test]
fn rule_accepts_only_constant_summaries() {
    for accepted in [r#"warn!(%error, kind = "a", "cannot split: {key}")"#, r#"info!(n = f(1, "{x}"), "at {MAX}")"#] {
        assert_eq!(violations(&format!("tracing::{accepted}")), [""; 0]);
    }
    for rejected in [r#"warn!("split at {key}")"#, r#"info!("{:?}", key)"#, r#"error!(%message); f(1, "a")"#] {
        assert_eq!(violations(&format!("tracing::{rejected}")).len(), 1, "{rejected}");
    }
    assert_eq!(violations("use tracing::{Level, warn};").len(), 1);
}

#[test]
fn log_messages_start_with_a_constant() {
    let with_sources = crates().iter().filter(|package| package.targets.iter().any(|it| it.is_lib() || it.is_bin()));
    let files: Vec<_> = with_sources.flat_map(source_files).collect();
    assert!(!files.is_empty());
    let found = files.iter().map(|file| (file, violations(&read(file))));
    let found: Vec<_> = found.filter(|(_, violations)| !violations.is_empty()).collect();
    assert!(found.is_empty(), "call `tracing::info!` by its path, and put data in fields or after a colon: {found:#?}");
}
