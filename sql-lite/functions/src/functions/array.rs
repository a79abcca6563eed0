//! Functions on one-dimensional arrays, and series (PostgreSQL manual, sections 9.19 and 9.25).

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;

use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::value::{Array, Datum, Field, FormatContext, Numeric, Type, to_text};

use super::declared::*;
use super::limit::{WorkLimit, append, checked, collect_values};
use super::{Args, Declared, Function, RowSet};

const INT4_ARRAY: Declared = Declared::Exact(Type::INT4.array());

pub(super) const FUNCTIONS: &[Function] = &[
    Function::scalar("||", &[ARRAY, ARRAY], ARRAY, concatenate).called_on_null(),
    Function::scalar("||", &[ARRAY, ELEMENT], ARRAY, push_back).called_on_null(),
    Function::scalar("||", &[ELEMENT, ARRAY], ARRAY, push_front).called_on_null(),
    Function::scalar("array_cat", &[ARRAY, ARRAY], ARRAY, concatenate).called_on_null(),
    Function::scalar("array_append", &[ARRAY, ELEMENT], ARRAY, push_back).called_on_null(),
    Function::scalar("array_prepend", &[ELEMENT, ARRAY], ARRAY, push_front).called_on_null(),
    Function::scalar("@>", &[ARRAY, ARRAY], BOOL, |args| contains(args, &args[0], &args[1])),
    Function::scalar("<@", &[ARRAY, ARRAY], BOOL, |args| contains(args, &args[1], &args[0])),
    Function::scalar("&&", &[ARRAY, ARRAY], BOOL, overlaps),
    Function::scalar("array_length", &[ARRAY, INT4], INT4, |args| measure(args, |range| range.end - range.start)),
    Function::scalar("array_lower", &[ARRAY, INT4], INT4, |args| measure(args, |range| range.start)),
    Function::scalar("array_upper", &[ARRAY, INT4], INT4, |args| measure(args, |range| range.end - 1)),
    Function::scalar("array_ndims", &[ARRAY], INT4, |args| measure(args, |_| 1)),
    Function::scalar("array_dims", &[ARRAY], TEXT, dimensions),
    Function::scalar("cardinality", &[ARRAY], INT4, |args| Ok(Datum::Int(elements(&args[0])?.len() as i64))),
    Function::scalar("array_remove", &[ARRAY, ELEMENT], ARRAY, replace).called_on_null(),
    Function::scalar("array_replace", &[ARRAY, ELEMENT, ELEMENT], ARRAY, replace).called_on_null(),
    Function::scalar("array_position", &[ARRAY, ELEMENT], INT4, position).called_on_null(),
    Function::scalar("array_position", &[ARRAY, ELEMENT, INT4], INT4, position).called_on_null(),
    Function::scalar("array_positions", &[ARRAY, ELEMENT], INT4_ARRAY, positions).called_on_null(),
    Function::scalar("array_fill", &[ELEMENT, INT4_ARRAY], ARRAY, fill).called_on_null(),
    Function::scalar("array_fill", &[ELEMENT, INT4_ARRAY, INT4_ARRAY], ARRAY, fill).called_on_null(),
    Function::scalar("trim_array", &[ARRAY, INT4], ARRAY, trim),
    Function::scalar("array_to_string", &[ARRAY, TEXT], TEXT, to_string).stable(),
    Function::scalar("array_to_string", &[ARRAY, TEXT, TEXT], TEXT, to_string).stable().called_on_null(),
    Function::set("unnest", &[ARRAY], ELEMENT, |args| Ok(Box::new(shared_elements(&args[0])?.map(Ok)))),
    Function::set("_pg_expandarray", &[ARRAY], RECORD, expand).with_columns(&[("x", ELEMENT), ("n", INT4)]),
    Function::set("generate_subscripts", &[ARRAY, INT4], INT4, generate_subscripts),
    Function::set("generate_subscripts", &[ARRAY, INT4, BOOL], INT4, generate_subscripts),
    Function::set("generate_series", &[INT4, INT4], INT4, integer_series),
    Function::set("generate_series", &[INT4, INT4, INT4], INT4, integer_series),
    Function::set("generate_series", &[INT8, INT8], INT8, integer_series),
    Function::set("generate_series", &[INT8, INT8, INT8], INT8, integer_series),
    Function::set("generate_series", &[NUMERIC, NUMERIC], NUMERIC, numeric_series),
    Function::set("generate_series", &[NUMERIC, NUMERIC, NUMERIC], NUMERIC, numeric_series),
];

/// Returns the elements of an array. NULL has none.
fn elements(array: &Datum) -> Result<&[Datum]> {
    Ok(if array.is_null() { &[] } else { &array.as_array()?.elements })
}

/// Returns the elements without copying the array.
fn shared_elements(array: &Datum) -> Result<impl Iterator<Item = Datum> + use<>> {
    let (count, array) = (elements(array)?.len(), array.clone());
    Ok((0..count).filter_map(move |position| elements(&array).ok()?.get(position).cloned()))
}

/// Returns the subscript of the first element, which is 1 if there is none.
fn lower_bound(array: &Datum) -> i32 {
    match array {
        Datum::Array(array) if !array.elements.is_empty() => array.lower_bound,
        _ => 1,
    }
}

/// Builds an array that starts at the same subscript as `original`.
fn rebuild<'a>(original: &Datum, elements: impl IntoIterator<Item = &'a Datum>, args: Args<'_>) -> Result<Datum> {
    let elements = collect_values(elements.into_iter().cloned(), args.env)?;
    let lower_bound = if elements.is_empty() { 1 } else { lower_bound(original) };
    Ok(Datum::Array(Arc::new(Array { elements, lower_bound })))
}

/// Returns the type of the elements of the first argument.
fn element_type(args: Args<'_>) -> Result<Type> {
    args.types[0].element().ok_or_else(|| SqlError::internal(format_args!("{} is not an array", args.types[0])))
}

fn require_equality(args: Args<'_>) -> Result<()> {
    match element_type(args)? {
        ty if ty.is_comparable() => Ok(()),
        ty => Err(error!(UNDEFINED_FUNCTION, "could not identify an equality operator for type {ty}")),
    }
}

/// Checks that the second argument can be compared with each element of the first, and accounts for that work.
fn prepare_search(args: Args<'_>) -> Result<()> {
    require_equality(args)?;
    let steps = args[1].comparison_steps().saturating_mul(elements(&args[0])?.len());
    WorkLimit::new("the search in an array", args.env).add(steps)
}

fn concatenate(args: Args<'_>) -> Result<Datum> {
    match (elements(&args[0])?, elements(&args[1])?) {
        (_, []) if !args[0].is_null() => Ok(args[0].clone()),
        ([], _) => Ok(args[1].clone()),
        (left, right) => rebuild(&args[0], left.iter().chain(right), args),
    }
}

/// Repeats a value. The other arguments have the length and the lower bound of each dimension.
fn fill(args: Args<'_>) -> Result<Datum> {
    if args.values[1..].iter().any(Datum::is_null) {
        return Err(error!(NULL_VALUE_NOT_ALLOWED, "dimension array or low bound array cannot be null"));
    }
    let lengths = elements(&args[1])?;
    let bounds = args.values.get(2).map(elements).transpose()?;
    if bounds.is_some_and(|bounds| bounds.len() != lengths.len()) {
        return Err(error!(ARRAY_SUBSCRIPT_ERROR, "wrong number of array subscripts")
            .with_detail("Low bound array has different size than dimensions array."));
    }
    if lengths.iter().chain(bounds.unwrap_or_default()).any(Datum::is_null) {
        return Err(error!(NULL_VALUE_NOT_ALLOWED, "dimension values cannot be null"));
    }
    match (lengths, bounds.and_then(<[Datum]>::first).map_or(Ok(1), Datum::as_int)?) {
        ([] | [Datum::Int(0)], _) => Ok(Datum::array(Vec::new())),
        ([length], lower_bound @ (0 | 1)) => {
            let length = usize::try_from(length.as_int()?).unwrap_or(usize::MAX);
            flotilla_sql_types::value::check_value_size(length.saturating_mul(args[0].size_bytes()))?;
            args.env.reserve_temporary(length * size_of::<Datum>())?;
            Ok(Datum::Array(Arc::new(Array {
                elements: vec![args[0].clone(); length],
                lower_bound: lower_bound as i32,
            })))
        }
        ([_], _) => Err(SqlError::unsupported("an array whose lower bound is not 0 or 1")),
        _ => Err(SqlError::unsupported("a multidimensional array")),
    }
}

/// Removes a number of elements at the end.
fn trim(args: Args<'_>) -> Result<Datum> {
    let (elements, count) = (elements(&args[0])?, args[1].as_int()?);
    let kept = usize::try_from(count).ok().and_then(|count| elements.len().checked_sub(count)).ok_or_else(|| {
        error!(ARRAY_SUBSCRIPT_ERROR, "number of elements to trim must be between 0 and {}", elements.len())
    })?;
    Ok(Datum::array(elements[..kept].to_vec()))
}

fn push_back(args: Args<'_>) -> Result<Datum> {
    rebuild(&args[0], elements(&args[0])?.iter().chain([&args[1]]), args)
}

fn push_front(args: Args<'_>) -> Result<Datum> {
    rebuild(&args[1], [&args[0]].into_iter().chain(elements(&args[1])?), args)
}

/// Returns the elements that can equal another value, which excludes NULL.
fn element_set(array: &Datum) -> Result<HashSet<&Datum>> {
    Ok(elements(array)?.iter().filter(|element| !element.is_null()).collect())
}

fn contains(args: Args<'_>, outer: &Datum, inner: &Datum) -> Result<Datum> {
    require_equality(args)?;
    let outer = element_set(outer)?;
    Ok(elements(inner)?.iter().all(|element| outer.contains(element)).into())
}

fn overlaps(args: Args<'_>) -> Result<Datum> {
    require_equality(args)?;
    let right = element_set(&args[1])?;
    Ok(elements(&args[0])?.iter().any(|element| right.contains(element)).into())
}

/// Returns the subscripts of the first argument in the dimension that the second gives, by default the first.
fn subscripts(args: Args<'_>) -> Result<Range<i64>> {
    let start = i64::from(lower_bound(&args[0]));
    let is_first = args.values.get(1).map_or(Ok(1), Datum::as_int)? == 1;
    Ok(start..start + if is_first { elements(&args[0])?.len() as i64 } else { 0 })
}

/// Returns a property of the subscripts, or NULL if there are none.
fn measure<T: Into<Datum>>(args: Args<'_>, property: fn(Range<i64>) -> T) -> Result<Datum> {
    Ok(Some(subscripts(args)?).filter(|range| !range.is_empty()).map(property).into())
}

fn dimensions(args: Args<'_>) -> Result<Datum> {
    measure(args, |range| format!("[{}:{}]", range.start, range.end - 1))
}

/// Replaces each occurrence of the second argument by the third, or removes it if there is no third.
fn replace(args: Args<'_>) -> Result<Datum> {
    if args[0].is_null() {
        return Ok(Datum::Null);
    }
    prepare_search(args)?;
    let replaced = |element| if element == &args[1] { args.values.get(2) } else { Some(element) };
    rebuild(&args[0], elements(&args[0])?.iter().filter_map(replaced), args)
}

/// Returns the subscripts at which the second argument occurs in the first. Here NULL equals NULL.
fn occurrences(args: Args<'_>) -> Result<impl Iterator<Item = i64>> {
    prepare_search(args)?;
    let numbered = (i64::from(lower_bound(&args[0]))..).zip(elements(&args.values[0])?);
    Ok(numbered.filter(move |(_, element)| **element == args[1]).map(|(subscript, _)| subscript))
}

fn position(args: Args<'_>) -> Result<Datum> {
    let start = match args.values.get(2) {
        _ if elements(&args[0])?.is_empty() => return Ok(Datum::Null),
        Some(Datum::Null) => return Err(error!(NULL_VALUE_NOT_ALLOWED, "initial position must not be null")),
        Some(start) => start.as_int()?,
        None => i64::MIN,
    };
    Ok(occurrences(args)?.find(|subscript| *subscript >= start).into())
}

fn positions(args: Args<'_>) -> Result<Datum> {
    Ok(if args[0].is_null() { Datum::Null } else { Datum::array(occurrences(args)?.map(Datum::Int).collect()) })
}

fn to_string(args: Args<'_>) -> Result<Datum> {
    if args[0].is_null() || args[1].is_null() {
        return Ok(Datum::Null);
    }
    let ty = element_type(args)?;
    let null_text = args.values.get(2).filter(|text| !text.is_null());
    let texts = elements(&args[0])?.iter().filter_map(|element| match element {
        Datum::Null => null_text.map(|text| text.as_str().map(str::to_owned)),
        element => Some(to_text(element, ty, args.env)),
    });
    let mut out = String::new();
    for (position, text) in texts.enumerate() {
        append(&mut out, if position == 0 { "" } else { args[1].as_str()? }, args.env)?;
        append(&mut out, &text?, args.env)?;
    }
    checked(&out, args.env)
}

fn expand(args: Args<'_>) -> Result<RowSet> {
    let ty = element_type(args)?;
    Ok(Box::new(shared_elements(&args[0])?.zip(1..).map(move |(value, number)| {
        let number = Field { name: "n".into(), ty: Type::INT4, value: Datum::Int(number) };
        Ok(Datum::Record([Field { name: "x".into(), ty, value }, number].into()))
    })))
}

fn generate_subscripts(args: Args<'_>) -> Result<RowSet> {
    let rows = subscripts(args)?.map(|subscript| Ok(subscript.into()));
    Ok(if args.values.get(2).is_some_and(Datum::is_true) { Box::new(rows.rev()) } else { Box::new(rows) })
}

fn zero_step() -> SqlError {
    error!(INVALID_PARAMETER_VALUE, "step size cannot equal zero")
}

fn integer_series(args: Args<'_>) -> Result<RowSet> {
    let (start, stop, step) = (args[0].as_int()?, args[1].as_int()?, args.values.get(2).map_or(Ok(1), Datum::as_int)?);
    if step == 0 {
        return Err(zero_step());
    }
    let values = std::iter::successors(Some(start), move |value| value.checked_add(step));
    let is_within = move |value: &i64| if step > 0 { *value <= stop } else { *value >= stop };
    Ok(Box::new(values.take_while(is_within).map(|value| Ok(value.into()))))
}

fn numeric_series(args: Args<'_>) -> Result<RowSet> {
    let finite = |position: usize, name: &str| match args.values.get(position).map(Datum::as_numeric).transpose()? {
        None => Ok(Numeric::from(1_i128)),
        Some(value) if value.is_finite() => Ok(value.clone()),
        Some(Numeric::NaN) => Err(error!(INVALID_PARAMETER_VALUE, "{name} cannot be NaN")),
        Some(_) => Err(error!(INVALID_PARAMETER_VALUE, "{name} cannot be infinity")),
    };
    let (start, stop, step) = (finite(0, "start value")?, finite(1, "stop value")?, finite(2, "step size")?);
    let direction = step.cmp(&Numeric::from(0_i128));
    if direction.is_eq() {
        return Err(zero_step());
    }
    let values = std::iter::successors(Some(Ok(start)), move |value| value.as_ref().ok().map(|value| value.add(&step)));
    let is_within = move |value: &Result<Numeric>| !value.as_ref().is_ok_and(|value| value.cmp(&stop) == direction);
    Ok(Box::new(values.take_while(is_within).map(|value| value.map(Datum::from))))
}
