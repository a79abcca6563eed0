//! Constants, casts, and the expressions other than operators and calls.

use flotilla_sql_types::error::{Result, SqlError};
use flotilla_sql_types::schema::{DeclaredType, DomainUse, Fragment, Oid, quote_identifier, quote_literal};
use flotilla_sql_types::value::{
    BaseType, Category, Datum, DefaultFormatIn, FormatContext, Type, listed_context, to_text,
};
use flotilla_types::ClusterVersion;
use pg_query::NodeEnum;
use pg_query::protobuf::{
    AConst, AIndirection, BoolExprType, BoolTestType, CaseExpr, CollateClause, ColumnRef, MinMaxOp, Node, NullTestType,
    a_const,
};

use super::text::ENTRY_INDENT;
use super::trace::TracedExpr;
use super::{Casts, Deparser, Form, Purpose, built_in_type, type_in_view};
use crate::bind::ast::{self, expect_node};
use crate::bind::expr::is_star;
use crate::bind::objects::{extensions_in, lower_bound, object_ids, routines_fragment};
use crate::introspection::NamedType;
use crate::plan::Var;

/// An expression in the syntax tree, or one that results from the expansion of `*`.
#[derive(Clone, Copy)]
pub(super) enum Term<'a> {
    Node(&'a NodeEnum),
    Column(Var, DeclaredType),
    /// A field of `(record).*`.
    Field(&'a AIndirection, &'a str, DeclaredType),
}

impl<'a> From<&'a NodeEnum> for Term<'a> {
    fn from(node: &'a NodeEnum) -> Self {
        Self::Node(node)
    }
}

pub(super) fn child(node: &Option<Box<Node>>) -> Result<Term<'_>> {
    ast::child(node).map(Term::Node)
}

pub(super) fn terms(nodes: &[Node]) -> Result<Vec<Term<'_>>> {
    nodes.iter().map(|node| ast::content(node).map(Term::Node)).collect()
}

/// Returns the text of a literal, which is `None` for NULL.
fn literal_text(constant: &AConst) -> Option<String> {
    constant.val.as_ref().map(|value| match value {
        a_const::Val::Sval(text) => text.sval.clone(),
        a_const::Val::Boolval(value) => value.boolval.to_string(),
        a_const::Val::Ival(number) => number.ival.to_string(),
        a_const::Val::Fval(number) => number.fval.clone(),
        a_const::Val::Bsval(bits) => bits.bsval.clone(),
    })
}

/// Returns whether PostgreSQL has a function for a cast, as opposed to keeping the bytes or going through text.
pub(super) fn is_function_cast(from: Type, to: Type) -> bool {
    use BaseType::{Bool, Bpchar, Char, Cidr, Inet, Int4, Json, Jsonb, Name, Text, Varchar};
    match (from.base, to.base) {
        _ if from.is_array || to.is_array => false,
        _ if to.modifier >= 0 => true,
        (from, to) if from == to => false,
        (Bool | Bpchar | Char | Cidr | Inet | Name, Text | Varchar | Bpchar) => true,
        (Text | Varchar, Text | Varchar | Bpchar) | (Cidr, Inet) | (Json | Jsonb, Json | Jsonb) => false,
        (from, to) if (from.is_oid() || from == Int4) && (to.is_oid() || to == Int4) => false,
        (from, to) => listed_context(from, to).is_some(),
    }
}

impl<'a> Deparser<'a, '_> {
    pub(super) fn type_of(&self, term: Term<'a>) -> Result<DeclaredType> {
        match term {
            Term::Node(NodeEnum::RowExpr(_)) => Ok(Type::RECORD.into()),
            Term::Node(node) => Ok(self.trace.value(node)?.ty),
            Term::Column(_, ty) | Term::Field(_, _, ty) => Ok(ty),
        }
    }

    /// Returns the names and values that `*` stands for.
    pub(super) fn star(&self, node: &'a NodeEnum) -> Result<Vec<(&'a str, Term<'a>)>> {
        let entry = |((name, value), field): (&'a (String, TracedExpr), &'a String)| match (value.var, node) {
            (Some(var), _) => Ok((name.as_str(), Term::Column(var, value.ty))),
            (None, NodeEnum::AIndirection(path)) => Ok((name.as_str(), Term::Field(path, field, value.ty))),
            _ => Err(ast::malformed()),
        };
        self.trace.star(node)?.iter().zip(self.trace.fields(node)?).map(entry).collect()
    }

    /// Returns the entries of a row constructor or of a row of `VALUES`.
    pub(super) fn expanded(&self, nodes: &'a [Node]) -> Result<Vec<Term<'a>>> {
        let mut entries = Vec::new();
        for node in nodes {
            match ast::content(node)? {
                node if is_star(node) => entries.extend(self.star(node)?.into_iter().map(|(_, term)| term)),
                node => entries.push(node.into()),
            }
        }
        Ok(entries)
    }

    /// Writes an expression that its context does not convert.
    pub(super) fn term(&mut self, term: Term<'a>, casts: Casts) -> Result<()> {
        match term {
            Term::Node(node) => self.node(node, casts),
            Term::Column(var, _) => self.column(var),
            Term::Field(path, name, _) => {
                let steps = &path.indirection[..path.indirection.len() - 1];
                self.enclosed("(", ").", |this| this.indirection(child(&path.arg)?, steps))?;
                self.text(&quote_identifier(name))
            }
        }
    }

    /// Writes an expression that its context converts to `to`. A literal takes that type.
    pub(super) fn converted(&mut self, term: Term<'a>, to: impl Into<DeclaredType>, casts: Casts) -> Result<()> {
        let (from, to): (_, DeclaredType) = (self.type_of(term)?, to.into());
        match term {
            Term::Node(NodeEnum::CollateClause(clause)) => {
                self.collated(clause, |this, inner| this.converted(inner, to, casts))
            }
            Term::Node(NodeEnum::AConst(constant)) if from.ty == Type::UNKNOWN => {
                self.constant(constant, literal_type(to.ty), Some(to.ty.without_modifier()))
            }
            Term::Node(NodeEnum::TypeCast(cast)) if from.ty == Type::UNKNOWN => {
                self.converted(child(&cast.arg)?, to, casts)
            }
            _ if self.form == Form::Original => self.term(term, casts),
            _ if casts == Casts::Hidden || from.without_modifier() == to.without_modifier() => self.term(term, casts),
            _ => self.cast_syntax(to.without_modifier(), |this| this.term(term, Casts::Hidden)),
        }
    }

    /// Writes an argument that has `domain`, or an untyped literal that takes it. `ty` is the underlying type.
    pub(super) fn domain_argument(&mut self, term: Term<'a>, ty: Type, domain: DomainUse) -> Result<()> {
        if self.type_of(term)?.ty == Type::UNKNOWN {
            self.cast(term, DeclaredType { ty, domain: Some(domain) }, Casts::Shown)
        } else {
            self.term(term, Casts::Shown)
        }
    }

    /// Writes an expression for a context that takes any type. An untyped literal gets the type `text`.
    pub(super) fn literal_as_text(&mut self, term: Term<'a>, casts: Casts) -> Result<()> {
        if self.type_of(term)?.ty == Type::UNKNOWN {
            self.converted(term, Type::TEXT, casts)
        } else {
            self.term(term, casts)
        }
    }

    pub(super) fn condition(&mut self, term: Term<'a>) -> Result<()> {
        self.converted(term, Type::BOOL, Casts::Hidden)
    }

    fn node(&mut self, node: &'a NodeEnum, casts: Casts) -> Result<()> {
        match node {
            NodeEnum::AConst(constant) => {
                let ty = self.type_of(node.into())?.ty;
                self.constant(constant, ty, Some(ty))
            }
            NodeEnum::ColumnRef(reference) => self.column_reference(reference, node),
            NodeEnum::AIndirection(path) => match (self.trace.value(node)?.var, ast::child(&path.arg)?) {
                (Some(var), NodeEnum::ColumnRef(_)) => self.column(var),
                (_, base) => self.indirection(base.into(), &path.indirection),
            },
            NodeEnum::TypeCast(cast) => self.cast(child(&cast.arg)?, self.type_of(node.into())?, casts),
            NodeEnum::CollateClause(clause) => self.collated(clause, |this, inner| this.term(inner, casts)),
            NodeEnum::AExpr(expr) => self.operator_expr(expr),
            NodeEnum::BoolExpr(expr) => {
                let (open, separator) = match expr.boolop() {
                    BoolExprType::AndExpr => ("(", " AND "),
                    BoolExprType::OrExpr => ("(", " OR "),
                    _ => ("(NOT ", ""),
                };
                self.enclosed(open, ")", |this| this.separated(terms(&expr.args)?, separator, Self::condition))
            }
            NodeEnum::NullTest(test) => self.null_test(child(&test.arg)?, test.nulltesttype() == NullTestType::IsNull),
            NodeEnum::BooleanTest(test) => {
                self.enclosed("(", boolean_test(test.booltesttype()), |this| this.condition(child(&test.arg)?))
            }
            NodeEnum::FuncCall(call) => self.call(call, self.type_of(node.into())?, casts),
            NodeEnum::SqlvalueFunction(function) => {
                self.text(&ast::keyword(function.op()).to_ascii_uppercase())?;
                if function.typmod < 0 { Ok(()) } else { self.text(&format!("({})", function.typmod)) }
            }
            NodeEnum::SubLink(link) => self.sublink(link),
            NodeEnum::CaseExpr(case) => self.case(case, self.type_of(node.into())?),
            NodeEnum::CoalesceExpr(expr) => {
                self.converted_list("COALESCE(", &expr.args, ")", self.type_of(node.into())?)
            }
            NodeEnum::MinMaxExpr(expr) => {
                let open = if expr.op() == MinMaxOp::IsGreatest { "GREATEST(" } else { "LEAST(" };
                self.converted_list(open, &expr.args, ")", self.type_of(node.into())?)
            }
            NodeEnum::AArrayExpr(array) => {
                self.converted_list("ARRAY[", &array.elements, "]", element_of(self.type_of(node.into())?))
            }
            NodeEnum::RowExpr(row) => self.list("ROW(", self.expanded(&row.args)?),
            NodeEnum::GroupingFunc(grouping) => self.list("GROUPING(", terms(&grouping.args)?),
            _ => Err(SqlError::unsupported("this kind of expression in a view or a stored expression")),
        }
    }

    fn list(&mut self, open: &str, entries: Vec<Term<'a>>) -> Result<()> {
        self.enclosed(open, ")", |this| {
            this.separated(entries, ", ", |this, entry| {
                this.term(entry, Casts::Shown)?;
                this.keep_row_whole(entry)
            })
        })
    }

    /// Appends a cast to the list entry that was just written, if that is a whole row. Without it, `t.*` would stand
    /// for the columns of `t` when the text is read again.
    pub(super) fn keep_row_whole(&mut self, entry: Term<'a>) -> Result<()> {
        let (Term::Node(node), true) = (entry, self.keeps_rows) else { return Ok(()) };
        match node {
            NodeEnum::ColumnRef(reference) if self.trace.value(node)?.var.is_none() => {
                let name = match self.purpose {
                    Purpose::View => self.whole_row_range(reference, node)?.row_type_name(self.binder.env),
                    Purpose::Stored(_) => "record".to_owned(),
                };
                self.text(&format!("::{name}"))
            }
            // Such a cast is not written.
            NodeEnum::TypeCast(cast) if self.type_of(entry)?.ty == Type::RECORD => {
                self.keep_row_whole(child(&cast.arg)?)
            }
            _ => Ok(()),
        }
    }

    pub(super) fn null_test(&mut self, operand: Term<'a>, wants_null: bool) -> Result<()> {
        let close = if wants_null { " IS NULL)" } else { " IS NOT NULL)" };
        self.enclosed("(", close, |this| this.term(operand, Casts::Shown))
    }

    fn column_reference(&mut self, reference: &ColumnRef, node: &NodeEnum) -> Result<()> {
        match (self.trace.value(node)?.var, self.purpose) {
            (Some(var), _) => self.column(var),
            (None, Purpose::View) => {
                let name = self.whole_row_range(reference, node)?.name.as_deref().ok_or_else(ast::malformed)?;
                let text = format!("{}.*", quote_identifier(name));
                self.text(&text)
            }
            (None, Purpose::Stored(_)) if self.keeps_rows => self.out.push_fragment(Fragment::Row),
            (None, Purpose::Stored(table)) => {
                // Without the cast, two rows would be compared field by field.
                let close = if self.form == Form::Original { ")::record" } else { ")" };
                self.enclosed("ROW(", close, |this| {
                    this.separated(table.visible_columns(), ", ", |this, (position, _)| this.column(Var(position)))
                })
            }
        }
    }

    pub(super) fn column(&mut self, var: Var) -> Result<()> {
        match self.purpose {
            Purpose::View => self.qualified_column(var),
            Purpose::Stored(table) => {
                let column = table.columns.get(var.0).ok_or_else(|| SqlError::internal("a variable is no column"))?;
                self.out.push_fragment(Fragment::Column(column.id))
            }
        }
    }

    /// Writes field selections and subscripts. `base` gets parentheses where the grammar needs them: `a.b` would be a
    /// qualified column, and `f(x)[1]` is a syntax error.
    fn indirection(&mut self, base: Term<'a>, steps: &'a [Node]) -> Result<()> {
        let Some((last, earlier)) = steps.split_last() else { return self.term(base, Casts::Shown) };
        let indices = match ast::content(last)? {
            NodeEnum::AIndices(indices) => indices,
            _ => {
                self.parenthesized_if(earlier.is_empty(), |this| this.indirection(base, earlier))?;
                let name = self.trace.fields(ast::content(last)?)?.first().ok_or_else(ast::malformed)?;
                return self.text(&format!(".{}", quote_identifier(name)));
            }
        };
        let is_bare = !earlier.is_empty() || matches!(base, Term::Node(NodeEnum::ColumnRef(_)));
        self.parenthesized_if(!is_bare, |this| this.indirection(base, earlier))?;
        let ty = if earlier.is_empty() && self.type_of(base)?.ty != Type::JSONB { Type::INT4 } else { Type::TEXT };
        self.text("[")?;
        for (bound, close) in [(&indices.lidx, if indices.is_slice { ":" } else { "" }), (&indices.uidx, "]")] {
            ast::optional(bound).map_or(Ok(()), |bound| self.converted(bound.into(), ty, Casts::Hidden))?;
            self.text(close)?;
        }
        Ok(())
    }

    /// Writes a `COLLATE` clause around whatever `write` makes of its operand. Casts go inside it.
    fn collated(
        &mut self,
        clause: &'a CollateClause,
        write: impl FnOnce(&mut Self, Term<'a>) -> Result<()>,
    ) -> Result<()> {
        let name = ast::strings(&clause.collname).pop().ok_or_else(ast::malformed)?;
        self.enclosed("(", &format!(" COLLATE {})", quote_identifier(name)), |this| write(this, child(&clause.arg)?))
    }

    /// Writes expressions that are all converted to `ty`, such as the arguments of `COALESCE`.
    fn converted_list(&mut self, open: &str, nodes: &'a [Node], close: &str, ty: DeclaredType) -> Result<()> {
        self.enclosed(open, close, |this| {
            this.separated(terms(nodes)?, ", ", |this, term| this.converted(term, ty, Casts::Shown))
        })
    }

    fn case(&mut self, case: &'a CaseExpr, ty: DeclaredType) -> Result<()> {
        let branches = case.args.iter().map(|branch| {
            let branch = expect_node!(branch, CaseWhen)?;
            Ok((child(&branch.expr)?, child(&branch.result)?))
        });
        let branches = branches.collect::<Result<Vec<_>>>()?;
        let (operand, otherwise) = (ast::optional(&case.arg).map(Term::Node), ast::optional(&case.defresult));

        self.out.line("CASE")?;
        self.out.indent += ENTRY_INDENT;
        if let Some(operand) = operand {
            self.enclosed(" ", "", |this| this.literal_as_text(operand, Casts::Shown))?;
        }
        for (when, then) in branches {
            self.out.line("WHEN ")?;
            let when_type = match operand.map(|operand| self.type_of(operand)).transpose()?.map(|it| it.ty) {
                None => Type::BOOL,
                Some(Type::UNKNOWN) => self.operand_types("=", Type::TEXT, self.type_of(when)?.ty)?.1,
                Some(operand) => self.operand_types("=", operand, self.type_of(when)?.ty)?.1,
            };
            self.converted(when, when_type, Casts::Hidden)?;
            self.enclosed(" THEN ", "", |this| this.converted(then, ty, Casts::Shown))?;
        }
        self.out.line("ELSE ")?;
        match otherwise {
            Some(otherwise) => self.converted(otherwise.into(), ty, Casts::Shown)?,
            None => self.enclosed("NULL::", "", |this| this.type_name(ty.ty.without_modifier().into()))?,
        }
        self.out.indent -= ENTRY_INDENT;
        self.out.line("END")
    }

    /// Writes an explicit cast. PostgreSQL's form lacks it if it keeps the type.
    pub(super) fn cast(&mut self, input: Term<'a>, to: DeclaredType, casts: Casts) -> Result<()> {
        match input {
            Term::Node(NodeEnum::CollateClause(clause)) => {
                return match to.ty.element().unwrap_or(to.ty).category() {
                    Category::String => self.collated(clause, |this, inner| this.cast(inner, to, casts)),
                    _ => self.cast(child(&clause.arg)?, to, casts),
                };
            }
            Term::Node(NodeEnum::AArrayExpr(array)) if to.ty.is_array => return self.array_cast(&array.elements, to),
            _ => {}
        }
        let (from, plain) = (self.type_of(input)?, to.ty.without_modifier());
        // A whole row gets its cast from `keep_row_whole`.
        let is_kept =
            self.form == Form::Original && (to.ty != Type::RECORD || matches!(input, Term::Node(NodeEnum::RowExpr(_))));
        match input {
            _ if from == to && !is_kept => self.term(input, casts),
            Term::Node(NodeEnum::TypeCast(inner)) if from.ty == Type::UNKNOWN => {
                self.cast(child(&inner.arg)?, to, casts)
            }
            Term::Node(NodeEnum::AConst(constant))
                if from.ty == Type::UNKNOWN && to.domain.is_some_and(|domain| domain.is_array) =>
            {
                self.constant(constant, literal_type(to.ty), None)?;
                self.enclosed("::", "", |this| this.type_name(to))
            }
            Term::Node(NodeEnum::AConst(constant)) if from.ty == Type::UNKNOWN && to.domain.is_some() => {
                self.cast_syntax(to, |this| this.constant(constant, literal_type(to.ty), Some(plain)))
            }
            Term::Node(NodeEnum::AConst(constant)) if from.ty == Type::UNKNOWN && to.ty == plain => {
                self.constant(constant, plain, Some(plain))
            }
            Term::Node(NodeEnum::AConst(constant))
                if to.domain.is_none() && [Type::UNKNOWN, plain].contains(&from.ty) =>
            {
                self.constant(constant, literal_type(to.ty), None)?;
                self.enclosed("::", "", |this| this.type_name(to))
            }
            _ => self.cast_syntax(to, |this| this.term(input, Casts::Hidden)),
        }
    }

    /// Writes the cast of an array constructor, which PostgreSQL applies to each element.
    fn array_cast(&mut self, elements: &'a [Node], to: DeclaredType) -> Result<()> {
        if to.domain.is_some_and(|domain| !domain.is_array) {
            return self.cast_syntax(to, |this| this.array_cast(elements, to.ty.into()));
        }
        if self.form == Form::Original {
            self.converted_list("ARRAY[", elements, "]::", element_of(to))?;
            return self.type_name(to);
        }
        self.enclosed("ARRAY[", "]", |this| {
            this.separated(terms(elements)?, ", ", |this, element| this.cast(element, element_of(to), Casts::Shown))
        })?;
        if elements.is_empty() { self.enclosed("::", "", |this| this.type_name(to)) } else { Ok(()) }
    }

    pub(super) fn cast_syntax(&mut self, to: DeclaredType, write: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        self.enclosed("(", ")::", write)?;
        self.type_name(to)
    }

    pub(super) fn type_name(&mut self, declared: DeclaredType) -> Result<()> {
        let is_array = declared.domain.map_or(declared.ty.is_array, |domain| domain.is_array);
        match (declared.user_type(), self.purpose) {
            (Some(id), Purpose::Stored(_)) => {
                self.out.push_fragment(Fragment::Type(id))?;
                self.text(if is_array { "[]" } else { "" })
            }
            (None, Purpose::Stored(_)) => self.text(&built_in_type(declared.ty)),
            (_, Purpose::View) => self.text(&type_in_view(declared, self.binder.env)),
        }
    }

    /// Writes a literal as a value of type `ty`. `label` is the type to append, unless the spelling implies it.
    fn constant(&mut self, constant: &AConst, ty: Type, label: Option<Type>) -> Result<()> {
        let value = literal_text(constant).map(|text| self.binder.parse_constant(&text, ty)).transpose()?;
        let env = self.binder.env;
        let named_type = match &value {
            Some(Datum::Int(id)) if ty == Type::REGTYPE => NamedType::by_oid(*id as u32, env),
            _ => None,
        };
        if let (Some(NamedType { descriptor, is_array }), Purpose::Stored(_)) = (named_type, self.purpose) {
            self.out.push_fragment(Fragment::TypeLiteral { id: descriptor.header.id, is_array })?;
            return if label.is_some() { self.text("::regtype") } else { Ok(()) };
        }
        match (value, self.purpose) {
            (None, _) if ty == Type::UNKNOWN => return self.text("NULL::unknown"),
            (None, _) => self.text("NULL")?,
            (Some(Datum::Bool(value)), _) => return self.text(&value.to_string()),
            (Some(Datum::Int(number @ 0..)), _) if ty == Type::INT4 => return self.text(&number.to_string()),
            (Some(Datum::Int(id)), Purpose::Stored(_)) if ty == Type::REGCLASS => {
                return self.out.push_fragment(Fragment::Relation(Oid(u32::try_from(id).map_err(SqlError::internal)?)));
            }
            (Some(value), Purpose::Stored(_)) if ty.enum_id().is_some() => {
                self.out.push_fragment(Fragment::Enum { ty, value: to_text(&value, ty, &DefaultFormatIn(env))? })?;
            }
            (Some(value), Purpose::Stored(_))
                if ty.base.names_user_objects() && env.session()?.cluster_version() >= ClusterVersion::V0_2 =>
            {
                let (ids, lower_bound) = (object_ids(&value, ty.base, env), lower_bound(&value));
                self.out.push_fragment(Fragment::Objects { kind: ty.base, ids, lower_bound })?;
            }
            (Some(value), Purpose::Stored(_))
                if extensions_in(&value, ty.base, env).next().is_some()
                    && env.session()?.cluster_version() >= ClusterVersion::V0_2 =>
            {
                self.out.push_fragment(routines_fragment(&value, ty.base, env)?)?;
            }
            (Some(value), purpose) => {
                // In a descriptor, only a built-in object can have its name, which never changes.
                let is_built_in = |id: Oid| id < Oid::FIRST_USER && id != Oid::PUBLIC;
                let has_names =
                    ty.base.is_reg() && object_ids(&value, ty.base, env).into_iter().flatten().all(is_built_in);
                let text = match purpose {
                    Purpose::Stored(_) if has_names => to_text(&value, ty, &env.for_stored_text(&[]))?,
                    Purpose::Stored(_) => to_text(&value, ty, &DefaultFormatIn(env))?,
                    Purpose::View => to_text(&value, ty, env)?,
                };
                if ty == Type::NUMERIC && text.starts_with(|c: char| c.is_ascii_digit()) && text.contains('.') {
                    return self.text(&text);
                }
                env.reserve_temporary(2 * text.len())?;
                self.text(&quote_literal(&text))?;
            }
        }
        match label.filter(|label| *label != Type::UNKNOWN) {
            Some(label) => {
                self.enclosed("::", "", |this| this.type_name(if ty.modifier < 0 { label } else { ty }.into()))
            }
            None => Ok(()),
        }
    }
}

/// Returns the type as which a literal is read when it is converted to `to`. Only an interval's modifier affects that.
fn literal_type(to: Type) -> Type {
    if to.base == BaseType::Interval && !to.is_array { to } else { to.without_modifier() }
}

/// Returns the type of the elements of an array.
pub(super) fn element_of(array: DeclaredType) -> DeclaredType {
    let mut domain = array.domain.filter(|domain| domain.is_array);
    domain.iter_mut().for_each(|domain| domain.is_array = false);
    DeclaredType { ty: array.ty.element().unwrap_or(array.ty), domain }
}

const fn boolean_test(test: BoolTestType) -> &'static str {
    match test {
        BoolTestType::IsTrue => " IS TRUE)",
        BoolTestType::IsNotTrue => " IS NOT TRUE)",
        BoolTestType::IsFalse => " IS FALSE)",
        BoolTestType::IsNotFalse => " IS NOT FALSE)",
        BoolTestType::IsUnknown => " IS UNKNOWN)",
        BoolTestType::IsNotUnknown | BoolTestType::Undefined => " IS NOT UNKNOWN)",
    }
}
