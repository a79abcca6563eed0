//! Converts rows in the slots to the keys and values of hash tables and sorters, and back.

use flotilla_sql_functions::context::{ChargedBytes, WorkMeter};
use flotilla_sql_planner::plan::{SortKey, Var};
use flotilla_sql_types::codec::{read_datum, write_datum, write_sort_key};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::Datum;

use super::Runtime;

/// The buffers for one record.
pub(super) struct Encoder {
    pub(super) key: ChargedBytes,
    pub(super) value: ChargedBytes,
    work: WorkMeter,
}

impl Encoder {
    pub(super) fn new(runtime: &Runtime<'_>) -> Self {
        let (memory, work) = (runtime.memory(), runtime.env().work.clone());
        Self { key: ChargedBytes::new(memory), value: ChargedBytes::new(memory), work }
    }

    /// Starts a record.
    pub(super) fn clear(&mut self) {
        self.key.clear();
        self.value.clear();
    }

    /// Frees the buffers if they are large.
    pub(super) fn release(&mut self) {
        self.key.release();
        self.value.release();
    }

    /// Starts a record whose key is the current values of `vars`, in ascending order.
    pub(super) fn start(&mut self, vars: &[Var], runtime: &Runtime<'_>) -> Result<()> {
        self.clear();
        vars.iter().try_for_each(|var| self.add_key(runtime.get(*var)))
    }

    /// Appends a column in ascending order to the key.
    pub(super) fn add_key(&mut self, value: &Datum) -> Result<()> {
        self.work.add(value.work_steps());
        write_sort_key(value, false, false, &mut self.key)
    }

    /// Appends the current values of `keys` to the key.
    pub(super) fn add_sort_keys(&mut self, keys: &[SortKey], runtime: &Runtime<'_>) -> Result<()> {
        keys.iter().try_for_each(|key| {
            let value = runtime.get(key.var);
            self.work.add(value.work_steps());
            write_sort_key(value, key.descending, key.nulls_first, &mut self.key)
        })
    }

    pub(super) fn add_value(&mut self, value: &Datum) -> Result<()> {
        self.work.add(value.work_steps());
        write_datum(value, &mut self.value)
    }

    /// Appends the current values of `vars` to the value.
    pub(super) fn add_values(&mut self, vars: &[Var], runtime: &Runtime<'_>) -> Result<()> {
        vars.iter().try_for_each(|var| self.add_value(runtime.get(*var)))
    }
}

/// Writes the first values of `bytes` to the slots of `vars`.
pub(super) fn decode_into(mut bytes: &[u8], vars: &[Var], runtime: &mut Runtime<'_>) -> Result<()> {
    runtime.env().work.add(bytes.len());
    for var in vars {
        runtime.set(*var, read_datum(&mut bytes, runtime.env())?)?;
    }
    Ok(())
}
