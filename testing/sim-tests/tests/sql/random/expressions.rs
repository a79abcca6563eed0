//! The rules for expressions.

use flotilla_sql_lite::{Signature, SignatureKind};

use super::generator::{Generator, TYPES};

/// Expressions of any type `$T`.
const GENERIC: &[&str] = &[
    "CASE WHEN <bool> THEN <$T> {|ELSE <$T>} END",
    "CASE <int4> WHEN <int4> THEN <$T> WHEN <int8> THEN <$T> END",
    "{coalesce|coalesce|greatest|least|nullif}(<$T>, <$T>)",
    "({<any>|<text>|<$T>})::{text|text|varchar(3)|char(2)}::\"$T\"",
    "(<$T>)::text::\"$T\"",
    "(<query $T> LIMIT 1)",
    "(ARRAY[<$T>, <$T>])[{1|<int4>}]",
    "(ROW(<$T>, <any>)).f1",
];

/// Conditions on operands of any type `$T`.
const CONDITIONS: &[&str] = &[
    "(<$T> {=|=|<>|<|<=|>|>=|IS DISTINCT FROM} <$T>)",
    "(<$T> {=|<|>=} <constant $T>)",
    "({<int2>|<int8>|<numeric>|<float4>} {=|<|>} {<int4>|<int8>|<numeric>|<float8>})",
    "(<bool> {AND|AND|OR|AND NOT} <bool>)",
    "(<bool> IS {TRUE|NOT FALSE|UNKNOWN})",
    "({<$T>|ROW(<$T>, <any>)} IS {|NOT} NULL)",
    "(<$T> {|NOT} BETWEEN {|SYMMETRIC} <$T> AND <$T>)",
    "(<$T> {|NOT} IN (<$T>, <constant $T>))",
    "(<$T> {IN|NOT IN|= ANY|< ALL} (<query $T>))",
    "(<$T> {= ANY|<> ALL} (ARRAY[<$T>, <$T>]))",
    "((<$T>, <int4>) {=|<|>=} (<$T>, <int8>))",
    "({|NOT} EXISTS (<query>))",
    "(<text> {LIKE|NOT ILIKE|SIMILAR TO} <text> {|ESCAPE '#'})",
];

/// Expressions whose syntax belongs to one type.
const SPECIAL: &[(&str, &str)] = &[
    ("_int4", "{(<_int4>)[<int4>:<int4>]|ARRAY(<query int4>)}"),
    ("int4", "({<int2>|<int8>|<numeric>|<float8>|<bool>|<oid>})::int4"),
    ("interval", "(<interval>)::interval {year|day to minute|second(0)}"),
    ("jsonb", "(<jsonb>)[{<int4>|<text>}]"),
    ("numeric", "({<numeric>|<int8>|<float8>})::numeric{|(5, 2)|(3, -2)}"),
    ("timestamptz", "({<date>|<timestamp>})::timestamptz{|(0)}"),
];

/// Expressions whose values have tens or hundreds of kilobytes.
const LARGE: &[(&str, &str)] = &[
    ("_int4", "ARRAY(SELECT generate_series(1, {100|3000}))"),
    ("_text", "{string_to_array(repeat('ab,', 3000), ',')|ARRAY(SELECT repeat('x', 5000) FROM generate_series(1, 9))}"),
    ("bpchar", "'a'::char({2000|100000})"),
    ("bytea", "repeat('x', {2000|100000})::bytea"),
    ("json", "('[' || repeat('[1], ', 3000) || '0]')::json"),
    ("jsonb", "('[' || repeat('[1], ', 3000) || '0]')::jsonb"),
    ("numeric", "repeat('7', 3000)::numeric"),
    ("text", "repeat({'x'|'é'|'a, '|'%_'|'/*'}, {1000|50000})"),
];

impl Generator {
    /// Returns an expression of type `ty`.
    pub(super) fn expr(&mut self, ty: &str) -> String {
        if self.depth_left == 0 || self.chance(30) {
            return self.leaf(ty);
        }
        self.nested(|this| {
            let special = SPECIAL.iter().find(|(name, _)| *name == ty).filter(|_| this.chance(15));
            let function = this.function(&[SignatureKind::Scalar, SignatureKind::Operator], Some(ty));
            match (special, function) {
                (Some((_, template)), _) => this.expand(template),
                _ if ty == "bool" && this.chance(70) => {
                    let operand = if this.chance(40) { "int4" } else { this.pick(&TYPES[..20]) };
                    this.expand_one(CONDITIONS, operand)
                }
                (_, Some(function)) if this.chance(75) => this.call(&function),
                _ => this.expand_one(GENERIC, ty),
            }
        })
    }

    fn leaf(&mut self, ty: &str) -> String {
        if let Some((_, template)) = LARGE.iter().find(|(name, _)| *name == ty).filter(|_| self.chance(8)) {
            return self.expand(template);
        }
        let columns: Vec<_> =
            self.scope.iter().filter(|column| column.1 == ty).map(|column| column.0.clone()).collect();
        if columns.is_empty() || self.chance(30) { self.constant(ty) } else { self.pick(&columns) }
    }

    fn arguments(&mut self, function: &Signature) -> Vec<String> {
        function.parameters.iter().map(|ty| self.expr(ty)).collect()
    }

    pub(super) fn call(&mut self, function: &Signature) -> String {
        match (function.kind, function.name, &self.arguments(function)[..]) {
            (SignatureKind::Operator, symbol, [operand]) => format!("({symbol} {operand})"),
            (SignatureKind::Operator, symbol, [left, right]) => format!("({left} {symbol} {right})"),
            (SignatureKind::Aggregate, name, []) => format!("{name}(*)"),
            // The quotes turn off the special syntax of functions such as `extract`.
            (_, name, arguments) => format!("\"{name}\"({})", arguments.join(", ")),
        }
    }

    pub(super) fn aggregate(&mut self, ty: &str) -> String {
        let Some(function) = self.function(&[SignatureKind::Aggregate], Some(ty)) else { return self.constant(ty) };
        let arguments = self.arguments(&function).join(", ");
        let inner = match self.below(4) {
            _ if arguments.is_empty() => "*".to_owned(),
            0 => format!("DISTINCT {arguments}"),
            1 => arguments + &self.expand(" ORDER BY <key> {|DESC}"),
            _ => arguments,
        };
        format!("{}({inner}){}", function.name, self.expand("{|| FILTER (WHERE <bool>)}"))
    }

    pub(super) fn window(&mut self, ty: &str) -> String {
        let kind = self.pick(&[SignatureKind::Window, SignatureKind::Aggregate]);
        let Some(function) = self.function(&[kind], Some(ty)) else { return self.expr(ty) };
        let ordered = ["int2", "int8", "float8", "numeric", "date", "timestamptz", "interval"];
        let key = self.pick(&ordered);
        let offset = if ordered[..4].contains(&key) { key } else { "interval" };
        let (unit, offset) = self.pick(&[("ROWS", "int8"), ("GROUPS", "int8"), ("RANGE", offset)]);
        let edge = format!("<constant {offset}> {{PRECEDING|FOLLOWING}}");
        let frame = match self.below(4) {
            0 => String::new(),
            1 => format!("{unit} BETWEEN {edge} AND {edge}"),
            2 => format!("{unit} BETWEEN {{UNBOUNDED PRECEDING|CURRENT ROW}} AND {edge}"),
            _ => format!("{unit} BETWEEN {edge} AND {{UNBOUNDED FOLLOWING|CURRENT ROW}}"),
        };
        let window = format!(" OVER ({{|PARTITION BY <key>}} ORDER BY <{key}> {{|DESC|NULLS FIRST}} {frame})");
        self.call(&function) + &self.expand(&window)
    }
}
