//! Calls every function, operator and cast with boundary values. `make test` enables overflow checks for this crate.

use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::fuzz::{boundary_values, check_round_trip, generators, types, unless_rejected};
use flotilla_sql_types::value::{BaseType, Datum, Field, TimeZone, Type, cast, cast_context, with_modifiers};
use rand::seq::IndexedRandom;

use super::signature::instances;
use super::{Args, Body, Function};
use crate::context::Environment;

/// The number of calls of each function for each seed.
const CALLS: usize = 40;

/// Returns the boundary values of each type, and NULL.
fn samples() -> HashMap<Type, Vec<Datum>> {
    let mut samples: HashMap<_, _> = types().map(|ty| (ty, boundary_values(ty))).collect();
    let field = Field { name: "f1".into(), ty: Type::TEXT, value: "a b".into() };
    samples.insert(Type::RECORD, vec![Datum::Record([].into()), Datum::Record([field].into())]);
    samples.values_mut().for_each(|values| values.push(Datum::Null));
    samples
}

/// Returns environments in UTC and in a zone with daylight saving time.
fn environments() -> [Environment; 2] {
    let mut local = Environment::for_test();
    Arc::make_mut(&mut local.settings).time_zone = TimeZone::parse("Europe/Berlin").unwrap();
    [Environment::for_test(), local]
}

/// Returns the first results of a call. An aggregate gets the same row three times.
fn call(function: &Function, args: Args<'_>) -> Result<Vec<Datum>> {
    match function.body {
        Body::Scalar(_) | Body::Set(_) if function.is_strict && args.values.contains(&Datum::Null) => Ok(Vec::new()),
        Body::Scalar(body) => Ok(vec![body(args)?]),
        Body::Set(body) => body(args)?.take(3).collect(),
        Body::Aggregate(create) => {
            let mut states = create();
            states.start(0, &mut args.env.statement_memory.reserve())?;
            let state = states.get(0);
            if !(function.is_strict && args.values.first() == Some(&Datum::Null)) {
                (0..3).try_for_each(|_| state.add(args))?;
            }
            Ok(vec![state.result(args.env)?])
        }
        // These need a session. The random statements of `testing/sim-tests/tests/sql/random` call them.
        Body::Window(_) | Body::Effect(_) => Ok(Vec::new()),
    }
}

/// Returns whether `compute` fails with an ordinary error, or returns valid values of type `ty`.
fn is_sound(ty: Type, compute: impl FnOnce() -> Result<Vec<Datum>>) -> bool {
    let has_input = |value: &&Datum| !value.is_null() && ty.base != BaseType::Record;
    let check = || {
        let values = unless_rejected(compute()).unwrap_or_default();
        values.iter().filter(has_input).for_each(|value| check_round_trip(value, ty));
    };
    catch_unwind(AssertUnwindSafe(check)).is_ok()
}

#[test]
fn random_calls_of_every_function_return_valid_values_or_errors() {
    let (samples, environments, mut failures) = (samples(), environments(), Vec::new());
    for (function, types, result) in instances() {
        let failure = generators().find_map(|mut rng| {
            (0..CALLS).find_map(|_| {
                let values: Vec<_> = types.iter().map(|ty| samples[ty].choose(&mut rng).unwrap().clone()).collect();
                let args = Args { values: &values, types: &types, env: environments.choose(&mut rng).unwrap() };
                (!is_sound(result, || call(function, args))).then(|| format!("{function:?}{values:?}"))
            })
        });
        failures.extend(failure);
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn every_cast_of_a_boundary_value_returns_a_valid_value_or_an_error() {
    let (samples, [_, env], mut failures) = (samples(), environments(), Vec::new());
    let modifiers: [&[i32]; 4] = [&[0], &[2], &[5, -3], &[0x7FFF, 0]];
    let modified = types().flat_map(|ty| modifiers.into_iter().filter_map(move |list| with_modifiers(ty, list).ok()));
    for to in types().chain(modified.filter(|ty| !ty.is_array)) {
        for from in types().filter(|from| cast_context(*from, to).is_some()) {
            let convert = |value: &Datum| Ok(vec![cast(value.clone(), from, to, true, &env)?]);
            let failure = samples[&from].iter().find(|value| !is_sound(to, || convert(value)));
            failures.extend(failure.map(|value| format!("{value:?} from {from} to {to}")));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}
