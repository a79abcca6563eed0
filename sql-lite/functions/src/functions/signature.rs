//! The list of all functions with actual types, for generators of test statements.

use flotilla_sql_types::value::Type;

use super::{Body, Declared, Function, needs_column_definitions};

/// The types that stand in for those that a polymorphic function leaves open.
const ELEMENT_TYPES: [Type; 5] = [Type::INT4, Type::TEXT, Type::NUMERIC, Type::TIMESTAMPTZ, Type::JSONB];

/// One way to call a built-in function or operator. Types have their names in `pg_type`, such as `int4` or `_text`.
#[derive(Debug, Clone)]
pub struct Signature {
    /// The name of the function, or the symbol of the operator.
    pub name: &'static str,
    /// Where and how it can be called.
    pub kind: SignatureKind,
    /// The types of the arguments.
    pub parameters: Vec<String>,
    /// The type of the result, or of each row of a set.
    pub result: String,
}

/// The kind of function that a [`Signature`] belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SignatureKind {
    /// A prefix or infix operator, other than a comparison.
    Operator,
    /// A function that returns one value.
    Scalar,
    /// A function that returns a set of rows.
    Set,
    /// An aggregate, which can also be used with `OVER`.
    Aggregate,
    /// A function that needs `OVER`.
    Window,
}

/// Returns the signatures of the built-in functions that need no extension and no syntax of their own. A polymorphic
/// function is listed with several types.
pub fn signatures() -> impl Iterator<Item = Signature> {
    let name = |ty: Type| format!("{}{}", if ty.is_array { "_" } else { "" }, ty.base.info().name);
    let is_plain = |it: &Function| it.extension.is_none() && !it.is_ordered_set && !needs_column_definitions(it);
    instances().filter(move |(function, ..)| is_plain(function)).map(move |(function, parameters, result)| Signature {
        name: function.name,
        kind: match function.body {
            _ if function.is_operator() => SignatureKind::Operator,
            Body::Scalar(_) | Body::Effect(_) => SignatureKind::Scalar,
            Body::Set(_) => SignatureKind::Set,
            Body::Aggregate(_) => SignatureKind::Aggregate,
            Body::Window(_) => SignatureKind::Window,
        },
        parameters: parameters.into_iter().map(name).collect(),
        result: name(result),
    })
}

/// Returns each function with the types of its arguments and its result. A variadic one gets an extra argument.
pub(super) fn instances() -> impl Iterator<Item = (&'static Function, Vec<Type>, Type)> {
    // No enum is built in, and no column can have a type that Flotilla lacks.
    let is_available = |declared: &Declared| match declared {
        Declared::Exact(ty) => !ty.is_absent(),
        other => *other != Declared::Enum,
    };
    let is_listed = move |function: &&Function| function.parameters.iter().chain([&function.result]).all(is_available);
    super::all().filter(is_listed).flat_map(|function| {
        let is_exact = function.parameters.iter().all(|declared| matches!(declared, Declared::Exact(_)));
        ELEMENT_TYPES.into_iter().take(if is_exact { 1 } else { usize::MAX }).map(move |element| {
            let actual = |declared: &Declared| match declared {
                Declared::Exact(ty) => *ty,
                Declared::Array => element.array(),
                Declared::Any | Declared::Element | Declared::NonArray | Declared::Enum => element,
            };
            let repeated = function.parameters.last().filter(|_| function.is_variadic);
            (function, function.parameters.iter().chain(repeated).map(actual).collect(), actual(&function.result))
        })
    })
}
