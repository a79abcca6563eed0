//! The built-in functions and operators as `pg_proc` and `pg_operator` describe them.
//!
//! Their OIDs are positions in the tables of functions, so they may differ between releases.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use flotilla_sql_types::schema::quote_identifier;
use flotilla_sql_types::value::{BaseType, Type};

use super::super::{Body, Declared, Function, Volatility};
use super::types::{BuiltInType, built_in_type_name};

/// The starts of ranges of OIDs that no other built-in object uses.
const FIRST_FUNCTION_OID: u32 = 6300;
const FIRST_OPERATOR_OID: u32 = 14_000;

const CSTRING: u32 = 2275;
const INTERNAL: u32 = 2281;
const ANY_ENUM: u32 = 3500;

/// The functions that `pg_am` and `pg_type` refer to, with their OIDs and result types. Statements cannot call them.
const HANDLERS: [(u32, &str, u32); 4] = [
    (3, "heap_tableam_handler", 269),
    (330, "bthandler", 325),
    (6179, "array_subscript_handler", INTERNAL),
    (6180, "raw_array_subscript_handler", INTERNAL),
];

/// The comparison operators, in the order of the strategy numbers of a B-tree. The last has no strategy.
pub const COMPARISONS: [&str; 6] = ["<", "<=", "=", ">=", ">", "<>"];

/// One overload of a function or an operator.
pub struct Routine {
    pub oid: u32,
    pub name: String,
    /// The OIDs of the types.
    pub parameters: Vec<u32>,
    pub result: u32,
    /// Whether another routine has the same name.
    pub is_overloaded: bool,
    /// `None` for a comparison, and for the input and output functions of types, which statements cannot call.
    pub function: Option<&'static Function>,
}

/// Sorted by OID, like the operators.
static FUNCTIONS: LazyLock<Vec<Routine>> = LazyLock::new(|| {
    let mut routines: Vec<_> = super::super::all().filter(|it| !it.is_operator()).map(Routine::of).collect();
    let mut seen = BTreeSet::new();
    let of_types = BuiltInType::all().flat_map(|ty| io_routines(ty.io_functions(), ty.oid));
    routines.extend(of_types.filter(|routine| seen.insert(routine.name.clone())));
    let shared =
        |prefix: &'static str| ["in", "out", "recv", "send"].into_iter().map(move |it| format!("{prefix}{it}"));
    routines.extend(io_routines(shared("enum_"), ANY_ENUM));
    routines.extend(io_routines(shared("domain_"), 2276).step_by(2));
    (FIRST_FUNCTION_OID..).zip(&mut routines).for_each(|(oid, routine)| routine.oid = oid);
    // Drivers recognize an array type by these, and some by their OIDs.
    let of_arrays = [750, 751, 2400, 2401].into_iter().zip(io_routines(shared("array_"), Type::ANYARRAY.oid()));
    let handlers =
        HANDLERS.map(|(oid, name, result)| (oid, Routine::without_body(name.to_owned(), vec![INTERNAL], result)));
    routines.extend(of_arrays.chain(handlers).map(|(oid, routine)| Routine { oid, ..routine }));
    routines.sort_by_key(|routine| routine.oid);
    mark_overloads(routines)
});

static OPERATORS: LazyLock<Vec<Routine>> = LazyLock::new(|| {
    let is_listed = |ty: &Type| {
        let has_those_of_another = ty.base.is_reg() || matches!(ty.base, BaseType::Varchar | BaseType::Cidr);
        ty.is_comparable() && !has_those_of_another && !matches!(*ty, Type::UNKNOWN | Type::INT2VECTOR)
    };
    let compared = BaseType::ALL.iter().map(|base| Type::new(*base)).filter(is_listed).map(Type::oid);
    let comparisons = compared
        .chain([ANY_ENUM])
        .flat_map(|ty| COMPARISONS.map(|name| Routine::without_body(name.to_owned(), vec![ty, ty], Type::BOOL.oid())));
    let all = comparisons.chain(super::super::all().filter(|it| it.is_operator()).map(Routine::of));
    mark_overloads((FIRST_OPERATOR_OID..).zip(all).map(|(oid, routine)| Routine { oid, ..routine }).collect())
});

fn mark_overloads(mut routines: Vec<Routine>) -> Vec<Routine> {
    let mut seen = BTreeSet::new();
    let repeated: BTreeSet<_> =
        routines.iter().map(|it| it.name.clone()).filter(|it| !seen.insert(it.clone())).collect();
    routines.iter_mut().for_each(|routine| routine.is_overloaded = repeated.contains(&routine.name));
    routines
}

/// Returns the routines for the `names` of the input, output, receive and send functions of the type `ty`.
fn io_routines(names: impl Iterator<Item = String>, ty: u32) -> impl Iterator<Item = Routine> {
    let signatures = [(CSTRING, ty), (ty, CSTRING), (INTERNAL, ty), (ty, Type::BYTEA.oid())];
    names.zip(signatures).map(move |(name, (parameter, result))| {
        let mut parameters = vec![parameter];
        // The input functions that several types share also take the type and its modifier.
        let is_shared = ["array_", "domain_", "record_", "range_", "multirange_"].iter().any(|it| name.starts_with(it));
        if is_shared && parameter != ty {
            parameters.extend([Type::OID.oid(), Type::INT4.oid()]);
        }
        Routine::without_body(name, parameters, result)
    })
}

const fn declared_oid(declared: Declared) -> u32 {
    match declared {
        Declared::Exact(ty) => ty.oid(),
        Declared::Any => 2276,
        Declared::NonArray => 2776,
        Declared::Element => 5077,
        Declared::Array => 5078,
        Declared::Enum => ANY_ENUM,
    }
}

fn find(routines: &'static [Routine], oid: u32) -> Option<&'static Routine> {
    routines.binary_search_by_key(&oid, |routine| routine.oid).ok().map(|position| &routines[position])
}

fn type_name(oid: u32) -> String {
    built_in_type_name(oid).unwrap_or_else(|| oid.to_string())
}

impl Routine {
    fn of(function: &'static Function) -> Self {
        let parameters = function.parameters.iter().copied().map(declared_oid).collect();
        let described = Self::without_body(function.name.to_owned(), parameters, declared_oid(function.result));
        Self { function: Some(function), ..described }
    }

    const fn without_body(name: String, parameters: Vec<u32>, result: u32) -> Self {
        Self { oid: 0, name, parameters, result, is_overloaded: false, function: None }
    }

    pub fn functions() -> &'static [Self] {
        &FUNCTIONS
    }

    pub fn operators() -> &'static [Self] {
        &OPERATORS
    }

    pub fn function(oid: u32) -> Option<&'static Self> {
        find(&FUNCTIONS, oid)
    }

    pub fn operator(oid: u32) -> Option<&'static Self> {
        find(&OPERATORS, oid)
    }

    /// Returns the OID of the binary operator `name` for two values of the type `ty`, or 0 if there is none.
    pub fn operator_oid(name: &str, ty: u32) -> u32 {
        OPERATORS.iter().find(|it| it.parameters == [ty, ty] && it.name == name).map_or(0, |it| it.oid)
    }

    /// Returns `pg_proc.prokind`.
    pub fn kind(&self) -> &'static str {
        match self.function.map(|function| function.body) {
            Some(Body::Aggregate(_)) => "a",
            Some(Body::Window(_)) => "w",
            _ => "f",
        }
    }

    pub fn volatility(&self) -> Volatility {
        self.function.map_or(Volatility::Stable, |function| function.volatility)
    }

    pub fn is_strict(&self) -> bool {
        self.function.is_none_or(|function| function.is_strict)
    }

    pub fn is_variadic(&self) -> bool {
        self.function.is_some_and(|function| function.is_variadic)
    }

    pub fn returns_set(&self) -> bool {
        self.function.is_some_and(|function| matches!(function.body, Body::Set(_)))
    }

    /// Returns the mode, name and type of each parameter, followed by the named result columns. The mode is a letter of
    /// `pg_proc.proargmodes`. Only result columns have names.
    pub fn arguments(&self) -> impl Iterator<Item = (&'static str, &'static str, u32)> {
        let inputs = (1..).zip(&self.parameters).map(|(number, ty)| {
            (if self.is_variadic() && number == self.parameters.len() { "v" } else { "i" }, "", *ty)
        });
        let columns = self.function.into_iter().flat_map(|function| function.columns);
        inputs.chain(columns.map(|(name, declared)| ("o", *name, declared_oid(*declared))))
    }

    /// Returns the parameter types in parentheses, as `regprocedure` and `regoperator` show them.
    pub fn signature(&self, is_operator: bool) -> String {
        let missing = (is_operator && self.parameters.len() == 1).then(|| "NONE".to_owned());
        let names: Vec<_> = missing.into_iter().chain(self.parameters.iter().copied().map(type_name)).collect();
        format!("({})", names.join(","))
    }

    /// Returns the result of `pg_get_function_arguments`.
    pub(super) fn argument_list(&self) -> String {
        let texts = self.arguments().map(|(mode, name, ty)| match mode {
            "o" => format!("OUT {} {}", quote_identifier(name), type_name(ty)),
            "v" => format!("VARIADIC {}", type_name(ty)),
            _ => type_name(ty),
        });
        texts.collect::<Vec<_>>().join(", ")
    }

    /// Returns the result of `pg_get_function_result`.
    pub(super) fn result_name(&self) -> String {
        format!("{}{}", if self.returns_set() { "SETOF " } else { "" }, type_name(self.result))
    }

    /// Returns the result of `pg_get_functiondef`.
    pub(super) fn definition(&self) -> String {
        let options = [
            (self.kind() == "w", " WINDOW"),
            (self.volatility() == Volatility::Immutable, " IMMUTABLE"),
            (self.volatility() == Volatility::Stable, " STABLE"),
            (self.is_strict(), " STRICT"),
        ];
        let options: String = options.into_iter().filter_map(|(is_set, word)| is_set.then_some(word)).collect();
        format!(
            "CREATE OR REPLACE FUNCTION pg_catalog.{}({})\n RETURNS {}\n LANGUAGE internal\n{options}{}\
             AS $function${}$function$\n",
            quote_identifier(&self.name),
            self.argument_list(),
            self.result_name(),
            if options.is_empty() { "" } else { "\n" },
            self.name,
        )
    }
}
