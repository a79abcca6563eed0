//! Function calls (PostgreSQL manual, section 10.3).

use flotilla_sql_functions::functions::{
    Body, CallKind, Declared, Function, Resolved, function_exists, function_id, needs_column_definitions, resolve,
    resolve_in, with_array_argument,
};
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{Oid, Privilege};
use flotilla_sql_types::value::{CastContext, Datum, Type, with_modifiers};
use pg_query::NodeEnum;
use pg_query::protobuf::{FuncCall, Node, SqlValueFunction, TypeName};

use super::coerce::can_coerce;
use crate::bind::columns::{element_domain, parameter_domain};
use crate::bind::scope::Clause;
use crate::bind::{Binder, ast};
use crate::plan::{Call, Expr, ExprKind};

/// Maximum number of arguments of a call, as in PostgreSQL.
const ARGUMENTS_MAX: usize = 100;

/// The parameters of `make_interval`, the only function that is commonly called with named arguments.
pub(crate) const INTERVAL_PARTS: [&str; 7] = ["years", "months", "weeks", "days", "hours", "mins", "secs"];

impl Binder<'_> {
    /// Returns the name of an operator without its schema. All of them are built in.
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
        let resolved = resolve(name, &args.iter().map(|arg| arg.ty).collect::<Vec<_>>(), kind, self.env)?;
        self.converted_call(resolved, args)
    }

    /// Like [`Self::resolve_call`] for a name that may have a schema, and may be that of an extension's function.
    fn resolve_named(&mut self, schema: Option<&str>, name: &str, args: Vec<Expr>) -> Result<(Call, Type)> {
        let (env, is_in_view) = (self.env, self.relations.current_view().is_some());
        // A view keeps its text when a schema is renamed or an extension is moved, and needs no privilege on either.
        let schema_id = schema.filter(|_| !is_in_view).map(|schema| self.function_schema(schema)).transpose()?;
        let view = self.relations.current_view().cloned();
        let is_visible = |function: &Function| match (function.extension, env.extension_of(function)) {
            (None, _) => matches!(schema, None | Some("pg_catalog" | "information_schema")),
            (Some(_), None) => false,
            (Some(_), Some(extension)) => match &view {
                Some(view) => view.extensions.contains(&extension.header.id),
                None => schema_id.map_or_else(|| env.is_in_search_path(extension), |id| id == extension.schema),
            },
        };
        let types: Vec<_> = args.iter().map(|arg| arg.ty).collect();
        let resolved = resolve_in(name, &types, CallKind::Function, env, &is_visible)?;
        resolved.check_polymorphic_type(&types)?;
        self.extensions.extend(env.extension_of(resolved.function).filter(|_| !is_in_view).map(|it| it.header.id));
        self.converted_call(resolved, args)
    }

    /// Resolves the schema in the name of a function. The expressions of a table are bound again for each user, who
    /// needs no privilege on the schemas in them.
    fn function_schema(&mut self, name: &str) -> Result<Oid> {
        let missing = || error!(INVALID_SCHEMA_NAME, "schema \"{name}\" does not exist");
        let id = self.env.schema_id(name).ok_or_else(missing)?;
        if let Some(schema) = self.env.snapshot.get(id)
            && !matches!(self.scope.current().clause, Clause::Standalone(_))
        {
            self.env.check_privilege(&self.env.user, schema, Privilege::Usage)?;
        }
        Ok(id)
    }

    fn converted_call(&mut self, resolved: Resolved, args: Vec<Expr>) -> Result<(Call, Type)> {
        let function = self.for_collation(resolved.function);
        if function.is_strict && matches!(function.body, Body::Scalar(_)) {
            self.check_set_beside_null(args.iter())?;
        }
        let element = element_domain(function.parameters, args.iter().map(|arg| self.vars.declared(arg)));
        let args = args.into_iter().zip(resolved.arguments).enumerate().map(|(position, (arg, ty))| {
            match parameter_domain(function.parameters, position, element) {
                Some(domain) if arg.ty == Type::UNKNOWN => self.read_as_domain(arg, ty, domain),
                _ => self.coerce(arg, ty, CastContext::Implicit),
            }
        });
        Ok((Call::new(function, args.collect::<Result<_>>()?), resolved.result))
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
        if let Some(cast) = self.call_of_user_type(node)? {
            return Ok(cast);
        }
        let (schema, name) = match ast::strings(&node.funcname)[..] {
            [name] => (None, name),
            [schema, name] => (Some(schema), name),
            [database, schema, name] if self.is_own_database(database) => (Some(schema), name),
            _ => return Err(SqlError::unsupported("a reference to another database")),
        };
        let mut args = self.arguments(name, node)?;
        match args.pop_if(|_| node.func_variadic) {
            None => {}
            // PostgreSQL's dumps pass the arguments for a variadic parameter in this way.
            Some(Expr { kind: ExprKind::Array(elements), .. }) if !elements.is_empty() => args.extend(elements),
            Some(array) => return self.variadic_call((schema, name), args, array, node),
        }
        if node.agg_within_group {
            let (keys, directions): (Vec<_>, Vec<_>) = self.sort_exprs(&node.agg_order)?.into_iter().unzip();
            let (call, ty) = self.resolve_named(schema, name, [args, keys].concat())?;
            self.trace_call(node, &call);
            return self.ordered_set_call(call, ty, &directions, node);
        }
        let aggregate_syntax = aggregate_syntax(name, node);
        if let (Some(ty), [arg], None, None) = (Type::from_name(name), &args[..], &aggregate_syntax, &node.over)
            && matches!(schema, None | Some("pg_catalog"))
            && can_coerce(arg.ty, ty, CastContext::Explicit)
        {
            return self.coerce(args.remove(0), ty, CastContext::Explicit);
        }
        if let ("pg_typeof", [arg], None, None) = (name, &args[..], &aggregate_syntax, &node.over)
            && let Some(domain) = self.vars.domain_of(arg)
        {
            // The argument is still evaluated, and counts as a reference to its columns.
            let oid = Expr::constant(domain.oid(), Type::REGTYPE);
            let branches = vec![(super::is_null(args.remove(0)), oid.clone())];
            return Ok(Expr::new(ExprKind::Case { branches, otherwise: Box::new(oid) }, Type::REGTYPE));
        }
        let (call, ty) = self.resolve_named(schema, name, args)?;
        if node.func_variadic && !call.function.is_variadic {
            return Err(error!(UNDEFINED_FUNCTION, "function {name} has no VARIADIC parameter"));
        }
        self.trace_call(node, &call);
        if needs_column_definitions(call.function) && !matches!(self.scope.current().clause, Clause::FromFunction) {
            return Err(error!(FEATURE_NOT_SUPPORTED, "could not determine row type for result of {name}")
                .with_hint("Call the function in the FROM clause using a column definition list."));
        }
        let wrong_kind = |message: String| Err(error!(WRONG_OBJECT_TYPE, "{message}"));
        match (call.function.body, aggregate_syntax, &node.over) {
            _ if call.function.is_ordered_set => {
                wrong_kind(format!("WITHIN GROUP is required for ordered-set aggregate {name}"))
            }
            (Body::Aggregate(_), ..) if call.args.is_empty() && !node.agg_star => {
                wrong_kind(format!("{name}(*) must be used to call a parameterless aggregate function"))
            }
            (Body::Aggregate(_) | Body::Window(_), _, Some(window)) => {
                self.apart_from_operands(|binder| binder.window_call(call, ty, node, window))
            }
            (Body::Aggregate(_), _, None) => self.apart_from_operands(|binder| binder.aggregate_call(call, ty, node)),
            (Body::Window(_), _, None) => wrong_kind(format!("window function {name} requires an OVER clause")),
            (_, Some(syntax), _) => wrong_kind(format!("{syntax} specified, but {name} is not an aggregate function")),
            (_, _, Some(_)) => {
                wrong_kind(format!("OVER specified, but {name} is not a window function nor an aggregate function"))
            }
            (Body::Set(_), ..) => self.set_call(call, ty),
            (Body::Scalar(_) | Body::Effect(_), ..) => Ok(Expr::new(ExprKind::Call(call), ty)),
        }
    }

    /// Binds a call such as `mood('happy')` as a cast, if it names an enum or a domain and no function.
    fn call_of_user_type(&mut self, node: &FuncCall) -> Result<Option<Expr>> {
        let ([argument], Some(name)) = (&node.args[..], node.funcname.last().and_then(ast::string)) else {
            return Ok(None);
        };
        if function_exists(name) || node.over.is_some() || aggregate_syntax(name, node).is_some() {
            return Ok(None);
        }
        let name = TypeName { names: node.funcname.clone(), location: node.location, ..TypeName::default() };
        let Some(declared) = self.type_name(&name).ok().filter(|it| it.user_type().is_some()) else { return Ok(None) };
        let input = self.expr(ast::content(argument)?)?;
        self.cast_to(input, declared).map(Some)
    }

    fn arguments(&mut self, name: &str, node: &FuncCall) -> Result<Vec<Expr>> {
        if node.agg_within_group && ["rank", "dense_rank", "percent_rank", "cume_dist"].contains(&name) {
            return Err(SqlError::unsupported("a hypothetical-set aggregate"));
        }
        if node.args.len() > ARGUMENTS_MAX {
            return Err(error!(TOO_MANY_ARGUMENTS, "cannot pass more than {ARGUMENTS_MAX} arguments to a function"));
        }
        if name == "make_interval" && node.args.len() <= INTERVAL_PARTS.len() {
            return self.interval_arguments(&node.args);
        }
        self.exprs(&node.args)
    }

    /// Binds a call whose variadic arguments are in `array`, which is not an `ARRAY[...]`.
    fn variadic_call(
        &mut self,
        (schema, name): (Option<&str>, &str),
        mut args: Vec<Expr>,
        array: Expr,
        node: &FuncCall,
    ) -> Result<Expr> {
        args.push(Expr::constant(Datum::Null, array.ty.element().unwrap_or(array.ty)));
        let (mut call, ty) = self.resolve_named(schema, name, args)?;
        let (function, count) = (call.function, call.args.len());
        // Of two parameters `Any` at the end, the first only requires that the variadic one has an argument.
        let position = function.parameters.len() - usize::from(function.parameters.ends_with(&[Declared::Any; 2]));
        let (Some(id), true, None) = (function_id(function), function.is_variadic && count == position, &node.over)
        else {
            return Err(error!(UNDEFINED_FUNCTION, "function {name} has no VARIADIC parameter"));
        };
        call.args[count - 1] = match function.parameters.last() {
            Some(Declared::Exact(element)) => self.argument(array, element.array(), "VARIADIC")?,
            _ if array.ty.is_array => array,
            _ => return Err(error!(DATATYPE_MISMATCH, "VARIADIC argument must be an array")),
        };
        let call = Call::new(function, call.args);
        self.trace_call(node, &call);
        let args = [vec![Expr::constant(id.cast_signed(), Type::INT8)], call.args].concat();
        Ok(Expr::new(ExprKind::Call(Call::new(with_array_argument(function), args)), ty))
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
        if let Some((var, _)) = sets.iter().find(|(_, other)| *other == call) {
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
            "current_time" => Type::TIMETZ,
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
