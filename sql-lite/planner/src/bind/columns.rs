//! The variables of a statement, what the binder knows about them, and the nodes that compute them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotilla_sql_functions::functions::{CallKind, Declared, resolve};
use flotilla_sql_types::schema::{CaseRules, DeclaredType, DomainUse, Oid};
use flotilla_sql_types::value::{BaseType, Datum, DefaultFormat, Type};

use crate::plan::{Call, Expr, ExprKind, Node, Plan, SubqueryKind, Var, Vars};

/// A variable under the name by which SQL refers to it.
#[derive(Clone)]
pub(crate) struct Column {
    pub(super) name: String,
    pub(super) var: Var,
}

pub(super) fn vars_of(columns: &[Column]) -> Vec<Var> {
    columns.iter().map(|column| column.var).collect()
}

/// The names and types of the fields of a record.
pub(crate) type Fields = Arc<[(String, Type)]>;

#[derive(Default)]
pub(crate) struct Variables {
    vars: Vars,
    /// The relation and column number, for the variables that are columns of a relation.
    sources: BTreeMap<Var, (Oid, u16)>,
    /// The fields of the variables of type `record`, as far as they are known.
    fields: BTreeMap<Var, Fields>,
    /// The relation of each whole-row reference, by the names and variables of its fields.
    whole_rows: BTreeMap<Vec<(String, Var)>, Oid>,
    /// The relations of the variables that hold a whole row.
    row_relations: BTreeMap<Var, Oid>,
    /// The domains of the variables that have one.
    domains: BTreeMap<Var, DomainUse>,
    /// The rules of the variables whose collation is not that of their type.
    case_rules: BTreeMap<Var, CaseRules>,
}

impl Variables {
    pub(super) fn add(&mut self, name: &str, ty: Type) -> Var {
        self.vars.add(name, ty)
    }

    pub(super) fn add_column(&mut self, name: &str, ty: Type) -> Column {
        Column { name: name.to_owned(), var: self.add(name, ty) }
    }

    /// Adds a variable that will hold the value of `expr`.
    pub(super) fn add_for(&mut self, name: &str, expr: &Expr) -> Var {
        let var = self.add(name, expr.ty);
        if let ExprKind::Var(original) = expr.kind
            && let Some(source) = self.source(original)
        {
            self.set_source(var, source);
        }
        self.fields.extend(self.fields_of(expr).map(|fields| (var, fields)));
        self.row_relations.extend(self.relation_of_row(expr).map(|relation| (var, relation)));
        self.set_domain(var, self.domain_of(expr));
        if let ExprKind::Var(original) = expr.kind {
            self.set_case_rules(var, self.case_rules(original));
        }
        var
    }

    /// Adds a variable that will hold the results of a set-returning function.
    pub(super) fn add_for_call(&mut self, call: &Call, ty: Type) -> Var {
        let var = self.add(call.function.name, ty);
        self.fields.extend(result_fields(call).map(|fields| (var, fields)));
        self.set_domain(var, self.result_domain(call));
        var
    }

    pub(super) fn name(&self, var: Var) -> &str {
        &self.vars.get(var).name
    }

    pub(super) fn ty(&self, var: Var) -> Type {
        self.vars.get(var).ty
    }

    pub(super) fn expr(&self, var: Var) -> Expr {
        Expr::var(var, self.ty(var))
    }

    pub(super) fn source(&self, var: Var) -> Option<(Oid, u16)> {
        self.sources.get(&var).copied()
    }

    pub(super) fn set_source(&mut self, var: Var, source: (Oid, u16)) {
        self.sources.insert(var, source);
    }

    /// Returns the rules of the variable's collation. The type `name` has the collation "C".
    pub(super) fn case_rules(&self, var: Var) -> CaseRules {
        let of_type = if self.ty(var).base == BaseType::Name { CaseRules::Ascii } else { CaseRules::Database };
        self.case_rules.get(&var).copied().unwrap_or(of_type)
    }

    pub(super) fn set_case_rules(&mut self, var: Var, rules: CaseRules) {
        if rules != self.case_rules(var) {
            self.case_rules.insert(var, rules);
        }
    }

    /// Returns the rules of `expr` if it is a variable, and otherwise those of the database.
    pub(super) fn inherited_case_rules(&self, expr: &Expr) -> CaseRules {
        if let ExprKind::Var(var) = expr.kind { self.case_rules(var) } else { CaseRules::Database }
    }

    pub(super) fn domain(&self, var: Var) -> Option<DomainUse> {
        self.domains.get(&var).copied()
    }

    pub(super) fn set_domain(&mut self, var: Var, domain: Option<DomainUse>) {
        self.domains.extend(domain.map(|domain| (var, domain)));
    }

    /// Returns the type of an expression as PostgreSQL reports it.
    pub(super) fn declared(&self, expr: &Expr) -> DeclaredType {
        DeclaredType { ty: expr.ty, domain: self.domain_of(expr) }
    }

    /// Returns the domain of an expression. It has one only if it passes on values of that domain unchanged.
    pub(super) fn domain_of(&self, expr: &Expr) -> Option<DomainUse> {
        match &expr.kind {
            ExprKind::Domain { domain, .. } => Some(domain.used),
            ExprKind::Var(var) => self.domain(*var),
            ExprKind::Let { body, .. } => self.domain_of(body),
            ExprKind::Coalesce(args) | ExprKind::Extreme { args, .. } => self.common_domain(args),
            ExprKind::Case { branches, otherwise } => {
                self.common_domain(branches.iter().map(|(_, result)| result).chain([&**otherwise]))
            }
            ExprKind::Call(call) => self.result_domain(call),
            ExprKind::Array(elements) => self.common_domain(elements).map(array_of_domain),
            ExprKind::Subscript { array, .. } => self.domain_of(array).and_then(element_of_domain),
            ExprKind::Slice { array, .. } => self.domain_of(array).filter(|domain| domain.is_array),
            ExprKind::Subquery(subquery) => match subquery.kind {
                SubqueryKind::Scalar(var) => self.domain(var),
                SubqueryKind::Array(var) => self.domain(var).map(array_of_domain),
                _ => None,
            },
            _ => None,
        }
    }

    /// Returns the domain that all of `exprs` have.
    pub(super) fn common_domain<'e>(&self, exprs: impl IntoIterator<Item = &'e Expr>) -> Option<DomainUse> {
        let mut domains = exprs.into_iter().map(|expr| self.domain_of(expr));
        let first = domains.next()??;
        domains.all(|domain| domain == Some(first)).then_some(first)
    }

    /// Returns the domain of the result of a function that passes on the values of its arguments.
    pub(super) fn result_domain(&self, call: &Call) -> Option<DomainUse> {
        match (call.function.name, &call.args[..]) {
            ("array_agg", [element]) if !element.ty.is_array => self.domain_of(element).map(array_of_domain),
            ("first_value" | "last_value" | "nth_value" | "lag" | "lead", [value] | [value, _]) => {
                self.domain_of(value)
            }
            ("unnest", [array]) => self.domain_of(array).and_then(element_of_domain),
            (_, args) if call.function.result == Declared::Array => {
                element_domain(call.function.parameters, args.iter().map(|arg| self.declared(arg))).map(array_of_domain)
            }
            _ => None,
        }
    }

    /// Returns the fields of an expression of type `record`, if they are known before execution.
    pub(super) fn fields_of(&self, expr: &Expr) -> Option<Fields> {
        match &expr.kind {
            _ if expr.ty != Type::RECORD => None,
            ExprKind::Record(fields) => Some(fields.iter().map(|(name, value)| (name.clone(), value.ty)).collect()),
            ExprKind::Var(var) => self.fields.get(var).cloned(),
            ExprKind::Call(call) => result_fields(call),
            ExprKind::Case { branches, otherwise } if branches.iter().all(|(_, result)| is_null(result)) => {
                self.fields_of(otherwise)
            }
            ExprKind::Subquery(subquery) => match subquery.kind {
                SubqueryKind::Scalar(var) => self.fields.get(&var).cloned(),
                _ => None,
            },
            _ => None,
        }
    }

    /// Records that a record of `fields` is a whole row of `relation`.
    pub(super) fn add_whole_row(&mut self, fields: &[(String, Expr)], relation: Option<Oid>) {
        self.whole_rows.extend(field_vars(fields).zip(relation));
    }

    /// Returns the relation of which `expr` is a whole row, if any.
    pub(super) fn relation_of_row(&self, expr: &Expr) -> Option<Oid> {
        match &expr.kind {
            _ if expr.ty != Type::RECORD => None,
            ExprKind::Record(fields) => self.whole_rows.get(&field_vars(fields)?).copied(),
            ExprKind::Var(var) => self.row_relations.get(var).copied(),
            ExprKind::Case { otherwise, .. } => self.relation_of_row(otherwise),
            ExprKind::Subquery(subquery) => match subquery.kind {
                SubqueryKind::Scalar(var) => self.row_relations.get(&var).copied(),
                _ => None,
            },
            _ => None,
        }
    }

    pub(super) const fn count(&self) -> usize {
        self.vars.count()
    }

    pub(super) fn into_vars(self) -> Vars {
        self.vars
    }
}

/// Returns the domain of the elements on which a function or an operator for arrays works. There is one if all of its
/// polymorphic arguments, apart from untyped literals, are of that domain or arrays of it.
pub(super) fn element_domain(
    parameters: &[Declared],
    args: impl IntoIterator<Item = DeclaredType>,
) -> Option<DomainUse> {
    if !parameters.contains(&Declared::Array) {
        return None;
    }
    let mut domains = parameters.iter().zip(args).filter_map(|(parameter, arg)| match parameter {
        _ if arg.ty == Type::UNKNOWN => None,
        Declared::Array => Some(arg.domain.and_then(element_of_domain)),
        Declared::Element => Some(arg.domain),
        _ => None,
    });
    let first = domains.next()??;
    domains.all(|domain| domain == Some(first)).then_some(first)
}

/// Returns the domain of the parameter at `position`, given the result of [`element_domain`].
pub(super) fn parameter_domain(
    parameters: &[Declared],
    position: usize,
    element: Option<DomainUse>,
) -> Option<DomainUse> {
    match parameters.get(position)? {
        Declared::Array => element.map(array_of_domain),
        Declared::Element => element,
        _ => None,
    }
}

const fn array_of_domain(element: DomainUse) -> DomainUse {
    DomainUse { is_array: true, ..element }
}

fn element_of_domain(array: DomainUse) -> Option<DomainUse> {
    array.is_array.then_some(DomainUse { is_array: false, ..array })
}

const fn is_null(expr: &Expr) -> bool {
    matches!(expr.kind, ExprKind::Constant(Datum::Null))
}

/// Returns the names and variables of a record whose fields are all plain variables.
fn field_vars(fields: &[(String, Expr)]) -> Option<Vec<(String, Var)>> {
    let var = |value: &Expr| if let ExprKind::Var(var) = value.kind { Some(var) } else { None };
    fields.iter().map(|(name, value)| Some((name.clone(), var(value)?))).collect()
}

fn result_fields(call: &Call) -> Option<Fields> {
    if call.function.columns.len() < 2 {
        return None;
    }
    let resolved = resolve(call.function.name, &call.types, CallKind::Function, &DefaultFormat).ok()?;
    Some(resolved.columns.iter().map(|(name, ty)| ((*name).to_owned(), *ty)).collect())
}

/// Builds a `Compute` node, for the nodes that take variables instead of expressions.
pub(crate) struct Projection {
    input: Plan,
    available: BTreeSet<Var>,
    exprs: Vec<(Var, Expr)>,
}

impl Projection {
    pub(super) fn new(input: Plan) -> Self {
        Self { available: input.output_vars().into_iter().collect(), input, exprs: Vec::new() }
    }

    /// Returns a variable of the plan's rows that has the value of `expr`. A variable of an enclosing query is copied,
    /// because an outer join must be able to set the result to NULL.
    pub(super) fn var_for(&mut self, name: &str, expr: Expr, vars: &mut Variables) -> Var {
        match expr.kind {
            ExprKind::Var(var) if self.available.contains(&var) => var,
            _ => {
                let var = vars.add_for(name, &expr);
                self.exprs.push((var, expr));
                self.available.insert(var);
                var
            }
        }
    }

    /// Like [`Self::var_for`], but never returns the same variable twice.
    pub(super) fn distinct_var_for(&mut self, name: &str, expr: Expr, vars: &mut Variables) -> Var {
        let var = self.var_for(name, expr, vars);
        self.available.remove(&var);
        var
    }

    /// Makes the next variable for `var` a copy of it.
    pub(super) fn withhold(&mut self, var: Var) {
        self.available.remove(&var);
    }

    pub(super) fn into_plan(self) -> Plan {
        compute(self.input, self.exprs)
    }
}

pub(super) fn compute(input: Plan, exprs: Vec<(Var, Expr)>) -> Plan {
    if exprs.is_empty() { input } else { Plan::Compute { input: Box::new(input), exprs } }
}

/// Returns the variables that `exprs` use and do not produce.
pub(super) fn free_vars<'a>(exprs: impl IntoIterator<Item = &'a Expr>) -> BTreeSet<Var> {
    exprs.into_iter().flat_map(|expr| Node::Expr(expr).free_vars()).collect()
}
