//! Function calls (PostgreSQL manual, section 10.3).

use pg_query::NodeEnum;
use pg_query::protobuf::{FuncCall, Node, SqlValueFunction};

use super::coerce::can_coerce;
use crate::bind::columns::is_same_call;
use crate::bind::{Binder, ast};
use crate::error::{Result, SqlError, error};
use crate::functions::{Body, CallKind, resolve};
use crate::plan::{Call, Expr, ExprKind};
use crate::value::{CastContext, Type, with_modifiers};

/// Maximum number of arguments of a call, as in PostgreSQL.
const ARGUMENTS_MAX: usize = 100;

/// The parameters of `make_interval`, the only function that is commonly called with named arguments.
const INTERVAL_PARTS: [&str; 7] = ["years", "months", "weeks", "days", "hours", "mins", "secs"];

impl Binder<'_> {
    /// Returns the name of a function or operator without its schema. All of them are built in.
    pub(crate) fn builtin_name<'n>(&self, name: &'n [Node]) -> Result<&'n str> {
        match ast::strings(name)[..] {
            [name] | ["pg_catalog" | "information_schema", name] => Ok(name),
            [schema, _] if self.env.schema_id(schema).is_none() => {
                Err(error!(INVALID_SCHEMA_NAME, "schema \"{schema}\" does not exist"))
            }
            ref name => Err(error!(UNDEFINED_FUNCTION, "function {} does not exist", name.join("."))),
        }
    }

    /// Chooses an overload and converts the arguments. Returns the call and the type of its result.
    pub(super) fn resolve_call(&mut self, name: &str, args: Vec<Expr>, kind: CallKind) -> Result<(Call, Type)> {
        let resolved = resolve(name, &args.iter().map(|arg| arg.ty).collect::<Vec<_>>(), kind)?;
        let args =
            args.into_iter().zip(resolved.arguments).map(|(arg, ty)| self.coerce(arg, ty, CastContext::Implicit));
        Ok((Call::new(resolved.function, args.collect::<Result<_>>()?), resolved.result))
    }

    /// Calls a scalar function on behalf of some other syntax.
    pub(crate) fn builtin(&mut self, name: &str, args: Vec<Expr>) -> Result<Expr> {
        let (call, ty) = self.resolve_call(name, args, CallKind::Function)?;
        Ok(Expr::new(ExprKind::Call(call), ty))
    }

    /// Calls `unnest` for one argument of `FROM unnest(a, b)`.
    pub(crate) fn unnest_call(&mut self, argument: &Node) -> Result<Expr> {
        let args = vec![self.expr(ast::content(argument)?)?];
        let (call, ty) = self.resolve_call("unnest", args, CallKind::Function)?;
        self.set_call(call, ty)
    }

    pub(super) fn function_call(&mut self, node: &FuncCall) -> Result<Expr> {
        let name = self.builtin_name(&node.funcname)?;
        let mut args = self.arguments(name, node)?;
        let aggregate_syntax = aggregate_syntax(name, node);
        if let (Some(ty), [arg], None, None) = (Type::from_name(name), &args[..], &aggregate_syntax, &node.over)
            && can_coerce(arg.ty, ty, CastContext::Explicit)
        {
            return self.coerce(args.remove(0), ty, CastContext::Explicit);
        }
        let (call, ty) = self.resolve_call(name, args, CallKind::Function)?;
        let wrong_kind = |message: String| Err(error!(WRONG_OBJECT_TYPE, "{message}"));
        match (call.function.body, aggregate_syntax, &node.over) {
            (Body::Aggregate(_), ..) if call.args.is_empty() && !node.agg_star => {
                wrong_kind(format!("{name}(*) must be used to call a parameterless aggregate function"))
            }
            (Body::Aggregate(_) | Body::Window(_), _, Some(window)) => self.window_call(call, ty, node, window),
            (Body::Aggregate(_), _, None) => self.aggregate_call(call, ty, node),
            (Body::Window(_), _, None) => wrong_kind(format!("window function {name} requires an OVER clause")),
            (_, Some(syntax), _) => wrong_kind(format!("{syntax} specified, but {name} is not an aggregate function")),
            (_, _, Some(_)) => {
                wrong_kind(format!("OVER specified, but {name} is not a window function nor an aggregate function"))
            }
            (Body::Set(_), ..) => self.set_call(call, ty),
            (Body::Scalar(_) | Body::Effect(_), ..) => Ok(Expr::new(ExprKind::Call(call), ty)),
        }
    }

    fn arguments(&mut self, name: &str, node: &FuncCall) -> Result<Vec<Expr>> {
        if node.func_variadic {
            return Err(SqlError::unsupported("a VARIADIC argument"));
        }
        if node.agg_within_group {
            return Err(SqlError::unsupported("WITHIN GROUP"));
        }
        if node.args.len() > ARGUMENTS_MAX {
            return Err(error!(TOO_MANY_ARGUMENTS, "cannot pass more than {ARGUMENTS_MAX} arguments to a function"));
        }
        if name == "make_interval" && node.args.len() <= INTERVAL_PARTS.len() {
            return self.interval_arguments(&node.args);
        }
        self.exprs(&node.args)
    }

    fn interval_arguments(&mut self, nodes: &[Node]) -> Result<Vec<Expr>> {
        let mut args: [Option<Expr>; INTERVAL_PARTS.len()] = Default::default();
        for (position, node) in nodes.iter().enumerate() {
            let (name, value) = match ast::content(node)? {
                NodeEnum::NamedArgExpr(named) => (named.name.as_str(), ast::child(&named.arg)?),
                value => (INTERVAL_PARTS[position], value),
            };
            let Some(position) = INTERVAL_PARTS.iter().position(|part| *part == name) else {
                return Err(error!(UNDEFINED_FUNCTION, "function make_interval has no parameter \"{name}\""));
            };
            if args[position].replace(self.expr(value)?).is_some() {
                return Err(error!(SYNTAX_ERROR, "argument name \"{name}\" used more than once"));
            }
        }
        Ok(args.into_iter().map(|arg| arg.unwrap_or_else(|| Expr::constant(0, Type::INT4))).collect())
    }

    /// Hands a set-returning function to the current query. Equal calls advance in step, so they share a variable.
    fn set_call(&mut self, call: Call, ty: Type) -> Result<Expr> {
        let level = self.scope.current();
        if !level.clause.allows_sets() {
            let clause = level.clause.name();
            return Err(error!(FEATURE_NOT_SUPPORTED, "set-returning functions are not allowed in {clause}"));
        }
        let sets = &mut level.deferred.sets;
        if let Some((var, _)) = sets.iter().find(|(_, other)| is_same_call(other, &call)) {
            return Ok(Expr::var(*var, ty));
        }
        self.limits.add_operator()?;
        let var = self.vars.add_for_call(&call, ty);
        sets.push((var, call));
        Ok(Expr::var(var, ty))
    }

    /// Binds a function that is a keyword, such as `CURRENT_DATE`.
    pub(super) fn value_function(&mut self, node: &SqlValueFunction) -> Result<Expr> {
        let ty = match ast::keyword(node.op()) {
            "current_date" => Type::DATE,
            "current_timestamp" => Type::TIMESTAMPTZ,
            "localtimestamp" => Type::TIMESTAMP,
            "localtime" => Type::TIME,
            "current_time" => return Err(SqlError::unsupported("type time with time zone")),
            "current_role" | "user" => return self.builtin("current_user", Vec::new()),
            "current_catalog" => return self.builtin("current_database", Vec::new()),
            name => return self.builtin(name, Vec::new()),
        };
        let ty = if node.typmod < 0 { ty } else { with_modifiers(ty, &[node.typmod])? };
        let now = self.builtin("now", Vec::new())?;
        self.coerce(now, ty, CastContext::Explicit)
    }
}

/// Returns a part of the call that only aggregates may have.
fn aggregate_syntax(name: &str, node: &FuncCall) -> Option<String> {
    match node {
        FuncCall { agg_star: true, .. } => Some(format!("{name}(*)")),
        FuncCall { agg_distinct: true, .. } => Some("DISTINCT".to_owned()),
        FuncCall { agg_filter: Some(_), .. } => Some("FILTER".to_owned()),
        _ => (!node.agg_order.is_empty()).then(|| "ORDER BY".to_owned()),
    }
}
