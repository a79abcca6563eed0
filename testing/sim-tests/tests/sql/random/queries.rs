//! The rules for queries.

use flotilla_sql_lite::SignatureKind;

use super::generator::{Generator, TYPES};

impl Generator {
    /// Returns a query in parentheses whose columns have `types`.
    pub(super) fn query(&mut self, types: &[String]) -> String {
        let query = self.nested(|this| match this.below(if this.depth_left == 0 { 7 } else { 10 }) {
            0 => format!("VALUES ({}), ({})", this.list(types, "<$T>"), this.list(types, "<$T>")),
            1..7 => this.select(types),
            7 => this.query(types) + &this.expand(" {UNION|INTERSECT|EXCEPT} {|ALL} ") + &this.query(types),
            _ => this.with(types),
        });
        format!("({query})")
    }

    /// Expands `template` for each of `types`.
    fn list(&mut self, types: &[String], template: &str) -> String {
        types.iter().map(|ty| self.expand_one(&[template], ty)).collect::<Vec<_>>().join(", ")
    }

    fn select(&mut self, types: &[String]) -> String {
        let outer = self.scope.len();
        let from = self.relation();
        let filter = self.expand("{|WHERE <bool>}");
        let (targets, grouping) = match self.below(10) {
            0 => (self.list(types, "<aggregate $T>"), self.expand("{|HAVING <aggregate bool>}")),
            1 => {
                let column = outer + self.below(self.scope.len() - outer);
                let (key, ty) = self.scope[column].clone();
                let target = |it: &String| if *it == ty { key.clone() } else { self.aggregate(it) };
                let targets = types.iter().map(target).collect::<Vec<_>>().join(", ");
                let sets = [format!("ROLLUP ({key})"), format!("GROUPING SETS ({key}, (), {key})"), key.clone(), key];
                (targets, format!("GROUP BY {}", sets[self.below(sets.len())]))
            }
            2 | 3 => (self.list(types, "<window $T>"), String::new()),
            4 => (self.expand("{DISTINCT|DISTINCT ON (1)} ") + &self.list(types, "<$T>"), String::new()),
            5 => (self.list(types, "{<set $T>|<$T>}"), String::new()),
            _ => (self.list(types, "<$T>"), self.expand("{||||ORDER BY <key>, <key> DESC}")),
        };
        let order = if grouping.starts_with("ORDER") { "" } else { "{||ORDER BY 1|ORDER BY 1 DESC NULLS LAST}" };
        let tail = self.expand(order);
        let query = format!("SELECT {targets} FROM {from} {filter} {grouping} {tail}");
        if self.chance(25) {
            let limit = self.expand("{LIMIT <small>|LIMIT <constant int8>|LIMIT 3 OFFSET <constant int8>|FOR UPDATE}");
            return format!("SELECT * FROM ({query} {limit}) {}", self.alias());
        }
        query
    }

    fn with(&mut self, types: &[String]) -> String {
        let (name, first) = (self.alias(), self.query(types));
        let columns = (0..types.len()).map(|at| format!("x{at}")).collect::<Vec<_>>().join(", ");
        if self.chance(50) {
            return format!("WITH {name} AS {first} SELECT l.* FROM {name} l, {name} r");
        }
        self.scope.extend(types.iter().enumerate().map(|(at, ty)| (format!("{name}.x{at}"), ty.clone())));
        let (union, step) = (self.expand("UNION {|ALL}"), self.list(types, "<$T>"));
        format!(
            "WITH RECURSIVE {name} ({columns}, n) AS (SELECT *, 0 FROM {first} f {union} \
             SELECT {step}, n + 1 FROM {name} WHERE n < 3) SELECT {columns} FROM {name}"
        )
    }

    /// Adds the columns of `t`, `u` or `v` to the scope.
    pub(super) fn add_table(&mut self, alias: &str) {
        self.scope.extend(TYPES.map(|ty| (format!("{alias}.c_{ty}"), ty.to_owned())));
        self.scope.push((format!("{alias}.k"), "int4".to_owned()));
    }

    /// Returns an item of a `FROM` clause, and adds its columns to the scope.
    fn relation(&mut self) -> String {
        let alias = self.alias();
        match self.below(if self.depth_left == 0 { 6 } else { 11 }) {
            0..5 => {
                self.add_table(&alias);
                format!("{} {alias}", self.pick(&["t", "t", "u", "u", "v"]))
            }
            5 => {
                let function = self.function(&[SignatureKind::Set], None).unwrap();
                let call = self.nested(|this| this.call(&function));
                let ty = if function.result == "record" { "text".to_owned() } else { function.result };
                self.scope.push((format!("{alias}.x"), ty));
                format!("{call} {} {alias} (x)", self.expand("{|WITH ORDINALITY}"))
            }
            6 | 7 => {
                let types = [self.pick(&TYPES).to_owned(), "int4".to_owned()];
                let query = self.query(&types);
                self.scope.extend(["x", "y"].map(|name| format!("{alias}.{name}")).into_iter().zip(types));
                format!("LATERAL {query} {alias} (x, y)")
            }
            _ => self.join(),
        }
    }

    fn join(&mut self) -> String {
        self.depth_left -= 1;
        let (left, right) = (self.relation(), self.relation());
        let condition = self.expand("{<bool>|<int4> = <int4>|<text> = <text> AND <bool>}");
        self.depth_left += 1;
        format!("({left} {} JOIN {right} ON {condition})", self.expand("{||LEFT|LEFT|RIGHT|FULL}"))
    }
}
