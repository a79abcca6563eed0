//! The types of a statement's parameters. One that was not declared gets the type that its first use requires.

use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::value::Type;

use crate::plan::{Expr, ExprKind, Plan};

/// The protocol counts parameters in 16 bits.
const PARAMETERS_MAX: usize = u16::MAX as usize;

pub(super) struct Parameters {
    are_allowed: bool,
    types: Vec<Type>,
    /// Whether a parameter was used before its type was known.
    has_untyped_uses: bool,
}

impl Parameters {
    pub(super) fn new(declared: Option<&[Type]>) -> Self {
        Self { are_allowed: declared.is_some(), types: declared.unwrap_or_default().to_vec(), has_untyped_uses: false }
    }

    /// Returns the expression for `$number`.
    pub(super) fn reference(&mut self, number: i32) -> Result<Expr> {
        let count = usize::try_from(number).ok().filter(|n| self.are_allowed && (1..=PARAMETERS_MAX).contains(n));
        let count = count.ok_or_else(|| error!(UNDEFINED_PARAMETER, "there is no parameter ${number}"))?;
        if self.types.len() < count {
            self.types.resize(count, Type::UNKNOWN);
        }
        let ty = self.types[count - 1];
        self.has_untyped_uses |= ty == Type::UNKNOWN;
        Ok(Expr::new(ExprKind::Parameter(count - 1), ty))
    }

    /// Gives a parameter the type that was inferred since it was bound, as for the second half of `$1 BETWEEN a AND b`.
    pub(super) fn refresh(&self, mut expr: Expr) -> Expr {
        if let ExprKind::Parameter(index) = expr.kind {
            expr.ty = self.types[index];
        }
        expr
    }

    /// Gives the parameter at `index` a type, and returns the expression for it.
    pub(super) fn infer(&mut self, index: usize, ty: Type) -> Result<Expr> {
        let known = std::mem::replace(&mut self.types[index], ty);
        if known != Type::UNKNOWN && known != ty {
            let error = error!(AMBIGUOUS_PARAMETER, "inconsistent types deduced for parameter ${}", index + 1);
            return Err(error.with_detail(format!("{known} versus {ty}")));
        }
        Ok(Expr::new(ExprKind::Parameter(index), ty))
    }

    /// Returns the final types, and gives them to the uses that required no type, such as `$1 IS NULL`.
    pub(super) fn finish(self, plan: &mut Plan) -> Result<Vec<Type>> {
        if let Some(index) = self.types.iter().position(|ty| *ty == Type::UNKNOWN) {
            return Err(error!(INDETERMINATE_DATATYPE, "could not determine data type of parameter ${}", index + 1));
        }
        if self.has_untyped_uses {
            self.update_plan(plan);
        }
        Ok(self.types)
    }

    fn update_plan(&self, plan: &mut Plan) {
        plan.exprs_mut().into_iter().for_each(|expr| self.update_expr(expr));
        plan.inputs_mut().into_iter().for_each(|input| self.update_plan(input));
    }

    fn update_expr(&self, expr: &mut Expr) {
        match &mut expr.kind {
            ExprKind::Parameter(index) => expr.ty = self.types[*index],
            ExprKind::Subquery(subquery) => self.update_plan(&mut subquery.plan),
            _ => {}
        }
        expr.operands_mut().into_iter().for_each(|operand| self.update_expr(operand));
    }
}
