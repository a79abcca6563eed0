//! Type conversion (PostgreSQL manual, chapter 10).
//!
//! An unknown literal is parsed as the type that its context requires, so invalid input fails before execution. An
//! unknown parameter takes that type. Everything else gets a `Cast` node.

use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::schema::Oid;
use flotilla_sql_types::value::{
    BaseType, CastContext, Category, Datum, DefaultFormatIn, Type, cast_context, common_type, from_text, to_text,
};

use crate::bind::Binder;
use crate::bind::objects::objects_in_view;
use crate::plan::{Expr, ExprKind};

impl Binder<'_> {
    /// Converts `expr` to `to`, or returns `None` if `context` allows no such cast. Unless the cast is explicit, a
    /// target without a modifier accepts any modifier.
    pub(crate) fn try_coerce(&mut self, mut expr: Expr, to: Type, context: CastContext) -> Result<Option<Expr>> {
        // A long list is converted after all of its elements have been bound.
        self.env.check_canceled()?;
        if expr.ty == Type::UNKNOWN && to != Type::UNKNOWN {
            expr = self.resolve_unknown(expr, to)?;
        }
        let explicit = context == CastContext::Explicit;
        if expr.ty == to || (!explicit && expr.ty.without_modifier() == to) {
            return Ok(Some(expr));
        }
        let is_allowed = can_coerce(expr.ty, to, context);
        Ok(is_allowed.then(|| Expr::new(ExprKind::Cast { input: Box::new(expr), explicit }, to)))
    }

    pub(crate) fn coerce(&mut self, expr: Expr, to: Type, context: CastContext) -> Result<Expr> {
        let from = expr.ty.without_modifier();
        self.try_coerce(expr, to, context)?
            .ok_or_else(|| error!(CANNOT_COERCE, "cannot cast type {} to {}", self.name_of(from), self.name_of(to)))
    }

    /// Returns the name of a type without its modifier, for a message.
    pub(crate) fn name_of(&self, ty: Type) -> String {
        ty.without_modifier().name(self.env)
    }

    pub(super) fn coerce_all(&mut self, exprs: Vec<Expr>, to: Type, context: CastContext) -> Result<Vec<Expr>> {
        exprs.into_iter().map(|expr| self.coerce(expr, to, context)).collect()
    }

    fn resolve_unknown(&mut self, expr: Expr, to: Type) -> Result<Expr> {
        // The modifier is left to a cast, which knows whether it may truncate. Only an interval's modifier affects how
        // the text is read, as in `INTERVAL '1' DAY`.
        let plain = to.without_modifier();
        let ty = if to.base == BaseType::Interval && !to.is_array { to } else { plain };
        match expr.kind {
            ExprKind::Parameter(index) => self.parameters.infer(index, plain),
            ExprKind::Constant(Datum::Null) => Ok(Expr::constant(Datum::Null, to)),
            ExprKind::Constant(text) => {
                self.check_current_time(text.as_str()?, ty);
                Ok(Expr::constant(self.parse_constant(text.as_str()?, ty)?, ty))
            }
            ExprKind::Literal(literal) => literal.convert(ty, |text| self.parse_constant(text, ty)),
            kind => Ok(Expr::new(kind, Type::TEXT)),
        }
    }

    pub(crate) fn parse_constant(&mut self, text: &str, ty: Type) -> Result<Datum> {
        if let Some(id) = ty.enum_id() {
            let value = self.enum_constant(text, ty, Oid(id))?;
            return self.limits.add_constant(&value).map(|()| value);
        }
        let (view, key) = (self.relations.current_view(), || format!("{ty} {text}"));
        let value = match view.map(|view| (view, view.literals.get(&key()))) {
            Some((_, Some(stored))) => from_text(stored, ty, &DefaultFormatIn(self.env))?,
            Some((view, None)) if ty.base.is_reg() => objects_in_view(view, text, ty, self.env)?,
            Some((_, None)) => from_text(text, ty, &*self.env.with_default_formats())?,
            None => from_text(text, ty, self.env)?,
        };
        if let (None, Some(literals)) = (view, &mut self.view_literals) {
            let is_time = matches!(ty.base.info().category, Category::DateTime | Category::Timespan);
            if is_time || ty.base == BaseType::Regrole {
                literals.insert(key(), to_text(&value, ty, &DefaultFormatIn(self.env))?);
            }
            self.record_objects(text, &value, ty)?;
        }
        self.limits.add_constant(&value)?;
        Ok(value)
    }

    /// Makes an unknown expression `text`, for a context that accepts any type.
    pub(crate) fn known(&mut self, expr: Expr) -> Result<Expr> {
        if expr.ty == Type::UNKNOWN { self.resolve_unknown(expr, Type::TEXT) } else { Ok(expr) }
    }

    /// Converts the argument of a construct that needs one particular type, such as `WHERE` or `LIMIT`.
    pub(crate) fn argument(&mut self, expr: Expr, to: Type, construct: &str) -> Result<Expr> {
        let from = expr.ty.without_modifier();
        self.try_coerce(expr, to, CastContext::Assignment)?.ok_or_else(|| {
            error!(DATATYPE_MISMATCH, "argument of {construct} must be type {to}, not type {}", self.name_of(from))
        })
    }

    /// Converts the alternatives of a construct such as `CASE` to their common type.
    pub(crate) fn unify(&mut self, exprs: Vec<Expr>, construct: &str) -> Result<(Vec<Expr>, Type)> {
        let ty = common_type(&exprs.iter().map(|expr| expr.ty).collect::<Vec<_>>(), construct, self.env)?;
        let exprs = exprs.into_iter().map(|expr| self.alternative(expr, ty, construct));
        Ok((exprs.collect::<Result<_>>()?, ty))
    }

    /// Converts one alternative of a construct to the common type of all.
    pub(crate) fn alternative(&mut self, expr: Expr, to: Type, construct: &str) -> Result<Expr> {
        let from = expr.ty.without_modifier();
        self.try_coerce(expr, to.without_modifier(), CastContext::Implicit)?.ok_or_else(|| {
            error!(CANNOT_COERCE, "{construct} could not convert type {} to {}", self.name_of(from), to.name(self.env))
        })
    }
}

pub(super) fn can_coerce(from: Type, to: Type, context: CastContext) -> bool {
    from == Type::UNKNOWN
        || from.without_modifier() == to.without_modifier()
        || cast_context(from, to).is_some_and(|needed| needed <= context)
}
