//! STUB
#![allow(unused_variables, unused_imports)]
use crate::context::Environment;
use crate::error::Result;
use crate::value::{Datum, Type};
use bytes::Bytes;

#[derive(Clone, Debug)]
pub(crate) struct CopyOptions {}
impl CopyOptions {
    pub(crate) fn parse(options: &[pg_query::Node]) -> Result<CopyOptions> {
        todo!()
    }
    pub(crate) fn is_binary(&self) -> bool {
        todo!()
    }
    /// Checks the options that depend on the direction or name columns. Call it before the transfer starts.
    pub(crate) fn check_use(&self, is_from: bool, columns: &[(String, Type)]) -> Result<()> {
        todo!()
    }
}
pub(crate) struct CopyDecoder {}
impl CopyDecoder {
    pub(crate) fn new(options: CopyOptions, columns: Vec<(String, Type)>) -> Self {
        todo!()
    }
    pub(crate) fn feed(&mut self, data: &[u8]) -> Result<()> {
        todo!()
    }
    /// Returns the next complete row, with the type modifiers applied. `at_end` says that no more data follows.
    pub(crate) fn next_row(&mut self, at_end: bool, env: &Environment) -> Result<Option<Vec<Datum>>> {
        todo!()
    }
    pub(crate) fn line(&self) -> u64 {
        todo!()
    }
}
pub(crate) struct CopyEncoder {}
impl CopyEncoder {
    pub(crate) fn new(options: CopyOptions, columns: Vec<(String, Type)>) -> Self {
        todo!()
    }
    pub(crate) fn header(&self) -> Option<Bytes> {
        todo!()
    }
    pub(crate) fn row(&self, row: &[Datum], env: &Environment) -> Result<Bytes> {
        todo!()
    }
    pub(crate) fn trailer(&self) -> Option<Bytes> {
        todo!()
    }
}
