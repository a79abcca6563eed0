//! Calls with `VARIADIC array`, in which the number of arguments is known only when the array is.

use flotilla_sql_types::error::{Result, SqlError};
use flotilla_sql_types::value::Datum;

use super::declared::ANY;
use super::{Args, Body, Function, Volatility, function_by_id};

const IMMUTABLE: &Function = &Function::scalar("variadic", &[ANY], ANY, call).variadic().called_on_null();
const STABLE: &Function = &Function::scalar("variadic", &[ANY], ANY, call).variadic().called_on_null().stable();

/// Returns a function that calls the variadic `function`. It takes the id of that, its fixed arguments, and an array of
/// the others. No statement can name it.
pub fn with_array_argument(function: &Function) -> &'static Function {
    if function.volatility == Volatility::Immutable { IMMUTABLE } else { STABLE }
}

fn call(args: Args<'_>) -> Result<Datum> {
    let malformed = || SqlError::internal("a variadic call has the wrong arguments");
    let ([id, fixed @ .., array], [_, fixed_types @ .., array_type]) = (args.values, args.types) else {
        return Err(malformed());
    };
    let function = function_by_id(id.as_int()?.cast_unsigned()).ok_or_else(malformed)?;
    let (Body::Scalar(body), Some(element)) = (function.body, array_type.element()) else { return Err(malformed()) };
    let elements = match array {
        Datum::Null if function.name == "format" => &[][..],
        Datum::Null => return Ok(Datum::Null),
        array => &array.as_array()?.elements,
    };
    let values = [fixed, elements].concat();
    if function.is_strict && values.iter().any(Datum::is_null) {
        return Ok(Datum::Null);
    }
    let types = [fixed_types, &vec![element; elements.len()]].concat();
    body(Args { values: &values, types: &types, env: args.env })
}
