//! Numbers that identify functions between nodes. They depend only on a function's signature, so a node of another
//! release either has the same function or none.

use std::sync::LazyLock;

use flotilla_types::stable_hash;
use rustc_hash::FxHashMap;

use super::{Declared, Function, all, with_variants};

/// The built-in functions, and the first stages of the aggregates.
static BY_ID: LazyLock<FxHashMap<u64, &'static Function>> = LazyLock::new(|| {
    let partial = all().filter_map(|function| Some(&function.stages?[0]));
    with_variants().chain(partial).map(|function| (signature_hash(function), function)).collect()
});

fn signature_hash(function: &Function) -> u64 {
    let parameter = |declared: &Declared| match declared {
        Declared::Exact(ty) => (u64::from(ty.oid()) + 1) << 8,
        Declared::Any => 1,
        Declared::Element => 2,
        Declared::Array => 3,
        Declared::NonArray => 4,
        Declared::Enum => 5,
    };
    function
        .name
        .bytes()
        .chain(function.extension.unwrap_or_default().bytes())
        .map(u64::from)
        .chain(function.parameters.iter().map(parameter))
        .fold(u64::from(function.is_variadic) + 2 * u64::from(function.is_for_ascii), stable_hash)
}

/// Returns the id of `function`, or `None` if it exists only inside plans.
pub fn function_id(function: &Function) -> Option<u64> {
    Some(signature_hash(function)).filter(|id| BY_ID.contains_key(id))
}

pub fn function_by_id(id: u64) -> Option<&'static Function> {
    BY_ID.get(&id).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_two_functions_have_the_same_id() {
        assert_eq!(BY_ID.len(), with_variants().count() + all().filter(|function| function.stages.is_some()).count());
    }
}
