//! A generator of statements in the manner of SQLsmith (Seltenreich, 2016).
//!
//! It expands templates, in which a word in angle brackets stands for a rule of the grammar. It tracks the types of
//! expressions and the columns in scope, so that most statements pass the binder and reach the executor.

use std::collections::BTreeMap;

use flotilla_sql_lite::{Signature, SignatureKind, signatures};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha12Rng;

/// The types of the columns. The tables `t` and `u` have the key `k`, and a column `c_<type>` of each of these.
#[rustfmt::skip]
pub(super) const TYPES: [&str; 24] = [
    "bool", "int2", "int4", "int8", "float4", "float8", "numeric", "text", "varchar", "bpchar", "name", "char", "bytea",
    "date", "time", "timestamp", "timestamptz", "interval", "uuid", "oid", "_int4", "_text", "jsonb", "json",
];

/// An expression that is in scope, and its type.
pub(super) type Column = (String, String);

pub(crate) struct Generator {
    rng: ChaCha12Rng,
    /// Changes some literals, without affecting the other choices.
    variation: Option<ChaCha12Rng>,
    signatures: Vec<Signature>,
    /// The boundary values of each type, in the text format.
    values: BTreeMap<&'static str, Vec<&'static str>>,
    pub(super) scope: Vec<Column>,
    /// The number of further levels of nesting that are allowed.
    pub(super) depth_left: u32,
    aliases: u32,
}

impl Generator {
    pub(crate) fn new(seed: u64) -> Self {
        let mut values = BTreeMap::<_, Vec<_>>::new();
        let lines = include_str!("../../../../../sql-lite/types/src/value/boundary_values.txt").lines();
        for (names, list) in lines.filter_map(|line| line.split_once(": ")) {
            names.split(' ').for_each(|name| values.entry(name).or_default().extend(list.split(" ; ")));
        }
        let (rng, signatures) = (ChaCha12Rng::seed_from_u64(seed), signatures().collect());
        Self { rng, variation: None, signatures, values, scope: Vec::new(), depth_left: 0, aliases: 0 }
    }

    pub(super) fn below(&mut self, limit: usize) -> usize {
        self.rng.random_range(0..limit)
    }

    /// Like [`Self::below`], for a choice in which the results of [`Self::variants`] may differ.
    fn literal_below(&mut self, limit: usize) -> usize {
        let drawn = self.below(limit);
        let Some(rng) = &mut self.variation else { return drawn };
        if rng.random_bool(0.5) { rng.random_range(0..limit) } else { drawn }
    }

    /// Returns `count` results of `generate` that differ only in their literals.
    pub(super) fn variants(&mut self, count: u64, generate: fn(&mut Self) -> String) -> Vec<String> {
        let (seed, aliases) = (self.rng.random::<u64>(), self.aliases);
        let variant = |number: u64| {
            (self.rng, self.aliases) = (ChaCha12Rng::seed_from_u64(seed), aliases);
            self.variation = Some(ChaCha12Rng::seed_from_u64(seed ^ number));
            generate(self)
        };
        (1..=count).map(variant).collect()
    }

    pub(crate) fn chance(&mut self, percent: usize) -> bool {
        self.below(100) < percent
    }

    pub(crate) fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())].clone()
    }

    pub(super) fn alias(&mut self) -> String {
        self.aliases += 1;
        format!("a{}", self.aliases)
    }

    /// Returns a function of one of `kinds`, with the result type `ty` if that is given.
    pub(super) fn function(&mut self, kinds: &[SignatureKind], ty: Option<&str>) -> Option<Signature> {
        let fits = |it: &&Signature| kinds.contains(&it.kind) && ty.is_none_or(|ty| it.result == ty);
        let candidates: Vec<_> = self.signatures.iter().filter(fits).collect();
        candidates.get(self.rng.random_range(0..candidates.len().max(1))).copied().cloned()
    }

    /// Returns a constant of type `ty`. About half are ordinary values, so that not every calculation overflows.
    pub(super) fn constant(&mut self, ty: &str) -> String {
        match (ty.strip_prefix('_'), self.values.get(ty).cloned()) {
            _ if self.chance(8) => format!("NULL::\"{ty}\""),
            (Some(element), _) => {
                let elements: Vec<_> = (0..self.below(4)).map(|_| self.constant(element)).collect();
                format!("ARRAY[{}]::\"{ty}\"", elements.join(", "))
            }
            (None, Some(values)) => {
                let count = if self.chance(50) { values.len().min(4) } else { values.len() };
                format!("'{}'::\"{ty}\"", values[self.literal_below(count)].replace('\'', "''"))
            }
            (None, None) => self.expand("ROW(<any>, <any>)"),
        }
    }

    /// Runs `generate` one level deeper, and then restores the scope.
    pub(super) fn nested<T>(&mut self, generate: impl FnOnce(&mut Self) -> T) -> T {
        let (depth, scope) = (self.depth_left, self.scope.clone());
        self.depth_left = depth.saturating_sub(1);
        let result = generate(self);
        (self.depth_left, self.scope) = (depth, scope);
        result
    }

    /// Expands one of `templates`. In it, `$T` stands for `ty`.
    pub(crate) fn expand_one(&mut self, templates: &[&str], ty: &str) -> String {
        let template = self.pick(templates).replace("$T", ty);
        self.expand(&template)
    }

    /// Replaces each `{a|b}` by one of its alternatives, and each `<rule>` by what the rule generates.
    pub(crate) fn expand(&mut self, template: &str) -> String {
        let is_rule = |at: usize| template[at + 1..].starts_with(|c: char| c.is_ascii_lowercase() || c == '_');
        let opening = template.char_indices().find(|(at, c)| *c == '{' || (*c == '<' && is_rule(*at)));
        let Some((start, bracket)) = opening else { return template.to_owned() };
        let (inner, rest) = template[start + 1..].split_once(if bracket == '{' { '}' } else { '>' }).unwrap();
        let middle = if bracket == '{' {
            let alternative = self.pick(&inner.split('|').collect::<Vec<_>>());
            self.expand(alternative)
        } else {
            self.rule(inner)
        };
        format!("{}{middle}{}", &template[..start], self.expand(rest))
    }

    fn rule(&mut self, name: &str) -> String {
        let ty = self.pick(&TYPES);
        match name.split_once(' ').unwrap_or((name, "")) {
            ("any", _) => self.expr(ty),
            ("key", _) => self.expr(if ty == "json" { "int4" } else { ty }),
            ("column", _) => format!("c_{ty}"),
            ("type", _) => format!("\"{ty}\""),
            ("small", _) => self.literal_below(12).to_string(),
            ("constant", ty) => self.constant(ty),
            ("query", "") => self.query(&[ty.to_owned(), "int4".to_owned()]),
            ("query", ty) => self.query(&[ty.to_owned()]),
            ("aggregate", ty) => self.aggregate(ty),
            ("window", ty) => self.window(ty),
            ("set", ty) => {
                self.function(&[SignatureKind::Set], Some(ty)).map_or_else(|| "NULL".into(), |set| self.call(&set))
            }
            (ty, _) => self.expr(ty),
        }
    }

    /// Deletes, repeats, swaps or replaces a few tokens.
    pub(super) fn mutate(&mut self, statement: &str) -> String {
        const WORDS: &str = "( ) , * . ; NULL DEFAULT ALL DISTINCT NOT $1 0 -1 2147483648 '' t k () [1] ::text OVER()";
        let mut tokens: Vec<_> = statement.split_inclusive([' ', '(', ')', ',']).map(str::to_owned).collect();
        for _ in 0..=self.below(2) {
            let (at, other) = (self.below(tokens.len()), self.below(tokens.len()));
            match self.below(4) {
                0 => tokens[at].clear(),
                1 => tokens[at] = tokens[other].clone(),
                2 => tokens.swap(at, other),
                _ => tokens[at] = format!(" {} ", self.pick(&WORDS.split(' ').collect::<Vec<_>>())),
            }
        }
        tokens.concat()
    }
}
