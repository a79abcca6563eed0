//! Mathematical operators and functions (PostgreSQL manual, section 9.3).
//!
//! The overloads are exactly PostgreSQL's, because the set of candidates decides the type of an expression such as
//! `round(1)` or `1::real * 2`.

mod bucket;
mod float;
mod format;
mod integer;
mod parse;

use std::f64::consts::PI;

use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::{Datum, Numeric, Rounding};

use super::declared::{FLOAT4, FLOAT8, INT2, INT4, INT8, NUMERIC, TEXT, VOID};
use super::{Args, Function};

const RADIANS_PER_DEGREE: f64 = PI / 180.0;

/// Builds a table from lines of the form `names: [parameters] -> result = body;`, followed by complete entries.
macro_rules! overloads {
    ($($($name:literal)|+ : $parameters:tt -> $result:ident = $body:expr;)* + $($entry:expr),*) => {
        &[$($(Function::scalar($name, &$parameters, $result, $body),)+)* $($entry),*]
    };
}

pub(super) const FUNCTIONS: &[Function] = overloads! {
    "+": [INT2, INT2] -> INT2 = integer::add::<16>;
    "+": [INT2, INT4] -> INT4 = integer::add::<32>;
    "+": [INT2, INT8] -> INT8 = integer::add::<64>;
    "+": [INT4, INT2] -> INT4 = integer::add::<32>;
    "+": [INT4, INT4] -> INT4 = integer::add::<32>;
    "+": [INT4, INT8] -> INT8 = integer::add::<64>;
    "+": [INT8, INT2] -> INT8 = integer::add::<64>;
    "+": [INT8, INT4] -> INT8 = integer::add::<64>;
    "+": [INT8, INT8] -> INT8 = integer::add::<64>;
    "+": [FLOAT4, FLOAT4] -> FLOAT4 = float::add::<32>;
    "+": [FLOAT4, FLOAT8] -> FLOAT8 = float::add::<64>;
    "+": [FLOAT8, FLOAT4] -> FLOAT8 = float::add::<64>;
    "+": [FLOAT8, FLOAT8] -> FLOAT8 = float::add::<64>;
    "+": [NUMERIC, NUMERIC] -> NUMERIC = |args| binary(args, Numeric::add);

    "-": [INT2, INT2] -> INT2 = integer::sub::<16>;
    "-": [INT2, INT4] -> INT4 = integer::sub::<32>;
    "-": [INT2, INT8] -> INT8 = integer::sub::<64>;
    "-": [INT4, INT2] -> INT4 = integer::sub::<32>;
    "-": [INT4, INT4] -> INT4 = integer::sub::<32>;
    "-": [INT4, INT8] -> INT8 = integer::sub::<64>;
    "-": [INT8, INT2] -> INT8 = integer::sub::<64>;
    "-": [INT8, INT4] -> INT8 = integer::sub::<64>;
    "-": [INT8, INT8] -> INT8 = integer::sub::<64>;
    "-": [FLOAT4, FLOAT4] -> FLOAT4 = float::sub::<32>;
    "-": [FLOAT4, FLOAT8] -> FLOAT8 = float::sub::<64>;
    "-": [FLOAT8, FLOAT4] -> FLOAT8 = float::sub::<64>;
    "-": [FLOAT8, FLOAT8] -> FLOAT8 = float::sub::<64>;
    "-": [NUMERIC, NUMERIC] -> NUMERIC = |args| binary(args, Numeric::sub);

    "*": [INT2, INT2] -> INT2 = integer::mul::<16>;
    "*": [INT2, INT4] -> INT4 = integer::mul::<32>;
    "*": [INT2, INT8] -> INT8 = integer::mul::<64>;
    "*": [INT4, INT2] -> INT4 = integer::mul::<32>;
    "*": [INT4, INT4] -> INT4 = integer::mul::<32>;
    "*": [INT4, INT8] -> INT8 = integer::mul::<64>;
    "*": [INT8, INT2] -> INT8 = integer::mul::<64>;
    "*": [INT8, INT4] -> INT8 = integer::mul::<64>;
    "*": [INT8, INT8] -> INT8 = integer::mul::<64>;
    "*": [FLOAT4, FLOAT4] -> FLOAT4 = float::mul::<32>;
    "*": [FLOAT4, FLOAT8] -> FLOAT8 = float::mul::<64>;
    "*": [FLOAT8, FLOAT4] -> FLOAT8 = float::mul::<64>;
    "*": [FLOAT8, FLOAT8] -> FLOAT8 = float::mul::<64>;
    "*": [NUMERIC, NUMERIC] -> NUMERIC = |args| binary(args, Numeric::mul);

    "/": [INT2, INT2] -> INT2 = integer::div::<16>;
    "/": [INT2, INT4] -> INT4 = integer::div::<32>;
    "/": [INT2, INT8] -> INT8 = integer::div::<64>;
    "/": [INT4, INT2] -> INT4 = integer::div::<32>;
    "/": [INT4, INT4] -> INT4 = integer::div::<32>;
    "/": [INT4, INT8] -> INT8 = integer::div::<64>;
    "/": [INT8, INT2] -> INT8 = integer::div::<64>;
    "/": [INT8, INT4] -> INT8 = integer::div::<64>;
    "/": [INT8, INT8] -> INT8 = integer::div::<64>;
    "/": [FLOAT4, FLOAT4] -> FLOAT4 = float::div::<32>;
    "/": [FLOAT4, FLOAT8] -> FLOAT8 = float::div::<64>;
    "/": [FLOAT8, FLOAT4] -> FLOAT8 = float::div::<64>;
    "/": [FLOAT8, FLOAT8] -> FLOAT8 = float::div::<64>;
    "/": [NUMERIC, NUMERIC] -> NUMERIC = |args| binary(args, Numeric::div);

    "%" | "mod": [INT2, INT2] -> INT2 = integer::rem;
    "%" | "mod": [INT4, INT4] -> INT4 = integer::rem;
    "%" | "mod": [INT8, INT8] -> INT8 = integer::rem;
    "%" | "mod": [NUMERIC, NUMERIC] -> NUMERIC = |args| binary(args, Numeric::rem);
    "div": [NUMERIC, NUMERIC] -> NUMERIC = |args| binary(args, Numeric::div_trunc);
    "factorial": [INT8] -> NUMERIC = integer::factorial;
    "gcd": [INT4, INT4] -> INT4 = integer::gcd::<32>;
    "gcd": [INT8, INT8] -> INT8 = integer::gcd::<64>;
    "gcd": [NUMERIC, NUMERIC] -> NUMERIC = |args| iterated(args, binary(args, Numeric::gcd)?);
    "lcm": [INT4, INT4] -> INT4 = integer::lcm::<32>;
    "lcm": [INT8, INT8] -> INT8 = integer::lcm::<64>;
    "lcm": [NUMERIC, NUMERIC] -> NUMERIC = |args| iterated(args, binary(args, Numeric::lcm)?);

    "+": [INT2] -> INT2 = identity;
    "+": [INT4] -> INT4 = identity;
    "+": [INT8] -> INT8 = identity;
    "+": [FLOAT4] -> FLOAT4 = identity;
    "+": [FLOAT8] -> FLOAT8 = identity;
    "+": [NUMERIC] -> NUMERIC = identity;
    "-": [INT2] -> INT2 = integer::neg::<16>;
    "-": [INT4] -> INT4 = integer::neg::<32>;
    "-": [INT8] -> INT8 = integer::neg::<64>;
    "-": [FLOAT4] -> FLOAT4 = |args| float::total(args, |value| -value);
    "-": [FLOAT8] -> FLOAT8 = |args| float::total(args, |value| -value);
    "-": [NUMERIC] -> NUMERIC = |args| Ok(args[0].as_numeric()?.neg().into());
    "@" | "abs": [INT2] -> INT2 = integer::abs::<16>;
    "@" | "abs": [INT4] -> INT4 = integer::abs::<32>;
    "@" | "abs": [INT8] -> INT8 = integer::abs::<64>;
    "@" | "abs": [FLOAT4] -> FLOAT4 = |args| float::total(args, f64::abs);
    "@" | "abs": [FLOAT8] -> FLOAT8 = |args| float::total(args, f64::abs);
    "@" | "abs": [NUMERIC] -> NUMERIC = |args| Ok(args[0].as_numeric()?.abs().into());
    "sign": [FLOAT8] -> FLOAT8 = |args| float::total(args, float::sign);
    "sign": [NUMERIC] -> NUMERIC = |args| Ok(args[0].as_numeric()?.signum().into());

    "&": [INT2, INT2] -> INT2 = integer::and;
    "&": [INT4, INT4] -> INT4 = integer::and;
    "&": [INT8, INT8] -> INT8 = integer::and;
    "|": [INT2, INT2] -> INT2 = integer::or;
    "|": [INT4, INT4] -> INT4 = integer::or;
    "|": [INT8, INT8] -> INT8 = integer::or;
    "#": [INT2, INT2] -> INT2 = integer::xor;
    "#": [INT4, INT4] -> INT4 = integer::xor;
    "#": [INT8, INT8] -> INT8 = integer::xor;
    "~": [INT2] -> INT2 = integer::not;
    "~": [INT4] -> INT4 = integer::not;
    "~": [INT8] -> INT8 = integer::not;
    "<<": [INT2, INT4] -> INT2 = integer::shl::<16>;
    "<<": [INT4, INT4] -> INT4 = integer::shl::<32>;
    "<<": [INT8, INT4] -> INT8 = integer::shl::<64>;
    ">>": [INT2, INT4] -> INT2 = integer::shr::<16>;
    ">>": [INT4, INT4] -> INT4 = integer::shr::<32>;
    ">>": [INT8, INT4] -> INT8 = integer::shr::<64>;

    "ceil" | "ceiling": [FLOAT8] -> FLOAT8 = |args| float::total(args, f64::ceil);
    "ceil" | "ceiling": [NUMERIC] -> NUMERIC = |args| round(args, Rounding::Ceiling);
    "floor": [FLOAT8] -> FLOAT8 = |args| float::total(args, f64::floor);
    "floor": [NUMERIC] -> NUMERIC = |args| round(args, Rounding::Floor);
    "round": [FLOAT8] -> FLOAT8 = |args| float::total(args, f64::round_ties_even);
    "round": [NUMERIC] -> NUMERIC = |args| round(args, Rounding::Nearest);
    "round": [NUMERIC, INT4] -> NUMERIC = |args| round(args, Rounding::Nearest);
    "trunc": [FLOAT8] -> FLOAT8 = |args| float::total(args, f64::trunc);
    "trunc": [NUMERIC] -> NUMERIC = |args| round(args, Rounding::TowardZero);
    "trunc": [NUMERIC, INT4] -> NUMERIC = |args| round(args, Rounding::TowardZero);
    "scale": [NUMERIC] -> INT4 = |args| Ok(args[0].as_numeric()?.scale().into());
    "min_scale": [NUMERIC] -> INT4 = |args| Ok(args[0].as_numeric()?.trim_scale().scale().into());
    "trim_scale": [NUMERIC] -> NUMERIC = |args| Ok(args[0].as_numeric()?.trim_scale().into());
    "width_bucket": [FLOAT8, FLOAT8, FLOAT8, INT4] -> INT4 = bucket::float;
    "width_bucket": [NUMERIC, NUMERIC, NUMERIC, INT4] -> INT4 = bucket::numeric;

    "^" | "pow" | "power": [FLOAT8, FLOAT8] -> FLOAT8 = float::pow;
    "^" | "pow" | "power": [NUMERIC, NUMERIC] -> NUMERIC = |args| iterated(args, binary(args, Numeric::pow)?);
    "|/" | "sqrt": [FLOAT8] -> FLOAT8 = float::sqrt;
    "sqrt": [NUMERIC] -> NUMERIC = |args| args[0].as_numeric()?.sqrt().map(Datum::from);
    "||/" | "cbrt": [FLOAT8] -> FLOAT8 = |args| float::total(args, f64::cbrt);
    "exp": [FLOAT8] -> FLOAT8 = |args| float::checked(args, f64::exp);
    "exp": [NUMERIC] -> NUMERIC = |args| iterated(args, args[0].as_numeric()?.exp()?.into());
    "ln": [FLOAT8] -> FLOAT8 = |args| float::logarithm(args, f64::ln);
    "ln": [NUMERIC] -> NUMERIC = |args| iterated(args, args[0].as_numeric()?.ln()?.into());
    "log" | "log10": [FLOAT8] -> FLOAT8 = |args| float::logarithm(args, f64::log10);
    "log" | "log10": [NUMERIC] -> NUMERIC = |args| iterated(args, args[0].as_numeric()?.log(&10.into())?.into());
    "log": [NUMERIC, NUMERIC] -> NUMERIC = |args| iterated(args, binary(args, |base, value| value.log(base))?);

    "pi": [] -> FLOAT8 = |_| Ok(PI.into());
    "degrees": [FLOAT8] -> FLOAT8 = |args| float::checked(args, |radians| radians / RADIANS_PER_DEGREE);
    "radians": [FLOAT8] -> FLOAT8 = |args| float::checked(args, |degrees| degrees * RADIANS_PER_DEGREE);
    "sin": [FLOAT8] -> FLOAT8 = |args| float::partial(args, f64::sin);
    "cos": [FLOAT8] -> FLOAT8 = |args| float::partial(args, f64::cos);
    "tan": [FLOAT8] -> FLOAT8 = |args| float::partial(args, f64::tan);
    "asin": [FLOAT8] -> FLOAT8 = |args| float::partial(args, f64::asin);
    "acos": [FLOAT8] -> FLOAT8 = |args| float::partial(args, f64::acos);
    "atan": [FLOAT8] -> FLOAT8 = |args| float::partial(args, f64::atan);
    "cot": [FLOAT8] -> FLOAT8 = |args| float::partial(args, |value| value.tan().recip());
    "atan2": [FLOAT8, FLOAT8] -> FLOAT8 = float::atan2;
    "sinh": [FLOAT8] -> FLOAT8 = |args| float::partial(args, f64::sinh);
    "cosh": [FLOAT8] -> FLOAT8 = |args| float::partial(args, f64::cosh);
    "tanh": [FLOAT8] -> FLOAT8 = |args| float::partial(args, f64::tanh);
    "asinh": [FLOAT8] -> FLOAT8 = |args| float::inverse_hyperbolic(args, f64::asinh);
    "acosh": [FLOAT8] -> FLOAT8 = |args| float::inverse_hyperbolic(args, f64::acosh);
    "atanh": [FLOAT8] -> FLOAT8 = |args| float::partial(args, f64::atanh);

    + Function::scalar("random", &[], FLOAT8, float::random).volatile(),
    Function::scalar("setseed", &[FLOAT8], VOID, float::set_seed).volatile(),
    Function::scalar("to_number", &[TEXT, TEXT], NUMERIC, parse::to_number).stable(),
    Function::scalar("to_char", &[INT4, TEXT], TEXT, format::to_char).stable(),
    Function::scalar("to_char", &[INT8, TEXT], TEXT, format::to_char).stable(),
    Function::scalar("to_char", &[FLOAT4, TEXT], TEXT, format::to_char).stable(),
    Function::scalar("to_char", &[FLOAT8, TEXT], TEXT, format::to_char).stable(),
    Function::scalar("to_char", &[NUMERIC, TEXT], TEXT, format::to_char).stable()
};

fn identity(args: Args<'_>) -> Result<Datum> {
    Ok(args[0].clone())
}

fn binary(args: Args<'_>, operation: fn(&Numeric, &Numeric) -> Result<Numeric>) -> Result<Datum> {
    operation(args[0].as_numeric()?, args[1].as_numeric()?).map(Datum::from)
}

/// Accounts for the work of a `numeric` function that iterates, and returns its `result`.
fn iterated(args: Args<'_>, result: Datum) -> Result<Datum> {
    let numbers = args.values.iter().chain([&result]).flat_map(Datum::as_numeric);
    args.env.work.add(numbers.map(Numeric::series_steps).max().unwrap_or(0));
    Ok(result)
}

/// Rounds a `numeric` to the number of decimals in the optional second argument.
fn round(args: Args<'_>, rounding: Rounding) -> Result<Datum> {
    let digits = args.values.get(1).map_or(Ok(0), Datum::as_int)?;
    args[0].as_numeric()?.round(digits, rounding).map(Datum::from)
}
