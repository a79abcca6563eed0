//! Calls of functions, aggregates and window functions.

use flotilla_sql_functions::functions::{Declared, Function};
use flotilla_sql_types::error::{Result, SqlError};
use flotilla_sql_types::schema::{DeclaredType, Fragment, quote_identifier, quote_literal};
use flotilla_sql_types::value::Type;
use pg_query::NodeEnum;
use pg_query::protobuf::{CoercionForm, FuncCall, Node, SortBy, SortByDir, SortByNulls, WindowDef, a_const};

use super::expr::{Term, child, is_function_cast, terms};
use super::text::Text;
use super::{Casts, Deparser, Form, Purpose, VIEW_BYTES_MAX};
use crate::bind::ast::{self, expect_node};
use crate::bind::columns::{element_domain, parameter_domain};
use crate::bind::expr::INTERVAL_PARTS;
use crate::bind::query::frame_option as option;

/// An argument, with the type to which the call converts it, if it does.
type Argument<'a> = (Term<'a>, Option<Type>);

/// Returns the SQL syntax of a call with these argument types. Each entry is a text, and the position of the argument
/// that follows it. The second result closes the call. Returns `None` if the function has no such syntax.
fn sql_syntax(name: &str, types: &[Type]) -> Option<(&'static [(&'static str, usize)], &'static str)> {
    let parts: &[_] = match (name, types) {
        ("timezone", [_, _]) => &[("(", 1), (" AT TIME ZONE ", 0)],
        ("overlaps", [_, _, _, _]) => return Some((&[("((", 0), (", ", 1), (") OVERLAPS (", 2), (", ", 3)], "))")),
        ("position", [_, _]) => return Some((&[("POSITION((", 1), (") IN (", 0)], "))")),
        ("overlay", [_, _, _]) => &[("OVERLAY(", 0), (" PLACING ", 1), (" FROM ", 2)],
        ("overlay", [_, _, _, _]) => &[("OVERLAY(", 0), (" PLACING ", 1), (" FROM ", 2), (" FOR ", 3)],
        ("substring", [_, Type::INT4]) => &[("SUBSTRING(", 0), (" FROM ", 1)],
        ("substring", [_, Type::INT4, _]) => &[("SUBSTRING(", 0), (" FROM ", 1), (" FOR ", 2)],
        ("substring", [_, _, _]) => &[("SUBSTRING(", 0), (" SIMILAR ", 1), (" ESCAPE ", 2)],
        ("btrim", [_]) => &[("TRIM(BOTH FROM ", 0)],
        ("btrim", [_, _]) => &[("TRIM(BOTH ", 1), (" FROM ", 0)],
        ("ltrim", [_]) => &[("TRIM(LEADING FROM ", 0)],
        ("ltrim", [_, _]) => &[("TRIM(LEADING ", 1), (" FROM ", 0)],
        ("rtrim", [_]) => &[("TRIM(TRAILING FROM ", 0)],
        ("rtrim", [_, _]) => &[("TRIM(TRAILING ", 1), (" FROM ", 0)],
        ("pg_collation_for", [_]) => &[("COLLATION FOR (", 0)],
        _ => return None,
    };
    Some((parts, ")"))
}

/// Returns the text of a string literal.
fn string_literal(term: Term<'_>) -> Option<&str> {
    let Term::Node(NodeEnum::AConst(constant)) = term else { return None };
    if let Some(a_const::Val::Sval(text)) = &constant.val { Some(&text.sval) } else { None }
}

/// Returns whether a parameter takes a value as it is. A literal then has no type, and a domain stays one.
fn takes_any(function: &Function, position: usize) -> bool {
    let declared = function.parameters.get(position).or(function.parameters.last());
    declared == Some(&Declared::Any)
}

impl<'a> Deparser<'a, '_> {
    /// Writes a call whose result has the type `result`.
    pub(super) fn call(&mut self, node: &'a FuncCall, result: DeclaredType, casts: Casts) -> Result<()> {
        let (args, path) = (terms(&node.args)?, ast::strings(&node.funcname));
        let name = *path.last().ok_or_else(ast::malformed)?;
        // Without an overload, the call is `pg_typeof` or a cast in function syntax, such as `int4(x)`.
        let Some((function, types)) = self.trace.call(node) else {
            let input = *args.first().ok_or_else(ast::malformed)?;
            let from = self.type_of(input)?.ty;
            if name != "pg_typeof" && (result.user_type().is_some() || !is_function_cast(from, result.ty)) {
                return self.cast(input, result, casts);
            }
            let open = format!("{}(", quote_identifier(name));
            let open = if matches!(self.purpose, Purpose::View) { self.binder.env.qualify_types(open) } else { open };
            return self.enclosed(&open, ")", |this| this.term(input, Casts::Shown));
        };
        let argument = |(position, term)| Ok((term, self.target_type(function, types, position, term)?));
        let args = args.into_iter().enumerate().map(argument).collect::<Result<Vec<Argument<'a>>>>()?;
        if node.funcformat() == CoercionForm::CoerceSqlSyntax && self.special_call(name, &args, types)? {
            return Ok(());
        }
        self.function_name(&path, function)?;
        self.text(if node.agg_distinct {
            "(DISTINCT "
        } else if node.agg_star {
            "(*"
        } else {
            "("
        })?;
        self.arguments(node, function, types, &args)?;
        if !node.agg_order.is_empty() {
            self.text(if node.agg_within_group { ") WITHIN GROUP (ORDER BY " } else { " ORDER BY " })?;
            self.separated(node.agg_order.iter().enumerate(), ", ", |this, (position, key)| {
                let key = expect_node!(key, SortBy)?;
                let term = child(&key.node)?;
                let target = if node.agg_within_group {
                    this.target_type(function, types, args.len() + position, term)?
                } else {
                    this.type_of_equal_argument(term, &args)?
                };
                this.aggregated_key(term, target)?;
                this.sort_options(key)
            })?;
        }
        self.text(")")?;
        if let Some(filter) = ast::optional(&node.agg_filter) {
            self.enclosed(" FILTER (WHERE ", ")", |this| this.condition(filter.into()))?;
        }
        match &node.over {
            Some(window) if window.name.is_empty() => self.enclosed(" OVER ", "", |this| this.window(window)),
            Some(window) => self.text(&format!(" OVER {}", quote_identifier(&window.name))),
            None => Ok(()),
        }
    }

    /// Returns the type to which a call converts its argument at `position`, or `None` if it takes that as it is.
    fn target_type(
        &self,
        function: &Function,
        types: &[Type],
        position: usize,
        term: Term<'a>,
    ) -> Result<Option<Type>> {
        let target = types.get(position).copied().filter(|_| !takes_any(function, position));
        let is_polymorphic = function.parameters.get(position) == Some(&Declared::Element);
        if is_polymorphic && !function.parameters.contains(&Declared::Array) && Some(self.type_of(term)?.ty) == target {
            return Ok(None);
        }
        Ok(target)
    }

    /// Returns the type to which an aggregate converts the argument that equals its sort key `key`, if there is one.
    /// PostgreSQL then sorts by that argument.
    fn type_of_equal_argument(&mut self, key: Term<'a>, args: &[Argument<'a>]) -> Result<Option<Type>> {
        // Comparisons within comparisons would take exponential time for nested aggregates. Both texts omit them.
        if self.is_comparing {
            return Ok(None);
        }
        let ty = self.type_of(key)?;
        for (term, target) in args {
            if self.type_of(*term)? == ty && self.text_for_comparison(*term)? == self.text_for_comparison(key)? {
                return Ok(*target);
            }
        }
        Ok(None)
    }

    /// Returns a text that is equal for equal expressions, without adding it to the output.
    fn text_for_comparison(&mut self, term: Term<'a>) -> Result<String> {
        let outer = std::mem::replace(&mut self.out, Text::new(VIEW_BYTES_MAX, self.binder.env));
        self.is_comparing = true;
        let written = self.term(term, Casts::Shown);
        self.is_comparing = false;
        let text = std::mem::replace(&mut self.out, outer).into_string();
        written.map(|()| text)
    }

    /// Writes a sort key of an aggregate, which converts it to `target`.
    fn aggregated_key(&mut self, key: Term<'a>, target: Option<Type>) -> Result<()> {
        let from = self.type_of(key)?.without_modifier();
        match target.map(Type::without_modifier).filter(|to| DeclaredType::from(*to) != from) {
            Some(to) => {
                self.parenthesized_if(is_function_cast(from.ty, to), |this| this.converted(key, to, Casts::Shown))
            }
            None => self.key_expr(key),
        }
    }

    fn function_name(&mut self, path: &[&str], function: &Function) -> Result<()> {
        let env = self.binder.env;
        match (env.extension_of(function), self.purpose) {
            (Some(extension), Purpose::Stored(_)) => self
                .out
                .push_fragment(Fragment::Function { extension: extension.header.id, name: function.name.into() }),
            (Some(_), Purpose::View) => self.text(&env.function_name(function)),
            (None, _) if path.contains(&"information_schema") => {
                self.text(&format!("information_schema.{}", function.name))
            }
            (None, _) => self.text(&quote_identifier(function.name)),
        }
    }

    fn argument(&mut self, (term, target): Argument<'a>, casts: Casts) -> Result<()> {
        match target {
            Some(ty) => self.converted(term, ty, casts),
            None => self.term(term, casts),
        }
    }

    fn arguments(&mut self, node: &FuncCall, function: &Function, types: &[Type], args: &[Argument<'a>]) -> Result<()> {
        // The arguments for a variadic parameter of one type become an array.
        let is_packed = self.form == Form::Postgres
            && function.is_variadic
            && !takes_any(function, args.len())
            && !node.func_variadic;
        let (single, packed) = args.split_at(if is_packed { function.parameters.len() - 1 } else { args.len() });
        let element = element_domain(function.parameters, args.iter().map_while(|(term, _)| self.type_of(*term).ok()));
        self.separated(single.iter().enumerate(), ", ", |this, (position, &(term, target))| match term {
            Term::Node(NodeEnum::NamedArgExpr(named)) => {
                let position = INTERVAL_PARTS.iter().position(|part| *part == named.name);
                this.text(&format!("{} => ", quote_identifier(&named.name)))?;
                this.argument((child(&named.arg)?, position.and_then(|at| types.get(at).copied())), Casts::Shown)
            }
            _ if node.func_variadic && position + 1 == args.len() => {
                this.enclosed("VARIADIC ", "", |this| this.argument((term, target.map(Type::array)), Casts::Shown))
            }
            _ => match target.zip(parameter_domain(function.parameters, position, element)) {
                Some((ty, domain)) => this.domain_argument(term, ty, domain),
                None => this.argument((term, target), Casts::Shown),
            },
        })?;
        if is_packed {
            self.text(if single.is_empty() { "VARIADIC ARRAY[" } else { ", VARIADIC ARRAY[" })?;
            self.separated(packed, ", ", |this, arg| this.argument(*arg, Casts::Shown))?;
            self.text("]")?;
        }
        Ok(())
    }

    /// Writes a call that the SQL standard has keywords for. Returns false if it is written like any other.
    fn special_call(&mut self, name: &str, args: &[Argument<'a>], types: &[Type]) -> Result<bool> {
        if let ("extract", [(field, _), source]) = (name, args)
            && let Some(field) = string_literal(*field)
        {
            let lower = field.to_ascii_lowercase();
            let field = if quote_identifier(&lower) == lower { field.to_owned() } else { quote_literal(field) };
            self.enclosed(&format!("EXTRACT({field} FROM "), ")", |this| this.argument(*source, Casts::Hidden))?;
            return Ok(true);
        }
        if let ("normalize" | "is_normalized", [text, form @ ..]) = (name, args) {
            let form = form.first().and_then(|(form, _)| string_literal(*form));
            let (open, close) = match name {
                "normalize" => ("NORMALIZE(", form.map_or_else(|| ")".to_owned(), |form| format!(", {form})"))),
                _ => ("(", format!(" IS{} NORMALIZED)", form.map(|form| format!(" {form}")).unwrap_or_default())),
            };
            return self.enclosed(open, &close, |this| this.argument(*text, Casts::Hidden)).map(|()| true);
        }
        let Some((parts, close)) = sql_syntax(name, types) else { return Ok(false) };
        for (before, position) in parts {
            self.text(before)?;
            self.argument(*args.get(*position).ok_or_else(ast::malformed)?, Casts::Hidden)?;
        }
        self.text(close).map(|()| true)
    }

    /// Writes an expression by which rows are sorted or grouped. A call gets parentheses, because `cube(a)` and
    /// `rollup(a)` would otherwise be grouping sets.
    pub(super) fn key_expr(&mut self, term: Term<'a>) -> Result<()> {
        self.parenthesized_if(self.is_call(term)?, |this| this.literal_as_text(term, Casts::Shown))?;
        // A bare number would be the position of an output column.
        let is_constant = matches!(term, Term::Node(NodeEnum::AConst(_) | NodeEnum::TypeCast(_)));
        if is_constant && self.out.ends_with_bare_constant() {
            self.enclosed("::", "", |this| this.type_name(this.type_of(term)?))?;
        }
        Ok(())
    }

    /// Returns whether PostgreSQL represents an expression as the call of a function.
    fn is_call(&self, term: Term<'a>) -> Result<bool> {
        let input = match term {
            Term::Node(NodeEnum::FuncCall(call)) if self.trace.call(call).is_some() => return Ok(true),
            Term::Node(NodeEnum::FuncCall(call)) => *terms(&call.args)?.first().ok_or_else(ast::malformed)?,
            Term::Node(NodeEnum::TypeCast(cast)) => child(&cast.arg)?,
            _ => return Ok(false),
        };
        if matches!(input, Term::Node(NodeEnum::AArrayExpr(_))) {
            return Ok(false);
        }
        let (from, to) = (self.type_of(input)?, self.type_of(term)?);
        if from == to { self.is_call(input) } else { Ok(to.domain.is_none() && is_function_cast(from.ty, to.ty)) }
    }

    /// Writes the options of a sort key that differ from the default.
    pub(super) fn sort_options(&mut self, key: &SortBy) -> Result<()> {
        let descends = key.sortby_dir() == SortByDir::SortbyDesc || ast::strings(&key.use_op).last() == Some(&">");
        self.text(match (descends, key.sortby_nulls()) {
            (false, SortByNulls::SortbyNullsFirst) => " NULLS FIRST",
            (false, _) => "",
            (true, SortByNulls::SortbyNullsLast) => " DESC NULLS LAST",
            (true, _) => " DESC",
        })
    }

    /// Writes the definition of a window, in parentheses.
    pub(super) fn window(&mut self, window: &'a WindowDef) -> Result<()> {
        self.text("(")?;
        let mut space = if window.refname.is_empty() { "" } else { " " };
        match window.refname.as_str() {
            "" => {}
            // These keywords are not reserved, but would begin a clause here.
            name @ ("partition" | "range" | "rows" | "groups") => self.text(&format!("\"{name}\""))?,
            name => self.text(&quote_identifier(name))?,
        }
        if !window.partition_clause.is_empty() {
            self.text(&format!("{}PARTITION BY ", std::mem::replace(&mut space, " ")))?;
            self.separated(terms(&window.partition_clause)?, ", ", Self::key_expr)?;
        }
        if !window.order_clause.is_empty() {
            self.text(&format!("{}ORDER BY ", std::mem::replace(&mut space, " ")))?;
            self.separated(&window.order_clause, ", ", |this, key| {
                let key = expect_node!(key, SortBy)?;
                this.key_expr(child(&key.node)?)?;
                this.sort_options(key)
            })?;
        }
        if window.frame_options & option::NON_DEFAULT != 0 {
            self.enclosed(space, "", |this| this.frame(window))?;
        }
        self.text(")")
    }

    fn frame(&mut self, window: &'a WindowDef) -> Result<()> {
        let has = |bit: i32| window.frame_options & bit != 0;
        let unit = [(option::ROWS, "ROWS "), (option::GROUPS, "GROUPS ")].into_iter().find(|(bit, _)| has(*bit));
        self.text(unit.map_or("RANGE ", |(_, keyword)| keyword))?;
        let offset_type = if unit.is_some() { Type::INT8 } else { self.range_offset_type(window)? };
        self.text(if has(option::BETWEEN) { "BETWEEN " } else { "" })?;
        self.frame_bound(window.frame_options, &window.start_offset, offset_type, "UNBOUNDED PRECEDING")?;
        if has(option::BETWEEN) {
            self.text(" AND ")?;
            // Each option bit of the end lies directly above the corresponding bit of the start.
            self.frame_bound(window.frame_options >> 1, &window.end_offset, offset_type, "UNBOUNDED FOLLOWING")?;
        }
        if has(option::EXCLUDE) { Err(SqlError::unsupported("EXCLUDE in a window frame of a view")) } else { Ok(()) }
    }

    /// Returns the type of a quoted offset of `RANGE`, or `unknown` if the sort key is that of another window.
    fn range_offset_type(&self, window: &'a WindowDef) -> Result<Type> {
        let Some(key) = window.order_clause.first() else { return Ok(Type::UNKNOWN) };
        Ok(match self.type_of(child(&expect_node!(key, SortBy)?.node)?)?.ty.without_modifier() {
            Type::FLOAT4 | Type::FLOAT8 => Type::FLOAT8,
            ty if ty.is_integer() || ty == Type::NUMERIC => ty,
            _ => Type::INTERVAL,
        })
    }

    fn frame_bound(&mut self, options: i32, offset: &'a Option<Box<Node>>, ty: Type, unbounded: &str) -> Result<()> {
        let Some(offset) = ast::optional(offset) else {
            return self.text(if options & option::START_CURRENT_ROW == 0 { unbounded } else { "CURRENT ROW" });
        };
        self.converted(offset.into(), ty, Casts::Hidden)?;
        self.text(if options & option::START_OFFSET_PRECEDING == 0 { " FOLLOWING" } else { " PRECEDING" })
    }
}
