//! The functions that list the values of an enum (PostgreSQL manual, section 9.10).

use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::schema::{Label, Oid};
use flotilla_sql_types::value::Datum;

use super::declared::{ARRAY, ENUM};
use super::{Args, Function};

pub(super) const FUNCTIONS: &[Function] = &[
    Function::scalar("enum_first", &[ENUM], ENUM, |args| end(args, labels(args)?.first())).stable().called_on_null(),
    Function::scalar("enum_last", &[ENUM], ENUM, |args| end(args, labels(args)?.last())).stable().called_on_null(),
    Function::scalar("enum_range", &[ENUM], ARRAY, |args| range(args, &Datum::Null, &Datum::Null))
        .stable()
        .called_on_null(),
    Function::scalar("enum_range", &[ENUM, ENUM], ARRAY, |args| range(args, &args[0], &args[1]))
        .stable()
        .called_on_null(),
];

/// Returns the labels of the type of the first argument.
fn labels(args: Args<'_>) -> Result<&[Label]> {
    Ok(args.env.user_type(Oid(args.types[0].oid()))?.labels())
}

fn value(args: Args<'_>, label: &Label) -> Result<Datum> {
    args.env.value_of_label(args.types[0].oid(), label).map(Datum::Enum)
}

fn end(args: Args<'_>, label: Option<&Label>) -> Result<Datum> {
    let name = || args.types[0].name(args.env);
    value(args, label.ok_or_else(|| error!(OBJECT_NOT_IN_PREREQUISITE_STATE, "enum {} contains no values", name()))?)
}

/// Returns the values from `lower` to `upper`, of which NULL is no bound.
fn range(args: Args<'_>, lower: &Datum, upper: &Datum) -> Result<Datum> {
    let [lower, upper] = [lower, upper].map(|bound| (!bound.is_null()).then(|| bound.as_enum()).transpose());
    let (lower, upper, labels) = (lower?, upper?, labels(args)?);
    let start = lower.map_or(0, |lower| labels.partition_point(|label| label.key.as_str() < lower.key()));
    let end = upper.map_or(labels.len(), |upper| labels.partition_point(|label| label.key.as_str() <= upper.key()));
    let values = labels.get(start..end).unwrap_or_default().iter().map(|label| value(args, label));
    values.collect::<Result<_>>().map(Datum::array)
}
