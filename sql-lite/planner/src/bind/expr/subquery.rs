//! Subqueries in expressions (PostgreSQL manual, section 9.23). A correlated one simply uses outer variables.

use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::value::Type;
use pg_query::NodeEnum;
use pg_query::protobuf::{SubLink, SubLinkType};

use super::compare::Operand;
use super::{Lets, array_of, field, is_repeatable};
use crate::bind::columns::{Column, compute};
use crate::bind::scope::Clause;
use crate::bind::{Binder, ast};
use crate::plan::{Expr, ExprKind, Plan, Subquery, SubqueryKind};

impl Binder<'_> {
    pub(super) fn sublink(&mut self, link: &SubLink) -> Result<Expr> {
        let (plan, columns) = self.sublink_plan(link)?;
        match (link.sub_link_type(), &columns[..]) {
            (SubLinkType::ExistsSublink, _) => Ok(subquery(SubqueryKind::Exists, plan, Type::BOOL)),
            (SubLinkType::AnySublink | SubLinkType::AllSublink, _) => self.quantified_subquery(link, plan, &columns),
            (SubLinkType::ExprSublink, [only]) => {
                Ok(subquery(SubqueryKind::Scalar(only.var), plan, self.vars.ty(only.var)))
            }
            (SubLinkType::ArraySublink, [only]) => {
                Ok(subquery(SubqueryKind::Array(only.var), plan, array_of(self.vars.ty(only.var))?))
            }
            _ => Err(error!(SYNTAX_ERROR, "subquery must return only one column")),
        }
    }

    fn sublink_plan(&mut self, link: &SubLink) -> Result<(Plan, Vec<Column>)> {
        if let Clause::Standalone(clause) = self.scope.current().clause {
            return Err(error!(FEATURE_NOT_SUPPORTED, "cannot use subquery in {}", clause.trim_end_matches('s')));
        }
        self.subquery(ast::child(&link.subselect)?)
    }

    fn quantified_subquery(&mut self, link: &SubLink, plan: Plan, columns: &[Column]) -> Result<Expr> {
        let name = if link.oper_name.is_empty() { "=" } else { self.builtin_name(&link.oper_name)? };
        let values = match ast::child(&link.testexpr)? {
            NodeEnum::RowExpr(row) => self.row_fields(row)?,
            node => vec![self.expr(node)?],
        };
        check_width(values.len(), columns.len())?;
        let values = values.into_iter().map(|value| self.single_valued(value, "row comparison operator"));
        let values = values.collect::<Result<Vec<_>>>()?;
        // The test runs for each row. Most operands stay inside it, where the optimizer can make them join keys.
        let mut lets = Lets::default();
        let once = |value| if is_repeatable(&value) { value } else { self.share(value, &mut lets) };
        let left = operand(values.into_iter().map(once).collect());
        let right = operand(columns.iter().map(|column| self.vars.expr(column.var)).collect());
        let test = self.apply(name, left, right)?;
        if test.ty != Type::BOOL {
            let ty = test.ty;
            return Err(error!(DATATYPE_MISMATCH, "row comparison operator must yield type boolean, not type {ty}"));
        }
        lets.around(
            if link.sub_link_type() == SubLinkType::AllSublink {
                subquery(SubqueryKind::Any(test.negate()), plan, Type::BOOL).negate()
            } else {
                subquery(SubqueryKind::Any(test), plan, Type::BOOL)
            },
            &self.limits,
        )
    }

    /// Binds a subquery that yields at most one row. Returns that row as a record, and the types of its fields.
    pub(crate) fn row_subquery(&mut self, link: &SubLink) -> Result<(Expr, Vec<Type>)> {
        let (plan, columns) = self.sublink_plan(link)?;
        let types = columns.iter().map(|column| self.vars.ty(column.var)).collect();
        let record = self.record(columns.iter().map(|column| self.vars.expr(column.var)).collect())?;
        let var = self.vars.add_for("row", &record);
        Ok((subquery(SubqueryKind::Scalar(var), compute(plan, vec![(var, record)]), Type::RECORD), types))
    }

    /// Binds `(a, b) op (SELECT x, y)`.
    pub(super) fn compare_with_row_subquery(&mut self, name: &str, left: Operand, link: &SubLink) -> Result<Expr> {
        let (record, types) = self.row_subquery(link)?;
        if let Operand::Row(values) = &left {
            check_width(values.len(), types.len())?;
        }
        let mut lets = Lets::default();
        let record = self.share(record, &mut lets);
        let fields = types.into_iter().enumerate().map(|(position, ty)| field(record.clone(), position, ty));
        lets.around(self.apply(name, left, Operand::Row(fields.collect()))?, &self.limits)
    }
}

fn subquery(kind: SubqueryKind, plan: Plan, ty: Type) -> Expr {
    Expr::new(ExprKind::Subquery(Box::new(Subquery { kind, plan })), ty)
}

fn operand(values: Vec<Expr>) -> Operand {
    <[Expr; 1]>::try_from(values).map_or_else(Operand::Row, |[value]| Operand::Value(value))
}

fn check_width(values: usize, columns: usize) -> Result<()> {
    if values == columns {
        return Ok(());
    }
    Err(error!(SYNTAX_ERROR, "subquery has too {} columns", if columns > values { "many" } else { "few" }))
}
