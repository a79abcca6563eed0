//! Operators, the constructs that PostgreSQL rewrites in terms of them, and subqueries in expressions.

use flotilla_sql_functions::functions::{CallKind, Declared, resolve};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::DeclaredType;
use flotilla_sql_types::value::{CastContext, Type, cast_context, common_type};
use pg_query::NodeEnum;
use pg_query::protobuf::{AConst, AExpr, AExprKind, Node, SubLink, SubLinkType};

use super::expr::{Term, child, element_of, terms};
use super::query::OutputNames;
use super::{Casts, Columns, Deparser, Form, Purpose};
use crate::bind::ast;
use crate::bind::columns::{element_domain, parameter_domain};
use crate::bind::expr::{comparison, operand_types};

fn operator_name(name: &[Node]) -> Result<&str> {
    ast::strings(name).pop().ok_or_else(ast::malformed)
}

/// Returns whether PostgreSQL has operators that compare a value of type `own` with one of type `other` as it is.
/// Flotilla converts it instead, with the same result.
fn is_compared_directly(own: Type, other: Type) -> bool {
    let is_date = |ty| matches!(ty, Type::DATE | Type::TIMESTAMP | Type::TIMESTAMPTZ);
    matches!(own, Type::FLOAT4 | Type::NAME) || (is_date(own) && is_date(other))
}

impl<'a> Deparser<'a, '_> {
    /// Returns the types to which PostgreSQL converts the operands of a binary operator.
    pub(super) fn operand_types(&self, name: &str, left: Type, right: Type) -> Result<(Type, Type)> {
        let (left, right) = (left.without_modifier(), right.without_modifier());
        let Some(op) = comparison(name) else {
            return match resolve(name, &[left, right], CallKind::Operator, self.binder.env)?.arguments[..] {
                // The operators that match patterns also have overloads for `name`.
                [Type::TEXT, right] if left == Type::NAME && name.contains('~') => Ok((left, right)),
                [left, right] => Ok((left, right)),
                _ => Err(ast::malformed()),
            };
        };
        let (left_type, right_type) = operand_types(op, left, right, self.binder.env)?;
        let kept = |own, other, converted| match converted {
            _ if is_compared_directly(own, other) => own,
            Type::CIDR => Type::INET,
            _ => converted,
        };
        Ok((kept(left, right, left_type), kept(right, left, right_type)))
    }

    fn types_for(&self, name: &str, left: Term<'a>, right: Term<'a>) -> Result<(Type, Type)> {
        self.operand_types(name, self.type_of(left)?.ty, self.type_of(right)?.ty)
    }

    /// Returns the fields of a row constructor.
    fn fields(&self, term: Term<'a>) -> Result<Option<Vec<Term<'a>>>> {
        if let Term::Node(NodeEnum::RowExpr(row)) = term { self.expanded(&row.args).map(Some) } else { Ok(None) }
    }

    pub(super) fn operator_expr(&mut self, expr: &'a AExpr) -> Result<()> {
        let (name, right) = (operator_name(&expr.name)?, ast::child(&expr.rexpr)?);
        let Some(left) = ast::optional(&expr.lexpr).map(Term::Node) else {
            let resolved = resolve(name, &[self.type_of(right.into())?.ty], CallKind::Operator, self.binder.env)?;
            let ty = *resolved.arguments.first().ok_or_else(ast::malformed)?;
            return self.enclosed(&format!("({name} "), ")", |this| this.converted(right.into(), ty, Casts::Shown));
        };
        match (expr.kind(), right) {
            (AExprKind::AexprIn, NodeEnum::List(list)) => self.in_list(name, left, terms(&list.items)?),
            (kind, NodeEnum::List(bounds)) => match terms(&bounds.items)?[..] {
                [low, high] => self.between(kind, left, low, high),
                _ => Err(ast::malformed()),
            },
            (AExprKind::AexprOpAny, _) => self.quantified(name, "ANY", left, right.into()),
            (AExprKind::AexprOpAll, _) => self.quantified(name, "ALL", left, right.into()),
            (AExprKind::AexprNullif, _) => self.infix("=", ["NULLIF(", ", "], left, right.into()),
            (AExprKind::AexprDistinct, _) => self.distinct(left, right.into(), false),
            (AExprKind::AexprNotDistinct, _) => self.distinct(left, right.into(), true),
            (_, NodeEnum::SubLink(link)) if self.trace.find(right).is_none() => {
                self.compared_subquery(name, name, left, link)
            }
            _ => self.binary(name, left, right.into()),
        }
    }

    /// Writes the operands of the operator `name`, each after its text in `before`, and a closing parenthesis.
    fn infix(&mut self, name: &str, before: [&str; 2], left: Term<'a>, right: Term<'a>) -> Result<()> {
        let (left_type, right_type) = self.types_for(name, left, right)?;
        let parameters =
            [left_type, right_type].map(|ty| if ty.is_array { Declared::Array } else { Declared::Element });
        // An operator such as `jsonb ?| text[]` is not polymorphic.
        let element = element_domain(&parameters, [self.type_of(left)?, self.type_of(right)?])
            .filter(|_| left_type.array() == right_type.array());
        for (position, operand, ty, other) in [(0, left, left_type, right_type), (1, right, right_type, left_type)] {
            self.text(before[position])?;
            if let Some(domain) = parameter_domain(&parameters, position, element) {
                self.domain_argument(operand, ty, domain)?;
            } else if name == "||" && other == Type::TEXT && ty != Type::TEXT && !ty.is_array {
                // Text can be concatenated with a value of any type, which then keeps its domain.
                self.term(operand, Casts::Shown)?;
            } else {
                self.converted(operand, ty, Casts::Shown)?;
            }
        }
        self.text(")")
    }

    /// Writes an operator on values or rows. The equality of rows becomes that of their fields.
    fn binary(&mut self, name: &str, left: Term<'a>, right: Term<'a>) -> Result<()> {
        let symbol = format!(" {name} ");
        let Some(pairs) = self.field_pairs(left, right)?.filter(|_| comparison(name).is_some()) else {
            return self.infix(name, ["(", &symbol], left, right);
        };
        if self.form == Form::Postgres && (pairs.len() == 1 || matches!(name, "=" | "<>")) {
            let separator = if name == "=" { " AND " } else { " OR " };
            return self.parenthesized_if(pairs.len() > 1, |this| {
                this.separated(pairs, separator, |this, (left, right)| this.infix(name, ["(", &symbol], left, right))
            });
        }
        self.enclosed("(", &symbol, |this| this.compared(left, right))?;
        self.enclosed("", ")", |this| this.compared(right, left))
    }

    /// Returns the corresponding fields if both operands are row constructors.
    fn field_pairs(&self, left: Term<'a>, right: Term<'a>) -> Result<Option<Vec<(Term<'a>, Term<'a>)>>> {
        Ok(self.fields(left)?.zip(self.fields(right)?).map(|(left, right)| left.into_iter().zip(right).collect()))
    }

    /// Writes a value or a row that is compared with `other`.
    fn compared(&mut self, term: Term<'a>, other: Term<'a>) -> Result<()> {
        let Some(pairs) = self.field_pairs(term, other)? else {
            return self.converted(term, self.types_for("=", term, other)?.0, Casts::Shown);
        };
        self.enclosed("ROW(", ")", |this| {
            this.separated(pairs, ", ", |this, (field, other)| {
                this.converted(field, this.types_for("=", field, other)?.0, Casts::Shown)?;
                this.keep_row_whole(field)
            })
        })
    }

    /// Returns whether `BETWEEN` or `IN` stays as it is. An untyped literal can take another type in each comparison.
    /// A descriptor never has these, because release 0.1 gives other types to the items of a list.
    fn keeps_list(&self, left: Term<'a>) -> Result<bool> {
        Ok(self.form == Form::Original
            && matches!(self.purpose, Purpose::View)
            && self.type_of(left)?.ty != Type::UNKNOWN)
    }

    /// Writes `((a op b) op c)` for `count` operands, of which `write` writes one.
    fn chain(&mut self, count: usize, op: &str, mut write: impl FnMut(&mut Self, usize) -> Result<()>) -> Result<()> {
        self.text(&"(".repeat(count.saturating_sub(1)))?;
        write(self, 0)?;
        (1..count).try_for_each(|position| self.enclosed(op, ")", |this| write(this, position)))
    }

    fn distinct(&mut self, left: Term<'a>, right: Term<'a>, is_negated: bool) -> Result<()> {
        let is_null = |term| matches!(term, Term::Node(NodeEnum::AConst(AConst { val: None, .. })));
        if let Some((other, _)) = [(left, right), (right, left)].into_iter().find(|(_, null)| is_null(*null)) {
            // `IS NULL` would test the fields of a row.
            if self.type_of(other)?.ty != Type::RECORD {
                return self.null_test(other, is_negated);
            }
            let close = if is_negated { " IS NOT DISTINCT FROM NULL)" } else { " IS DISTINCT FROM NULL)" };
            return self.enclosed("(", close, |this| this.term(other, Casts::Shown));
        }
        let pairs = self.field_pairs(left, right)?.unwrap_or_else(|| vec![(left, right)]);
        let (open, close) = if is_negated { ("(NOT ", ")") } else { ("", "") };
        self.enclosed(open, close, |this| {
            if this.form == Form::Original {
                this.enclosed("(", " IS DISTINCT FROM ", |this| this.compared(left, right))?;
                return this.enclosed("", ")", |this| this.compared(right, left));
            }
            this.chain(pairs.len(), " OR ", |this, position| match pairs.get(position) {
                Some((left, right)) => this.infix("=", ["(", " IS DISTINCT FROM "], *left, *right),
                None => this.text("false"),
            })
        })
    }

    fn between(&mut self, kind: AExprKind, value: Term<'a>, low: Term<'a>, high: Term<'a>) -> Result<()> {
        let is_negated = matches!(kind, AExprKind::AexprNotBetween | AExprKind::AexprNotBetweenSym);
        let is_symmetric = matches!(kind, AExprKind::AexprBetweenSym | AExprKind::AexprNotBetweenSym);
        if self.keeps_list(value)? {
            let keyword = if is_negated { " NOT BETWEEN " } else { " BETWEEN " };
            self.enclosed("(", keyword, |this| this.compared(value, low))?;
            self.enclosed(if is_symmetric { "SYMMETRIC " } else { "" }, " AND ", |this| this.compared(low, value))?;
            return self.enclosed("", ")", |this| this.compared(high, value));
        }
        let (names, inner, outer) =
            if is_negated { (["<", ">"], " OR ", " AND ") } else { ([">=", "<="], " AND ", " OR ") };
        let orders = [[low, high], [high, low]];
        self.chain(1 + usize::from(is_symmetric), outer, |this, order| {
            this.chain(2, inner, |this, bound| this.binary(names[bound], value, orders[order][bound]))
        })
    }

    /// Writes `IN`, for which `name` is `=`, or `NOT IN`, for which it is `<>`. The items that use no column of the
    /// query become an array if they have a common type, and the others are compared one by one.
    fn in_list(&mut self, name: &str, left: Term<'a>, items: Vec<Term<'a>>) -> Result<()> {
        let (mut singles, mut listed): (Vec<_>, Vec<_>) = items.iter().partition(|item| self.uses_own_column(**item));
        let element = if listed.len() > 1 { self.list_type(left, &listed)? } else { None };
        // A single subquery would be read back as `IN (SELECT ...)`.
        if element.is_none() && items.len() > 1 && self.keeps_list(left)? {
            self.enclosed("(", if name == "=" { " IN " } else { " NOT IN " }, |this| this.compared(left, items[0]))?;
            return self
                .enclosed("(", "))", |this| this.separated(items, ", ", |this, item| this.compared(item, left)));
        }
        if element.is_none() {
            (singles, listed) = (items, Vec::new());
        }
        let (keyword, connective) = if name == "=" { ("ANY", " OR ") } else { ("ALL", " AND ") };
        let arrays = usize::from(element.is_some());
        self.chain(arrays + singles.len(), connective, |this, position| match element.filter(|_| position == 0) {
            None => this.binary(name, left, singles[position - arrays]),
            Some(element) => this.array_test(name, keyword, left, element.array().into(), |this, _| {
                this.enclosed("ARRAY[", "]", |this| {
                    this.separated(&listed, ", ", |this, item| this.converted(*item, element, Casts::Shown))
                })?;
                match this.form {
                    Form::Postgres => Ok(()),
                    Form::Original => this.enclosed("::", "", |this| this.type_name(element.array().into())),
                }
            }),
        })
    }

    /// Returns whether an expression refers to a column of the innermost query.
    fn uses_own_column(&self, term: Term<'a>) -> bool {
        let Term::Node(node) = term else { return true };
        self.trace.used_by(node).any(|var| self.levels.last().is_none_or(|level| level.has_var(var)))
    }

    /// Returns the type of the elements of the array that replaces the items of `IN`, if there is one.
    fn list_type(&self, left: Term<'a>, items: &[Term<'a>]) -> Result<Option<Type>> {
        let types = std::iter::once(&left).chain(items).map(|term| Ok(self.type_of(*term)?.ty));
        let types = types.collect::<Result<Vec<_>>>()?;
        let common = common_type(&types, "IN", self.binder.env).ok().map(Type::without_modifier);
        let converts = |common: Type| types.iter().all(|ty| cast_context(*ty, common) == Some(CastContext::Implicit));
        Ok(common.filter(|common| *common != Type::RECORD && !common.is_array && converts(*common)))
    }

    fn quantified(&mut self, name: &str, keyword: &str, left: Term<'a>, array: Term<'a>) -> Result<()> {
        let declared = self.type_of(array)?;
        self.array_test(name, keyword, left, declared, |this, ty| match array {
            _ if declared.ty == Type::UNKNOWN => this.converted(array, ty, Casts::Shown),
            // Without a cast, this would compare with the rows of the subquery.
            Term::Node(NodeEnum::SubLink(link)) if link.sub_link_type() == SubLinkType::ExprSublink => {
                this.term(array, Casts::Hidden)?;
                this.enclosed("::", "", |this| this.type_name(declared))
            }
            Term::Node(NodeEnum::TypeCast(cast)) if matches!(ast::child(&cast.arg)?, NodeEnum::SubLink(_)) => {
                let input = child(&cast.arg)?;
                this.parenthesized_if(this.type_of(input)? != declared, |this| this.term(input, Casts::Hidden))?;
                this.enclosed("::", "", |this| this.type_name(declared))
            }
            _ => this.term(array, Casts::Hidden),
        })
    }

    /// Writes `(left op ANY (array))` for an array of the type `from`. `write` gets the type that the operator needs.
    fn array_test(
        &mut self,
        name: &str,
        keyword: &str,
        left: Term<'a>,
        from: DeclaredType,
        write: impl FnOnce(&mut Self, Type) -> Result<()>,
    ) -> Result<()> {
        let element = element_of(from);
        let (left_type, element_type) = self.operand_types(name, self.type_of(left)?.ty, element.ty)?;
        self.enclosed("(", &format!(" {name} {keyword} ("), |this| this.converted(left, left_type, Casts::Shown))?;
        let to = element_type.array();
        let has_type = from.domain.is_none() && element.ty.without_modifier() == element_type;
        if has_type || from.ty == Type::UNKNOWN || self.form == Form::Original {
            write(self, to)?;
        } else {
            self.cast_syntax(to.into(), |this| write(this, to))?;
        }
        self.text("))")
    }

    pub(super) fn sublink(&mut self, link: &'a SubLink) -> Result<()> {
        let name = if link.oper_name.is_empty() { "=" } else { operator_name(&link.oper_name)? };
        let left = || child(&link.testexpr);
        match link.sub_link_type() {
            SubLinkType::ExistsSublink => self.enclosed("(EXISTS (", "))", |this| this.subquery(link)),
            SubLinkType::ArraySublink => self.enclosed("ARRAY(", ")", |this| this.subquery(link)),
            SubLinkType::AnySublink if name == "=" => self.compared_subquery(name, "IN", left()?, link),
            SubLinkType::AnySublink => self.compared_subquery(name, &format!("{name} ANY"), left()?, link),
            SubLinkType::AllSublink => self.compared_subquery(name, &format!("{name} ALL"), left()?, link),
            _ => self.enclosed("(", ")", |this| this.subquery(link)),
        }
    }

    fn subquery(&mut self, link: &'a SubLink) -> Result<()> {
        self.nested_query(&link.subselect, OutputNames { of_view: &[], are_visible: false })
    }

    /// Writes `(left keywords (SELECT ...))`, in which the operator `name` compares `left` with the subquery's rows.
    fn compared_subquery(&mut self, name: &str, keywords: &str, left: Term<'a>, link: &'a SubLink) -> Result<()> {
        let values = self.fields(left)?.unwrap_or_else(|| vec![left]);
        let columns = self.trace.columns(ast::child(&link.subselect)?, Columns::Subquery)?;
        // Without the keyword, a row of one field would be a plain value.
        let needs_keyword = match self.form {
            Form::Postgres => values.len() == 1 && link.sub_link_type() == SubLinkType::ExprSublink,
            Form::Original => matches!(left, Term::Node(NodeEnum::RowExpr(_))),
        };
        let is_row = needs_keyword || values.len() > 1;
        self.text(if needs_keyword { "(ROW" } else { "(" })?;
        self.parenthesized_if(is_row, |this| {
            this.separated(values.iter().zip(columns), ", ", |this, (value, column)| {
                let (ty, _) = this.operand_types(name, this.type_of(*value)?.ty, this.binder.vars.ty(column.var))?;
                this.converted(*value, ty, Casts::Shown)?;
                if is_row { this.keep_row_whole(*value) } else { Ok(()) }
            })
        })?;
        self.enclosed(&format!(" {keywords} ("), "))", |this| this.subquery(link))
    }
}
