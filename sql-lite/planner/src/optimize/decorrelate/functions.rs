//! The functions that only decorrelated subqueries call. SQL has no names for them.

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::{Accumulator, Args, Body, Declared, Function, Volatility, states};
use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::value::Datum;

/// An aggregate that returns its first argument, even if that is NULL.
pub(super) static FIRST: Function = Function {
    name: "first",
    parameters: &[Declared::Any],
    is_variadic: false,
    result: Declared::Any,
    columns: &[],
    is_strict: false,
    volatility: Volatility::Immutable,
    body: Body::Aggregate(|| states(|| First(None))),
    stages: None,
    extension: None,
    is_for_ascii: false,
    is_ordered_set: false,
};

/// Fails as a scalar subquery with several rows does.
pub(super) static TOO_MANY_ROWS: Function = Function {
    name: "too_many_rows",
    parameters: &[],
    is_variadic: false,
    result: Declared::Any,
    columns: &[],
    is_strict: false,
    volatility: Volatility::Stable,
    body: Body::Scalar(|_| {
        Err(error!(CARDINALITY_VIOLATION, "more than one row returned by a subquery used as an expression"))
    }),
    stages: None,
    extension: None,
    is_for_ascii: false,
    is_ordered_set: false,
};

/// The value and its size in bytes.
struct First(Option<(Datum, usize)>);

impl Accumulator for First {
    fn add(&mut self, args: Args<'_>) -> Result<()> {
        self.0.get_or_insert_with(|| (args[0].clone(), args[0].size_bytes()));
        Ok(())
    }

    fn result(&self, _: &Environment) -> Result<Datum> {
        Ok(self.0.as_ref().map_or(Datum::Null, |(value, _)| value.clone()))
    }

    fn size_bytes(&self) -> usize {
        size_of::<Self>() + self.0.as_ref().map_or(0, |(_, bytes)| *bytes)
    }
}
