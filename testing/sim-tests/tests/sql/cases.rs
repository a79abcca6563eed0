//! Runs the sqllogictest files of `sql-lite/cases`, each in a new cluster. `CASES=name` selects files by their name.

use std::path::Path;
use std::sync::Arc;

use flotilla_sim::SMALL_THRESHOLDS;
use flotilla_sql_lite::{Output, SqlError};
use parking_lot::Mutex;
use sqllogictest::{DB, DBOutput, DefaultColumnType, Runner};

use super::harness::{Connection, SqlCluster, with_stack};

struct Database {
    cluster: Arc<Mutex<SqlCluster>>,
    connection: Connection,
}

impl DB for Database {
    type Error = SqlError;
    type ColumnType = DefaultColumnType;

    fn run(&mut self, sql: &str) -> Result<DBOutput<DefaultColumnType>, SqlError> {
        let client = self.cluster.lock().try_run(&self.connection, sql)?;
        let columns = client.output.iter().rev().find_map(|message| match message {
            Output::RowDescription(columns) => Some(columns.len()),
            _ => None,
        });
        let Some(columns) = columns else {
            let count = client.tag().and_then(|tag| tag.rsplit(' ').next()?.parse().ok());
            return Ok(DBOutput::StatementComplete(count.unwrap_or(0)));
        };
        let mut rows = client.rows();
        rows.iter_mut().flatten().filter(|value| value.is_empty()).for_each(|value| *value = "(empty)".to_owned());
        Ok(DBOutput::Rows { types: vec![DefaultColumnType::Any; columns], rows })
    }

    fn engine_name(&self) -> &'static str {
        "flotilla"
    }

    fn error_sql_state(error: &SqlError) -> Option<String> {
        Some(error.state.code().to_owned())
    }
}

/// Returns a description of each record that fails in sessions with `settings`.
fn failures_of(file: &Path, settings: &'static [(&str, &str)]) -> Vec<String> {
    let cluster = Arc::new(Mutex::new(SqlCluster::new(1)));
    let mut nodes = (1..=3).cycle();
    let mut runner = Runner::new(move || {
        let connection = cluster.lock().connect_with_settings(nodes.next().unwrap(), settings);
        std::future::ready(Ok(Database { cluster: Arc::clone(&cluster), connection }))
    });
    let records = sqllogictest::parse_file(file).unwrap();
    records.into_iter().filter_map(|record| Some(runner.run(record).err()?.display(false).to_string())).collect()
}

/// Divides the files among the named tests, which can then run in parallel.
macro_rules! tests {
    ($settings:expr, $($name:ident = $part:literal),+) => {$(
        #[test]
        fn $name() {
            run_files($settings, $part);
        }
    )+};
}

const PARTS: usize = 3;

tests!(&[], usual_paths_0 = 0, usual_paths_1 = 1, usual_paths_2 = 2);
tests!(&SMALL_THRESHOLDS, paths_for_many_rows_0 = 0, paths_for_many_rows_1 = 1, paths_for_many_rows_2 = 2);

fn run_files(settings: &'static [(&str, &str)], part: usize) {
    with_stack(|| {
        let folder = Path::new("../../sql-lite/cases");
        let selected = std::env::var("CASES").unwrap_or_default();
        let mut files: Vec<_> = folder.read_dir().unwrap().map(|entry| entry.unwrap().path()).collect();
        files.retain(|file| file.is_file() && file.file_name().unwrap().to_string_lossy().contains(&selected));
        files.sort();
        assert!(!files.is_empty(), "no file in {} matches {selected:?}", folder.display());
        let failures: Vec<_> =
            files.iter().skip(part).step_by(PARTS).flat_map(|file| failures_of(file, settings)).collect();
        assert!(failures.is_empty(), "{}\n{} records failed", failures.join("\n"), failures.len());
    });
}
