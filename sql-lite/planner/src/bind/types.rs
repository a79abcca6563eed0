//! Enums and domains in statements: their names and literals in views, and the casts to domains.
//!
//! An expression of a domain has the underlying type, so nothing after the binder needs to know of domains. The binder
//! keeps track of them only for the result columns and for `pg_typeof` (see `Variables::domain_of`).

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_types::error::{Result, SqlError, SqlState, error};
use flotilla_sql_types::schema::{DeclaredType, Domain, DomainUse, Oid, ViewType};
use flotilla_sql_types::value::{CastContext, Datum, DefaultFormatIn, Type, from_text, to_text};
use pg_query::NodeEnum;
use pg_query::protobuf::{self, Node, TypeName};

use super::scope::Clause;
use super::stored::stored_environment;
use super::{Binder, ast, parse_stored};
use crate::introspection::{NamedType, resolve_absent_type, resolve_type, resolve_user_type};
use crate::plan::{BoundDomain, Expr, ExprKind};

/// What the binder knows about the user-defined types of a statement.
#[derive(Default)]
pub(super) struct UserTypes {
    /// The domains that have been bound.
    domains: BTreeMap<DomainUse, Arc<BoundDomain>>,
    /// Collects the names and the literals, if the statement is the query of a new view.
    pub(super) of_view: Option<BTreeMap<Oid, ViewType>>,
}

impl UserTypes {
    pub(super) fn for_view() -> Self {
        Self { of_view: Some(BTreeMap::new()), ..Self::default() }
    }
}

/// Binds the constraints of a domain, for a caller that checks single values.
pub fn bind_domain(used: DomainUse, env: &Environment) -> Result<Arc<BoundDomain>> {
    Binder::new(None, env).domain(used)
}

impl Binder<'_> {
    /// Returns the record of the type `id` in the view that is being created, if any.
    fn new_view_type(&mut self, id: Oid) -> Option<&mut ViewType> {
        let types = self.types.of_view.as_mut().filter(|_| self.relations.current_view().is_none())?;
        Some(types.entry(id).or_insert_with(|| ViewType::new(id)))
    }

    /// Resolves the name of a type. In a view, it means what it meant when the view was created.
    pub(super) fn type_name(&mut self, name: &TypeName) -> Result<DeclaredType> {
        let parts: Vec<String> = ast::strings(&name.names).into_iter().map(str::to_owned).collect();
        let Some(view) = self.relations.current_view() else {
            let declared = resolve_type(name, self.env)?;
            if let Some(used) = declared.user_type().and_then(|id| self.new_view_type(id)) {
                let is_array = declared.domain.map_or(declared.ty.is_array, |domain| domain.is_array);
                let names =
                    if is_array && name.array_bounds.is_empty() { &mut used.array_names } else { &mut used.names };
                names.insert(parts);
            }
            return Ok(declared);
        };
        let Some(used) =
            view.types.iter().find(|used| used.names.contains(&parts) || used.array_names.contains(&parts))
        else {
            // The reader's search path must not put another type in the place of a built-in one.
            let mut built_in = name.clone();
            if parts.len() == 1 {
                let schema = NodeEnum::String(protobuf::String { sval: "pg_catalog".to_owned() });
                built_in.names.insert(0, Node { node: Some(schema) });
            } else if !matches!(parts[0].as_str(), "pg_catalog" | "information_schema") {
                // This was a row type or a function, whose name a type may have taken since.
                return Err(error!(UNDEFINED_OBJECT, "type \"{}\" does not exist", parts.join(".")));
            }
            return resolve_type(&built_in, self.env);
        };
        let is_array = used.array_names.contains(&parts);
        resolve_user_type(NamedType { descriptor: self.env.user_type(used.id)?, is_array }, name)
    }

    /// Returns whether the statement's expressions will be part of a view, a table or a domain.
    pub(super) fn is_stored(&mut self) -> bool {
        self.view_literals.is_some() || matches!(self.scope.current().clause, Clause::Standalone(_))
    }

    /// Like [`Self::type_name`], but also accepts a type that Flotilla lacks. A stored expression may not have such a
    /// cast, because it would fail only when it is used.
    pub(super) fn cast_target(&mut self, name: &TypeName) -> Result<DeclaredType> {
        match self.type_name(name) {
            Err(error) if error.state == SqlState::FEATURE_NOT_SUPPORTED && !self.is_stored() => {
                resolve_absent_type(name).ok_or(error)?.map(DeclaredType::from)
            }
            resolved => resolved,
        }
    }

    /// Parses a literal of the type `ty`, which is the enum `id` or an array of it.
    pub(super) fn enum_constant(&mut self, text: &str, ty: Type, id: Oid) -> Result<Datum> {
        let used = self.relations.current_view().and_then(|view| view.types.iter().find(|used| used.id == id));
        let stored = used.and_then(|used| if ty.is_array { &used.array_literals } else { &used.literals }.get(text));
        if let Some(stored) = stored {
            return from_text(stored, ty, &DefaultFormatIn(self.env));
        }
        let env = self.env;
        let value = from_text(text, ty, env)?;
        if let Some(used) = self.new_view_type(id) {
            let literals = if ty.is_array { &mut used.array_literals } else { &mut used.literals };
            literals.insert(text.to_owned(), to_text(&value, ty, &DefaultFormatIn(env))?);
        }
        Ok(value)
    }

    /// Converts `expr` as an explicit cast to `to` does.
    pub(super) fn cast_to(&mut self, expr: Expr, to: DeclaredType) -> Result<Expr> {
        let from = self.vars.declared(&expr);
        if from.domain.is_some() && from.domain == to.domain {
            return Ok(expr);
        }
        // The elements of a literal are read as the domain's input, which does not truncate a string.
        let is_array_input = expr.ty == Type::UNKNOWN && to.domain.is_some_and(|domain| domain.is_array);
        let context = if is_array_input { CastContext::Assignment } else { CastContext::Explicit };
        let Some(expr) = self.try_coerce(expr, to.ty, context)? else {
            let [from, to] = [from, to].map(|ty| ty.without_modifier().name(self.env));
            return Err(error!(CANNOT_COERCE, "cannot cast type {from} to {to}"));
        };
        self.with_domain(expr, to.domain)
    }

    /// Converts an untyped literal or parameter to `domain`, whose underlying type is `ty` apart from its modifier.
    pub(super) fn read_as_domain(&mut self, expr: Expr, ty: Type, domain: DomainUse) -> Result<Expr> {
        let modifier = self.env.user_type(domain.id)?.declared().ty.modifier;
        let expr = self.coerce(expr, Type { modifier, ..ty }, CastContext::Assignment)?;
        self.with_domain(expr, Some(domain))
    }

    /// Makes `domain` the domain of `expr`, which must have its underlying type, and adds the check of its constraints.
    /// With `None`, removes the domain that `expr` has.
    pub(super) fn with_domain(&mut self, expr: Expr, domain: Option<DomainUse>) -> Result<Expr> {
        let ty = expr.ty;
        Ok(match domain {
            Some(used) => Expr::new(ExprKind::Domain { input: Box::new(expr), domain: self.domain(used)? }, ty),
            None if self.vars.domain_of(&expr).is_none() => expr,
            None => Expr::new(ExprKind::Cast { input: Box::new(expr), explicit: true }, ty),
        })
    }

    /// Binds the constraints of a domain and of its base types.
    pub(super) fn domain(&mut self, used: DomainUse) -> Result<Arc<BoundDomain>> {
        // The deparser evaluates nothing, and a view must stay dumpable if a domain in it becomes too deep.
        if self.trace.is_some() {
            let (not_null, is_invariant) = (false, false);
            return Ok(Arc::new(BoundDomain {
                used,
                base: None,
                not_null,
                checks: Vec::new(),
                is_invariant,
                depth: 0,
            }));
        }
        if let Some(bound) = self.types.domains.get(&used) {
            return Ok(Arc::clone(bound));
        }
        let descriptor = self.env.user_type(used.id)?;
        let domain = descriptor.domain().ok_or_else(|| SqlError::internal(format!("{} is no domain", used.id)))?;
        // The checks see no names of this statement, but count towards its limits. One that casts to its own domain
        // thus fails instead of exhausting the stack.
        let env = stored_environment(self.env);
        let mut inner = Binder::new(None, &env);
        self.swap_shared_state(&mut inner);
        let bound = inner.nested(|inner| inner.constraints(used, domain));
        self.swap_shared_state(&mut inner);
        // An offset would point into the stored text, which the client has not sent.
        let bound = Arc::new(bound.map_err(|error| error.with(|fields| fields.offset = None))?);
        self.limits.resize(self.limits.bytes() + bound.size_bytes())?;
        self.types.domains.insert(used, Arc::clone(&bound));
        Ok(bound)
    }

    /// Swaps the state that a statement shares with the binders of its domains: the limits and the bound domains.
    fn swap_shared_state(&mut self, other: &mut Binder<'_>) {
        std::mem::swap(&mut self.limits, &mut other.limits);
        std::mem::swap(&mut self.types.domains, &mut other.types.domains);
    }

    fn constraints(&mut self, used: DomainUse, domain: &Domain) -> Result<BoundDomain> {
        let (table, mut checks) = (domain.as_table(), Vec::new());
        let base = domain.base.domain.map(|base| self.domain(base)).transpose()?;
        self.enter_table(Some((&table, None)))?;
        for check in &domain.checks {
            let parsed = parse_stored(&check.expr, &table, self.env)?;
            checks.push((check.name.clone(), self.standalone(&parsed.ast, Some(Type::BOOL), "check constraints")?));
        }
        checks.sort_by(|(a, _), (b, _)| a.cmp(b));
        let mut depth = base.as_ref().map_or(0, |base| base.depth);
        for (_, check) in &checks {
            depth = depth.max(self.limits.check_depth(crate::plan::Node::Expr(check))?);
        }
        let is_invariant = base.as_ref().is_none_or(|base| base.is_invariant)
            && domain.checks.iter().all(|check| check.validated)
            && checks.iter().all(|(_, check)| crate::plan::Node::Expr(check).is_free_of_effects());
        Ok(BoundDomain { used, base, not_null: domain.not_null, checks, is_invariant, depth: depth + 1 })
    }
}
