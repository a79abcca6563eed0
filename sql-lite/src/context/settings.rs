//! STUB
#![allow(unused_variables, unused_imports)]
use crate::error::Result;
use crate::value::TimeZone;
use std::time::Duration;
/// The settings of a session, which `SET` changes.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    pub(crate) time_zone: TimeZone,
    pub(crate) extra_float_digits: i32,
    /// Schema names, unquoted. `$user` stands for the user's name.
    pub(crate) search_path: Vec<String>,
}
impl Default for Settings {
    fn default() -> Self {
        Self {
            time_zone: TimeZone::utc().clone(),
            extra_float_digits: 1,
            search_path: vec!["$user".into(), "public".into()],
        }
    }
}
impl Settings {
    /// Returns what `SHOW name` prints, or `None` if there is no such setting.
    pub(crate) fn get(&self, name: &str) -> Option<String> {
        todo!()
    }
}
