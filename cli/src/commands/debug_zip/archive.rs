//! The files of an archive, which are collected in memory and then written at once.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use flotilla_client::Error;
use serde_json::Value;
use zip::write::SimpleFileOptions;
use zip::{CompressionMethod, ZipWriter};

/// The mode of the archive and of the files in it.
const MODE: u32 = 0o600;

/// The files that were collected and the errors of those that were not, both by name.
#[derive(Default)]
pub(super) struct Archive {
    files: BTreeMap<String, String>,
    failures: BTreeMap<String, Error>,
}

impl Archive {
    /// Adds a JSON file, or records its error. An array is written as JSON Lines.
    pub(super) fn add(&mut self, name: impl Into<String>, contents: Result<Value, Error>) {
        match contents {
            Ok(Value::Array(items)) => self.add_text(name, items.iter().map(|item| format!("{item}\n")).collect()),
            Ok(object) => self.add_text(name, format!("{object:#}\n")),
            Err(error) => drop(self.failures.insert(name.into(), error)),
        }
    }

    pub(super) fn add_text(&mut self, name: impl Into<String>, text: String) {
        self.files.insert(name.into(), text);
    }

    pub(super) fn append(&mut self, other: Self) {
        self.files.extend(other.files);
        self.failures.extend(other.failures);
    }

    pub(super) fn file_count(&self) -> usize {
        self.files.len()
    }

    pub(super) const fn failures(&self) -> &BTreeMap<String, Error> {
        &self.failures
    }

    /// Creates the file at `path`. Fails if anything exists there, including a symbolic link.
    pub(super) async fn write(self, path: &Path) -> io::Result<()> {
        let path = path.to_owned();
        let write = move || {
            let file = File::options().write(true).create_new(true).mode(MODE).open(&path)?;
            // A truncated archive is unreadable, and would make the next attempt fail.
            self.compress(file).inspect_err(|_| drop(fs::remove_file(&path)))
        };
        tokio::task::spawn_blocking(write).await?
    }

    fn compress(&self, file: File) -> io::Result<()> {
        let options = SimpleFileOptions::default().compression_method(CompressionMethod::Deflated);
        let mut zip = ZipWriter::new(file);
        for (name, text) in &self.files {
            zip.start_file(format!("debug/{name}"), options.unix_permissions(MODE))?;
            zip.write_all(text.as_bytes())?;
        }
        zip.finish()?.sync_all()
    }
}
