//! Derives the collation of expressions (PostgreSQL manual, section 24.2.2).
//!
//! All collations have the same order, so a plan needs none. They only decide whether a function such as `lower` is
//! replaced by its variant for ASCII. The binder therefore keeps just the collation of the operands that it has bound
//! for the current node, and that of each variable. Conflicting collations are not reported.

use flotilla_sql_functions::functions::Function;
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{CaseRules, ColumnId, DomainUse, Oid};
use flotilla_sql_types::value::{BaseType, Category, Type};
use pg_query::NodeEnum;

use super::{Binder, ast};
use crate::plan::{Expr, ExprKind, SubqueryKind, Var};

/// The collation of an expression. Of the collations of several operands, the greatest wins.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Collation {
    /// Whether it comes from a `COLLATE` clause in the expression, instead of from a column or a type.
    is_explicit: bool,
    rules: CaseRules,
}

/// The collations around the expression node that is being bound.
#[derive(Clone, Copy, Default)]
pub(super) struct Collations {
    /// The combination of those of its operands so far.
    operands: Collation,
    /// That of the expression that was bound last.
    pub(super) last: CaseRules,
}

fn is_collatable(ty: Type) -> bool {
    matches!(ty.element().unwrap_or(ty).category(), Category::String | Category::Unknown)
}

/// Returns whether `expr` is a `name` other than a column, which may have any collation.
fn is_computed_name(expr: &Expr) -> bool {
    expr.ty == Type::NAME && !matches!(expr.kind, ExprKind::Var(_))
}

impl Binder<'_> {
    /// Runs `bind` for `node`, and adds the collation of the result to those of the enclosing node's operands.
    pub(super) fn collated(&mut self, node: &NodeEnum, bind: impl FnOnce(&mut Self) -> Result<Expr>) -> Result<Expr> {
        let siblings = std::mem::take(&mut self.collations.operands);
        let expr = bind(self)?;
        let own = self.collation_of(node, &expr);
        self.collations = Collations { operands: siblings.max(own), last: own.rules };
        Ok(expr)
    }

    fn collation_of(&self, node: &NodeEnum, expr: &Expr) -> Collation {
        let implicit = |rules| Collation { is_explicit: false, rules };
        let derived = match (node, &expr.kind) {
            _ if !is_collatable(expr.ty) => return Collation::default(),
            (NodeEnum::CollateClause(clause), _) => {
                Collation { is_explicit: true, rules: CaseRules::of_collation(ast::strings(&clause.collname).pop()) }
            }
            (NodeEnum::ColumnRef(_) | NodeEnum::AIndirection(_), ExprKind::Var(var)) => {
                return implicit(self.vars.case_rules(*var));
            }
            (NodeEnum::SubLink(_), ExprKind::Subquery(subquery)) => match subquery.kind {
                SubqueryKind::Scalar(var) | SubqueryKind::Array(var) => implicit(self.vars.case_rules(var)),
                _ => Collation::default(),
            },
            (NodeEnum::TypeCast(_) | NodeEnum::FuncCall(_), ExprKind::Domain { .. } | ExprKind::Array(_)) => {
                self.collations.operands.max(implicit(self.declared_case_rules(None, self.vars.domain_of(expr))))
            }
            // This includes an argument that the call has converted, such as the encoding of `convert_from`.
            (_, ExprKind::Call(call)) if call.args.iter().any(is_computed_name) => {
                self.collations.operands.max(implicit(CaseRules::Ascii))
            }
            _ => self.collations.operands,
        };
        if expr.ty.base == BaseType::Name { derived.max(implicit(CaseRules::Ascii)) } else { derived }
    }

    /// Returns the rules of a column that has the clause `COLLATE collation`, or else those of its domain.
    pub(super) fn declared_case_rules(&self, collation: Option<&str>, domain: Option<DomainUse>) -> CaseRules {
        let definition = |used: Option<DomainUse>| self.env.snapshot.user_type(used?.id)?.domain();
        let mut domains = std::iter::successors(definition(domain), |domain| definition(domain.base.domain));
        CaseRules::of_collation(collation.or_else(|| domains.find_map(|domain| domain.collation.as_deref())))
    }

    /// Gives `var` the collation of the function that computes it, if its type has collations.
    pub(super) fn inherit_collation(&mut self, var: Var, rules: CaseRules) {
        if is_collatable(self.vars.ty(var)) && rules != CaseRules::Database {
            self.vars.set_case_rules(var, rules);
        }
    }

    /// Returns the `COLLATE` clause that gives a new column the collation of `var`, or `None` if it needs none.
    pub(super) fn column_collation(&self, var: Var) -> Option<String> {
        let (ty, rules) = (self.vars.ty(var), self.vars.case_rules(var));
        let of_type = match ty.base {
            BaseType::Name => CaseRules::Ascii,
            _ => self.declared_case_rules(None, self.vars.domain(var)),
        };
        if rules == of_type || !is_collatable(ty) {
            return None;
        }
        // Several collations have the same rules. A plain column keeps the name of its own.
        let column = |(table, number): (Oid, u16)| self.env.snapshot.table(table)?.column(ColumnId(number)).ok();
        let own = self.vars.source(var).and_then(column).and_then(|column| column.annotations.collation.as_deref());
        Some(own.filter(|name| CaseRules::of_collation(Some(name)) == rules).unwrap_or(rules.collation()).to_owned())
    }

    /// Runs `bind` for clauses whose expressions are no operands of the current node, such as the window of a call.
    pub(super) fn apart_from_operands<T>(&mut self, bind: impl FnOnce(&mut Self) -> T) -> T {
        let operands = self.collations.operands;
        let bound = bind(self);
        self.collations.operands = operands;
        bound
    }

    /// Returns `function`, or its variant for ASCII if the collation of the current node's operands calls for that.
    pub(super) fn for_collation(&self, function: &'static Function) -> &'static Function {
        let is_ascii = |_: &&Function| match self.collations.operands.rules {
            CaseRules::Database => self.env.locale().case_rules() == CaseRules::Ascii,
            rules => rules == CaseRules::Ascii,
        };
        function.ascii_variant().filter(is_ascii).unwrap_or(function)
    }
}
