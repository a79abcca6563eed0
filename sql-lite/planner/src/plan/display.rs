//! Formats expressions as PostgreSQL's `EXPLAIN` does: every operation is in parentheses, and every constant whose type
//! would not follow from its spelling has a cast.

use flotilla_sql_functions::context::Environment;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{Oid, quote_identifier, quote_literal};
use flotilla_sql_types::value::{BaseType, Datum, FormatContext, Type, push_text, to_text};

use super::{Call, Comparison, Expr, ExprKind, QuantifiedOp, SubqueryKind, Var, Vars};

/// Maximum length of the text, in bytes. Substituting nested `Let` variables can make it grow exponentially.
const TEXT_BYTES_MAX: usize = 1 << 20;

/// The functions that are called by a keyword without parentheses.
const KEYWORD_FUNCTIONS: &[&str] = &[
    "current_catalog",
    "current_date",
    "current_role",
    "current_timestamp",
    "current_user",
    "localtime",
    "localtimestamp",
    "session_user",
];

/// Formats an expression for `EXPLAIN`, as PostgreSQL would.
pub fn display_expr(expr: &Expr, vars: &Vars, env: &Environment) -> String {
    let mut printer = Printer { vars, env, locals: Vec::new(), out: String::new() };
    if printer.expr(expr).is_err() {
        printer.out.push_str("...");
    }
    printer.out
}

struct Printer<'a> {
    vars: &'a Vars,
    env: &'a Environment,
    /// The enclosing `Let` variables, whose values are printed in their place.
    locals: Vec<(Var, &'a Expr)>,
    out: String,
}

/// A piece of the text of an expression.
enum Part<'a, 't> {
    Text(&'t str),
    Expr(&'a Expr),
    /// Expressions with a separator between them.
    List(&'a [Expr], &'t str),
}

impl<'a> Printer<'a> {
    fn text(&mut self, text: &str) -> Result<()> {
        if self.out.len() + text.len() > TEXT_BYTES_MAX {
            return Err(error!(PROGRAM_LIMIT_EXCEEDED, "the expression is longer than {TEXT_BYTES_MAX} bytes"));
        }
        push_text(&mut self.out, text, self.env)
    }

    fn write(&mut self, parts: &[Part<'a, '_>]) -> Result<()> {
        for part in parts {
            match *part {
                Part::Text(text) => self.text(text)?,
                Part::Expr(expr) => self.expr(expr)?,
                Part::List(exprs, separator) => self.list(exprs, separator)?,
            }
        }
        Ok(())
    }

    fn list(&mut self, exprs: impl IntoIterator<Item = &'a Expr>, separator: &str) -> Result<()> {
        for (position, expr) in exprs.into_iter().enumerate() {
            self.write(&[Part::Text(if position > 0 { separator } else { "" }), Part::Expr(expr)])?;
        }
        Ok(())
    }

    fn enclosed(&mut self, before: &str, expr: &'a Expr, after: &str) -> Result<()> {
        self.write(&[Part::Text(before), Part::Expr(expr), Part::Text(after)])
    }

    fn infix(&mut self, left: &'a Expr, operator: &str, right: &'a Expr) -> Result<()> {
        self.enclosed("(", left, &format!(" {operator} "))?;
        self.enclosed("", right, ")")
    }

    fn function(&mut self, name: &str, args: &'a [Expr]) -> Result<()> {
        self.write(&[Part::Text(name), Part::Text("("), Part::List(args, ", "), Part::Text(")")])
    }

    fn expr(&mut self, expr: &'a Expr) -> Result<()> {
        use Part::{List, Text};
        match &expr.kind {
            ExprKind::Constant(value) => self.constant(value, expr.ty.without_modifier()),
            ExprKind::Literal(_) => Err(SqlError::internal("a shared plan has no values to show")),
            ExprKind::Parameter(number) => self.text(&format!("${}", number + 1)),
            ExprKind::Var(var) => self.var(*var),
            ExprKind::Call(call) => self.call(call),
            ExprKind::Cast { input, .. } => self.cast(input, expr.ty),
            ExprKind::Domain { input, domain } => {
                self.enclosed("(", input, ")::")?;
                self.user_type(domain.used.id, domain.used.is_array)
            }
            ExprKind::Compare { op, left, right } => self.infix(left, op.symbol(), right),
            ExprKind::IsDistinct { left, right } => match truth_value(right) {
                Some(value) => self.enclosed("(", left, &format!(" IS NOT {value})")),
                None => self.infix(left, "IS DISTINCT FROM", right),
            },
            ExprKind::IsNull(input) => self.enclosed("(", input, " IS NULL)"),
            ExprKind::Not(input) => self.negation(input),
            ExprKind::And(args) => self.write(&[Text("("), List(args, " AND "), Text(")")]),
            ExprKind::Or(args) => self.write(&[Text("("), List(args, " OR "), Text(")")]),
            ExprKind::Quantified { op, all, left, array } => {
                let operator = match op {
                    QuantifiedOp::Compare(op) => op.symbol(),
                    QuantifiedOp::Call(function) => function.name,
                };
                self.enclosed("(", left, &format!(" {operator} {} ", if *all { "ALL" } else { "ANY" }))?;
                self.enclosed("(", array, "))")
            }
            ExprKind::Case { branches, otherwise } => {
                self.text("CASE")?;
                for (condition, result) in branches {
                    self.write(&[Text(" WHEN "), Part::Expr(condition), Text(" THEN "), Part::Expr(result)])?;
                }
                self.enclosed(" ELSE ", otherwise, " END")
            }
            ExprKind::Folded { value, .. } | ExprKind::Decorrelated { value, .. } => self.expr(value),
            ExprKind::Coalesce(args) => self.function("COALESCE", args),
            ExprKind::Let { var, value, body } => self.substitute(*var, value, body),
            ExprKind::Extreme { greatest, args } => self.function(if *greatest { "GREATEST" } else { "LEAST" }, args),
            ExprKind::Array(elements) if elements.is_empty() => self.text("ARRAY[]::").and_then(|()| self.ty(expr.ty)),
            ExprKind::Array(elements) => self.write(&[Text("ARRAY["), List(elements, ", "), Text("]")]),
            ExprKind::Subscript { array, index } => {
                self.container(array)?;
                self.enclosed("[", index, "]")
            }
            ExprKind::Slice { array, lower, upper } => {
                self.container(array)?;
                self.text("[")?;
                self.list(lower.as_deref(), "")?;
                self.text(":")?;
                self.list(upper.as_deref(), "")?;
                self.text("]")
            }
            ExprKind::Record(fields) => {
                self.text("ROW(")?;
                self.list(fields.iter().map(|(_, value)| value), ", ")?;
                self.text(")")
            }
            ExprKind::Field { record, position } => self.enclosed("(", record, &format!(").f{}", position + 1)),
            ExprKind::Subquery(subquery) => match &subquery.kind {
                SubqueryKind::Exists => self.text("EXISTS(SubPlan)"),
                SubqueryKind::Scalar(_) => self.text("(SubPlan)"),
                SubqueryKind::Array(_) => self.text("ARRAY(SubPlan)"),
                SubqueryKind::Any(test) => self.enclosed("(ANY ", test, " FROM SubPlan)"),
            },
        }
    }

    fn var(&mut self, var: Var) -> Result<()> {
        if let Some(depth) = self.locals.iter().rposition(|(local, _)| *local == var) {
            // The value sees only the variables that enclose its own `Let`.
            let inner = self.locals.split_off(depth);
            let result = self.expr(inner[0].1);
            self.locals.extend(inner);
            return result;
        }
        self.text(&self.vars.get(var).name)
    }

    fn substitute(&mut self, var: Var, value: &'a Expr, body: &'a Expr) -> Result<()> {
        if let Some(other) = nullif_operand(var, body) {
            self.enclosed("NULLIF(", value, ", ")?;
            return self.enclosed("", other, ")");
        }
        self.locals.push((var, value));
        self.expr(body)?;
        self.locals.pop();
        Ok(())
    }

    fn negation(&mut self, input: &'a Expr) -> Result<()> {
        match &input.kind {
            ExprKind::IsNull(input) => self.enclosed("(", input, " IS NOT NULL)"),
            ExprKind::IsDistinct { left, right } => match truth_value(right) {
                Some(value) => self.enclosed("(", left, &format!(" IS {value})")),
                None => self.enclosed("(NOT ", input, ")"),
            },
            _ => self.enclosed("(NOT ", input, ")"),
        }
    }

    /// Writes an array that is subscripted.
    fn container(&mut self, array: &'a Expr) -> Result<()> {
        match array.kind {
            ExprKind::Var(var) if self.locals.is_empty() => self.var(var),
            _ => self.enclosed("(", array, ")"),
        }
    }

    fn call(&mut self, call: &'a Call) -> Result<()> {
        let name = call.function.name;
        match &call.args[..] {
            [left, right] if call.function.is_operator() => self.infix(left, name, right),
            [operand] if call.function.is_operator() => self.enclosed(&format!("({name} "), operand, ")"),
            [] if KEYWORD_FUNCTIONS.contains(&name) => self.text(&name.to_ascii_uppercase()),
            [Expr { kind: ExprKind::Constant(Datum::Text(field)), .. }, source] if name == "extract" => {
                self.enclosed(&format!("EXTRACT({} FROM ", quote_identifier(field)), source, ")")
            }
            args => self.function(&quote_identifier(name), args),
        }
    }

    fn cast(&mut self, input: &'a Expr, ty: Type) -> Result<()> {
        match &input.kind {
            ExprKind::Constant(value) if ty.modifier >= 0 && input.ty == ty.without_modifier() => {
                self.labelled_constant(value, input.ty, ty)
            }
            _ => self.enclosed("(", input, ")::").and_then(|()| self.ty(ty)),
        }
    }

    fn constant(&mut self, value: &Datum, ty: Type) -> Result<()> {
        match (value, ty.base) {
            (Datum::Bool(value), ..) => self.text(&value.to_string()),
            (Datum::Int(value @ 0..), BaseType::Int4) => self.text(&value.to_string()),
            (Datum::Numeric(number), ..) => match number.to_string() {
                text if text.starts_with(|c: char| c.is_ascii_digit()) && text.contains('.') => self.text(&text),
                _ => self.labelled_constant(value, ty, ty),
            },
            _ => self.labelled_constant(value, ty, ty),
        }
    }

    /// Writes a value of type `ty` as a string with a cast to `label`.
    fn labelled_constant(&mut self, value: &Datum, ty: Type, label: Type) -> Result<()> {
        match value {
            Datum::Null => self.text("NULL")?,
            value => self.text(&quote_literal(&to_text(value, ty, self.env)?))?,
        }
        if label == Type::UNKNOWN { Ok(()) } else { self.text("::").and_then(|()| self.ty(label)) }
    }

    fn ty(&mut self, ty: Type) -> Result<()> {
        match ty.enum_id() {
            Some(id) => self.user_type(Oid(id), ty.is_array),
            None => self.text(&type_name(ty)),
        }
    }

    fn user_type(&mut self, id: Oid, is_array: bool) -> Result<()> {
        self.text(&self.env.object_name(BaseType::Regtype, id.0).unwrap_or_default())?;
        if is_array { self.text("[]") } else { Ok(()) }
    }
}

/// Returns the name of a type in a cast, where `character` would mean `character(1)`.
fn type_name(ty: Type) -> String {
    match ty {
        Type { base: BaseType::Bpchar, modifier: -1, is_array } => if is_array { "bpchar[]" } else { "bpchar" }.into(),
        ty => ty.to_string(),
    }
}

fn truth_value(expr: &Expr) -> Option<&'static str> {
    let ExprKind::Constant(Datum::Bool(value)) = expr.kind else { return None };
    Some(if value { "TRUE" } else { "FALSE" })
}

/// Returns `other` if `body` is `CASE WHEN var = other THEN NULL ELSE var END`.
fn nullif_operand(var: Var, body: &Expr) -> Option<&Expr> {
    let ExprKind::Case { branches, otherwise } = &body.kind else { return None };
    let [(condition, result)] = &branches[..] else { return None };
    let ExprKind::Compare { op: Comparison::Equal, left, right } = &condition.kind else { return None };
    let is_var = |expr: &Expr| expr.kind == ExprKind::Var(var);
    (is_var(left) && is_var(otherwise) && result.kind == ExprKind::Constant(Datum::Null)).then_some(right)
}
