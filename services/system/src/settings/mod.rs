//! Cluster settings: values that are the same on all nodes and can be changed while the cluster runs.
//!
//! [`SETTINGS`] defines them. The values that an administrator has set are stored together in one record, as text, so a
//! node learns of every change with a single read. A change, its history entry and its event are written in one
//! transaction. A stored name that this version does not know is ignored, and preserved when the record is rewritten.
//!
//! This module only reads and writes. Each node polls [`Overrides::read`] and applies the result.

mod table;
#[cfg(test)]
mod tests;
mod value;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::Router;
use flotilla_types::{Key, NodeId, keys};
use serde::{Deserialize, Serialize};

pub use self::table::{ClusterSettings, SETTINGS, Setting};
use crate::SystemError;
use crate::events::{Event, EventLog};
use crate::records;

/// Number of changes that the history keeps.
const HISTORY_MAX: usize = 200;

fn overrides_key() -> Key {
    keys::system("settings/values")
}

fn history_key() -> Key {
    keys::system("settings/history")
}

/// The stored record: the settings that an administrator has set. All others have their defaults.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Overrides {
    /// The number of changes so far. A reader uses it to discard a result that a newer one has overtaken.
    pub version: u64,
    /// Canonical text by name.
    values: BTreeMap<String, String>,
}

impl Overrides {
    /// Reads the record. This writes nothing and does not wake the system range.
    ///
    /// # Errors
    /// Fails if the system range is unavailable or the record is corrupt.
    pub async fn read(router: &Router, deadline: Duration) -> Result<Self, SystemError> {
        Ok(records::get(router, &overrides_key(), deadline).await?.unwrap_or_default())
    }

    /// Returns the value that was set for `setting`, or `None` if it has its default.
    #[must_use]
    pub fn get(&self, setting: &Setting) -> Option<&str> {
        self.values.get(setting.name).map(String::as_str)
    }

    /// Returns the values of all settings.
    ///
    /// # Errors
    /// Returns `Corrupt` if a stored value cannot be parsed. Falling back to the default would be unsafe: a shorter GC
    /// TTL, for example, deletes data. Setting or resetting the value repairs the record.
    pub fn resolve(&self) -> Result<ClusterSettings, SystemError> {
        let mut settings = ClusterSettings::default();
        for setting in SETTINGS {
            if let Some(text) = self.get(setting) {
                let applied = setting.apply(&mut settings, text);
                applied.map_err(|message| SystemError::Corrupt { key: overrides_key(), message })?;
            }
        }
        Ok(settings)
    }

    /// Applies `assignment`, and returns the change unless it has no effect.
    fn assign(&mut self, assignment: &Assignment, time: u64, node: NodeId) -> Option<Change> {
        let Assignment { setting, value } = assignment;
        let old = match value {
            Some(value) => self.values.insert(setting.name.to_owned(), value.clone()),
            None => self.values.remove(setting.name),
        };
        if old == *value {
            return None;
        }
        self.version += 1;
        Some(Change {
            time,
            node,
            name: setting.name.to_owned(),
            old: old.unwrap_or_else(|| setting.default_value()),
            new: value.clone().unwrap_or_else(|| setting.default_value()),
            reset: value.is_none(),
        })
    }
}

/// A validated request to change one setting.
#[derive(Debug, Clone)]
pub struct Assignment {
    setting: &'static Setting,
    /// The new value in canonical form, or `None` for the default.
    value: Option<String>,
}

impl Assignment {
    /// Returns the request to set `name` to `value`. The setting keeps that value even if its default changes later.
    ///
    /// # Errors
    /// Returns `Invalid` if the name is unknown, or the value is malformed or out of bounds.
    pub fn set(name: &str, value: &str) -> Result<Self, SystemError> {
        let setting = Setting::named(name)?;
        Ok(Self { setting, value: Some(setting.validate(value)?) })
    }

    /// Returns the request to give `name` its default.
    ///
    /// # Errors
    /// Returns `Invalid` if the name is unknown.
    pub fn reset(name: &str) -> Result<Self, SystemError> {
        Ok(Self { setting: Setting::named(name)?, value: None })
    }

    /// Returns the setting to change.
    #[must_use]
    pub const fn setting(&self) -> &'static Setting {
        self.setting
    }
}

/// An entry of the history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// When the change was made, in nanoseconds since the Unix epoch.
    pub time: u64,
    /// The node that made the change.
    pub node: NodeId,
    /// The name of the setting.
    pub name: String,
    /// The value in effect before the change.
    pub old: String,
    /// The value in effect after the change.
    pub new: String,
    /// Whether the setting was reset to its default.
    pub reset: bool,
}

/// Reads the values of all settings. This writes nothing and does not wake the system range.
///
/// # Errors
/// Fails if the system range is unavailable or the record is corrupt.
pub async fn read(router: &Router, deadline: Duration) -> Result<ClusterSettings, SystemError> {
    Overrides::read(router, deadline).await?.resolve()
}

/// Applies `assignments` atomically and in order, and returns the new record. An assignment that changes nothing
/// leaves no trace, so the call can be repeated after an ambiguous error.
///
/// # Errors
/// Fails if the system range is unavailable or a record is corrupt.
pub async fn set(
    router: &Router,
    events: &EventLog,
    assignments: &[Assignment],
    deadline: Duration,
) -> Result<Overrides, SystemError> {
    records::transact(router, deadline, |txn| async move {
        let mut overrides: Overrides = txn.get_for_update(&overrides_key()).await?.unwrap_or_default();
        let mut changes = Vec::new();
        for assignment in assignments {
            changes.extend(overrides.assign(assignment, records::now(router), events.node()));
        }
        if changes.is_empty() {
            return Ok(overrides);
        }
        for Change { name, old, new, reset, .. } in &changes {
            let verb = if *reset { "reset" } else { "changed" };
            events.append(&txn, Event::new("setting.changed", format!("{name} {verb} from {old} to {new}"))).await?;
        }
        let mut history: Vec<Change> = txn.get(&history_key()).await?.unwrap_or_default();
        history.append(&mut changes);
        txn.put(&history_key(), &history[history.len().saturating_sub(HISTORY_MAX)..]).await?;
        txn.put(&overrides_key(), &overrides).await?;
        Ok(overrides)
    })
    .await
}

/// Returns the records of a new cluster that `node` creates at `time` with `assignments` in effect. They become part of
/// the system range's initial state, so the cluster never exists without them.
#[must_use]
pub fn initial_records(assignments: &[Assignment], time: u64, node: NodeId) -> Vec<(Key, Bytes)> {
    let mut overrides = Overrides::default();
    let history: Vec<_> =
        assignments.iter().filter_map(|assignment| overrides.assign(assignment, time, node)).collect();
    if history.is_empty() {
        return Vec::new();
    }
    let records = [(overrides_key(), records::encode(&overrides)), (history_key(), records::encode(&history))];
    records.map(|(key, value)| (key, value.expect("strings and integers have a JSON representation"))).into()
}

/// Returns the last 200 changes, oldest first.
///
/// # Errors
/// Fails if the system range is unavailable or the record is corrupt.
pub async fn history(router: &Router, deadline: Duration) -> Result<Vec<Change>, SystemError> {
    Ok(records::get(router, &history_key(), deadline).await?.unwrap_or_default())
}
