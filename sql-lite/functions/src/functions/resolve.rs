//! Chooses among the overloads of a function or operator (PostgreSQL manual, sections 10.2 and 10.3).
//!
//! An overload that matches exactly wins. Otherwise, the overloads that accept the arguments through implicit casts are
//! narrowed down by a sequence of rules until one is left. Type modifiers play no part in the choice.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use flotilla_sql_types::error::{BuiltIn, Result, SqlError, error};
use flotilla_sql_types::value::{
    BaseType, CastContext, Category, DefaultFormat, FormatContext, Type, cast_context, common_type,
};

use super::{Declared, Function};

/// The syntax of a call, which affects the rules for unknown literals and the wording of errors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallKind {
    Function,
    Operator,
}

/// The overload that a call refers to.
#[derive(Debug)]
pub struct Resolved {
    pub function: &'static Function,
    /// The type to which each argument must be cast. Never unknown: an unknown argument for `Any` becomes text.
    pub arguments: Vec<Type>,
    pub result: Type,
    /// The names and actual types of `Function::columns`.
    pub columns: Vec<(&'static str, Type)>,
}

impl Resolved {
    /// Fails with SQLSTATE 42804 if PostgreSQL declares the function with `anyelement` or `anyarray`, and none of those
    /// `arguments` has a known type. Only `anycompatible` parameters default to `text`.
    pub fn check_polymorphic_type(&self, arguments: &[Type]) -> Result<()> {
        let is_polymorphic = |declared: &Declared| match self.function.name {
            "array_append" | "array_prepend" | "array_cat" | "array_remove" | "array_replace" => false,
            "array_position" | "array_positions" => false,
            "lag" | "lead" if arguments.len() == 3 => false,
            "to_json" | "to_jsonb" | "json_agg" | "jsonb_agg" => true,
            _ => matches!(declared, Declared::Element | Declared::Array),
        };
        let mut polymorphic = pairs(self.function, arguments).filter(|pair| is_polymorphic(&pair.0)).peekable();
        if polymorphic.peek().is_some() && polymorphic.all(|(_, ty)| ty == Type::UNKNOWN) {
            let message = "could not determine polymorphic type because input has type unknown";
            return Err(error!(DATATYPE_MISMATCH, "{message}").with_hint(ADD_CASTS));
        }
        Ok(())
    }
}

static OVERLOADS: LazyLock<BTreeMap<&str, Vec<&Function>>> = LazyLock::new(|| {
    let mut overloads = BTreeMap::<_, Vec<_>>::new();
    for function in super::all() {
        overloads.entry(function.name).or_default().push(function);
    }
    overloads
});

pub fn function_exists(name: &str) -> bool {
    OVERLOADS.contains_key(name)
}

/// Chooses the overload. Fails with 42883 or 42725, or with 0A000 for a well-known PostgreSQL function that Flotilla
/// lacks. `count(*)` is `count` with no arguments.
pub fn resolve(name: &str, arguments: &[Type], kind: CallKind, context: &dyn FormatContext) -> Result<Resolved> {
    resolve_in(name, arguments, kind, context, &|function| function.extension.is_none())
}

/// Like [`resolve`], among the overloads that satisfy `is_visible`, which may be those of extensions.
pub fn resolve_in(
    name: &str,
    arguments: &[Type],
    kind: CallKind,
    context: &dyn FormatContext,
    is_visible: &dyn Fn(&Function) -> bool,
) -> Result<Resolved> {
    let overloads = OVERLOADS.get(name).map_or(&[][..], Vec::as_slice);
    if overloads.is_empty()
        && let Some(error) = BuiltIn::Function.unsupported(name)
    {
        return Err(error);
    }
    let types: Vec<Type> = arguments.iter().map(|ty| ty.without_modifier()).collect();
    let visible: Vec<_> = overloads.iter().copied().filter(|function| is_visible(function)).collect();
    match (&choose(&visible, &types, kind)[..], overloads.iter().map(|function| function.extension).min().flatten()) {
        ([function], _) => Ok(instantiate(function, arguments)),
        ([], Some(extension)) if visible.is_empty() => Err(undefined(name, &types, kind, context).with_hint(format!(
            "The extension \"{extension}\" has this function. Run CREATE EXTENSION, or name the extension's schema."
        ))),
        ([], _) => Err(undefined(name, &types, kind, context)),
        _ => Err(ambiguous(name, &types, kind, context)),
    }
}

/// Returns the best overloads for `types`. There are several if the call is ambiguous.
fn choose(overloads: &[&'static Function], types: &[Type], kind: CallKind) -> Vec<&'static Function> {
    let mut candidates: Vec<_> = overloads.iter().copied().filter(|function| takes(function, types.len())).collect();
    let exact = match (kind, types) {
        (CallKind::Operator, [Type::UNKNOWN, known] | [known, Type::UNKNOWN]) => &[*known, *known][..],
        _ => types,
    };
    let is_exact = |function: &&Function| pairs(function, exact).all(|(declared, ty)| declared == Declared::Exact(ty));
    let rank = |function: &&Function| (function.is_variadic, function.extension.is_some());
    if let Some(function) = candidates.iter().copied().filter(is_exact).min_by_key(rank) {
        return vec![function];
    }
    candidates.retain(|function| accepts(function, types));
    keep_most(&mut candidates, types, |declared, ty| declared == ty);
    keep_most(&mut candidates, types, |declared, ty| {
        declared == ty || (declared.is_preferred() && declared.category() == ty.category())
    });
    narrow_by_unknown_categories(&mut candidates, types);
    narrow_by_known_type(&mut candidates, types);
    // A variadic overload yields to a fixed one with the same parameters.
    let all = candidates.clone();
    let is_hidden = |function: &Function| {
        all.iter().any(|fixed| !fixed.is_variadic && pairs(fixed, types).eq(pairs(function, types)))
    };
    candidates.retain(|function| !(function.is_variadic && is_hidden(function)));
    candidates
}

/// Returns whether `function` can be called with `count` arguments.
fn takes(function: &Function, count: usize) -> bool {
    match function.parameters {
        [fixed @ .., Declared::Any] if function.is_variadic => count >= fixed.len(),
        [fixed @ .., _] if function.is_variadic => count > fixed.len(),
        parameters => count == parameters.len(),
    }
}

/// Returns the declared type of an argument. The last parameter stands for all further ones.
fn parameter(function: &Function, position: usize) -> Declared {
    function.parameters.get(position).or(function.parameters.last()).copied().unwrap_or(Declared::Any)
}

/// Returns the declared and the actual type of each argument.
fn pairs(function: &Function, types: &[Type]) -> impl Iterator<Item = (Declared, Type)> {
    types.iter().enumerate().map(|(position, ty)| (parameter(function, position), *ty))
}

fn is_implicit(from: Type, to: Type) -> bool {
    from == to || from == Type::UNKNOWN || cast_context(from, to) == Some(CastContext::Implicit)
}

fn accepts(function: &Function, types: &[Type]) -> bool {
    let fits = |(declared, ty): (Declared, Type)| match declared {
        Declared::Exact(to) => is_implicit(ty, to),
        Declared::NonArray => ty.element().is_none(),
        Declared::Enum => element_type(function, types).is_some_and(|ty| ty.category() == Category::Enum),
        Declared::Any | Declared::Element | Declared::Array => true,
    };
    pairs(function, types).all(fits) && element_type(function, types).is_some()
}

/// Returns the type that `Declared::Element` stands for in a call, or `None` if the arguments have no common one.
fn element_type(function: &Function, types: &[Type]) -> Option<Type> {
    let mut elements = Vec::new();
    for (declared, ty) in pairs(function, types).filter(|(_, ty)| *ty != Type::UNKNOWN) {
        match declared {
            Declared::Element | Declared::Enum => elements.push(ty.without_modifier()),
            Declared::Array => elements.push(ty.element()?.without_modifier()),
            _ => {}
        }
    }
    let common =
        if elements.is_empty() { Type::TEXT } else { common_type(&elements, function.name, &DefaultFormat).ok()? };
    let needs_array = function.result == Declared::Array || function.parameters.contains(&Declared::Array);
    let has_array = !common.is_array && common.array().oid() != 0;
    (elements.iter().all(|ty| is_implicit(*ty, common)) && (has_array || !needs_array)).then_some(common)
}

/// Keeps the candidates with the most arguments of a known type for which `matches(declared, actual)` holds.
fn keep_most(candidates: &mut Vec<&'static Function>, types: &[Type], matches: fn(Type, Type) -> bool) {
    let counts = |pair: &(Declared, Type)| matches!(*pair, (Declared::Exact(declared), ty) if matches(declared, ty));
    let score = |function: &Function| pairs(function, types).filter(counts).count();
    let best = candidates.iter().map(|function| score(function)).max();
    candidates.retain(|function| Some(score(function)) == best);
}

/// Returns the category of a parameter, and whether its type is the preferred one of that category.
fn classify(function: &Function, position: usize) -> (Category, bool) {
    match parameter(function, position) {
        Declared::Exact(ty) => (ty.category(), ty.is_preferred()),
        _ => (Category::Pseudo, false),
    }
}

/// Assigns a category to each unknown argument: string if any candidate takes one, or else the one that all take. Keeps
/// the candidates that take these categories, and their preferred types where any candidate does.
fn narrow_by_unknown_categories(candidates: &mut Vec<&'static Function>, types: &[Type]) {
    let mut kept = candidates.clone();
    for position in (0..types.len()).filter(|position| types[*position] == Type::UNKNOWN) {
        let classes: Vec<_> = candidates.iter().map(|function| classify(function, position)).collect();
        let category = match classes.first() {
            _ if classes.iter().any(|(category, _)| *category == Category::String) => Category::String,
            Some((first, _)) if classes.iter().all(|(category, _)| category == first) => *first,
            _ => return,
        };
        let wanted = (category, classes.contains(&(category, true)));
        kept.retain(|function| classify(function, position) == wanted);
    }
    if !kept.is_empty() {
        *candidates = kept;
    }
}

/// If all known arguments have one type, and only one candidate accepts it for the unknown ones too, keeps that one.
fn narrow_by_known_type(candidates: &mut Vec<&'static Function>, types: &[Type]) {
    let mut known = types.iter().filter(|ty| **ty != Type::UNKNOWN);
    let Some(first) = known.next() else { return };
    if candidates.len() > 1 && known.all(|ty| ty == first) {
        let assumed = vec![*first; types.len()];
        let kept: Vec<_> = candidates.iter().copied().filter(|function| accepts(function, &assumed)).collect();
        if kept.len() == 1 {
            *candidates = kept;
        }
    }
}

/// Replaces the declared types of `function`, which accepts `arguments`, by actual ones.
fn instantiate(function: &'static Function, arguments: &[Type]) -> Resolved {
    let element = element_type(function, arguments).unwrap_or(Type::TEXT);
    let actual = |declared| match declared {
        Declared::Exact(ty) => ty,
        Declared::Element | Declared::Enum => element,
        Declared::Array => element.array(),
        Declared::Any | Declared::NonArray => Type::TEXT,
    };
    let target = |(declared, ty): (Declared, Type)| match declared {
        Declared::Any | Declared::NonArray if ty.base != BaseType::Unknown => ty,
        Declared::Array if ty.element() == Some(element) => ty,
        _ if actual(declared) == ty.without_modifier() => ty,
        _ => actual(declared),
    };
    Resolved {
        function,
        arguments: pairs(function, arguments).map(target).collect(),
        result: actual(function.result),
        columns: function.columns.iter().map(|(name, declared)| (*name, actual(*declared))).collect(),
    }
}

fn signature(name: &str, types: &[Type], kind: CallKind, context: &dyn FormatContext) -> String {
    let types: Vec<String> = types.iter().map(|ty| ty.name(context)).collect();
    match (kind, &types[..]) {
        (CallKind::Operator, [operand]) => format!("{name} {operand}"),
        (CallKind::Operator, [left, right]) => format!("{left} {name} {right}"),
        _ => format!("{name}({})", types.join(", ")),
    }
}

const ADD_CASTS: &str = "You might need to add explicit type casts.";

fn undefined(name: &str, types: &[Type], kind: CallKind, context: &dyn FormatContext) -> SqlError {
    if let Some(absent) = types.iter().find(|ty| ty.is_absent()) {
        return absent.unsupported();
    }
    let call = signature(name, types, kind, context);
    match kind {
        CallKind::Function => error!(UNDEFINED_FUNCTION, "function {call} does not exist")
            .with_hint(format!("No function matches the given name and argument types. {ADD_CASTS}")),
        CallKind::Operator if types.len() == 1 => error!(UNDEFINED_FUNCTION, "operator does not exist: {call}")
            .with_hint(
                "No operator matches the given name and argument type. You might need to add an explicit type cast.",
            ),
        CallKind::Operator => error!(UNDEFINED_FUNCTION, "operator does not exist: {call}")
            .with_hint(format!("No operator matches the given name and argument types. {ADD_CASTS}")),
    }
}

fn ambiguous(name: &str, types: &[Type], kind: CallKind, context: &dyn FormatContext) -> SqlError {
    let call = signature(name, types, kind, context);
    match kind {
        CallKind::Function => error!(AMBIGUOUS_FUNCTION, "function {call} is not unique")
            .with_hint(format!("Could not choose a best candidate function. {ADD_CASTS}")),
        CallKind::Operator => error!(AMBIGUOUS_FUNCTION, "operator is not unique: {call}")
            .with_hint(format!("Could not choose a best candidate operator. {ADD_CASTS}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operands(name: &str, arguments: [Type; 2]) -> Vec<Type> {
        resolve(name, &arguments, CallKind::Operator, &DefaultFormat).unwrap().arguments
    }

    #[test]
    fn concatenation_prefers_text_unless_an_operand_is_an_array() {
        let integers = Type::INT4.array();
        assert_eq!(operands("||", [Type::UNKNOWN, Type::UNKNOWN]), [Type::TEXT; 2]);
        assert_eq!(operands("||", [Type::VARCHAR, Type::UNKNOWN]), [Type::TEXT; 2]);
        assert_eq!(operands("||", [Type::VARCHAR, Type::VARCHAR]), [Type::TEXT; 2]);
        assert_eq!(operands("||", [Type::INT4, Type::UNKNOWN]), [Type::INT4, Type::TEXT]);
        assert_eq!(operands("||", [integers, Type::UNKNOWN]), [integers; 2]);
        assert_eq!(operands("||", [integers, Type::INT8]), [Type::INT8.array(), Type::INT8]);
    }

    #[test]
    fn no_overload_is_defined_twice() {
        for overloads in OVERLOADS.values() {
            for (position, function) in overloads.iter().enumerate() {
                assert!(!overloads[..position].contains(function), "{function:?}{:?}", function.parameters);
            }
        }
    }
}
