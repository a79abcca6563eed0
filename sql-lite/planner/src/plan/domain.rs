//! Checks values against the constraints of a domain.

use std::sync::Arc;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{DomainUse, Oid};
use flotilla_sql_types::value::{BaseType, Datum, FormatContext};

use super::{Expr, Node};

/// A domain, or an array of one, with its constraints bound.
#[derive(Debug)]
pub struct BoundDomain {
    pub(crate) used: DomainUse,
    /// The base type, if that is a domain or an array of one.
    pub(crate) base: Option<Arc<Self>>,
    pub(crate) not_null: bool,
    /// The checks in the order of their names, in which PostgreSQL applies them. The value is `Var(0)`.
    pub(crate) checks: Vec<(String, Expr)>,
    /// Whether no check is `NOT VALID` or volatile, also among those of `base`.
    pub(crate) is_invariant: bool,
    /// The number of levels through which [`Self::check`] can recurse, including those of other domains.
    pub(crate) depth: usize,
}

/// Compares only the ids, because all uses of a domain in one plan have the same constraints.
impl PartialEq for BoundDomain {
    fn eq(&self, other: &Self) -> bool {
        self.used == other.used
    }
}

impl BoundDomain {
    /// Fails with SQLSTATE 23502 or 23514 if `value`, which has the underlying type, violates a constraint.
    pub fn check(&self, value: &Datum, env: &Environment) -> Result<()> {
        self.check_for(self.used.id, value, env)
    }

    /// Returns whether all stored values should pass [`Self::check`], and whether that has no side effects.
    pub const fn holds_for_stored_values(&self) -> bool {
        self.is_invariant
    }

    /// Like [`Self::check`], on behalf of the domain `reported`, which an error names.
    fn check_for(&self, reported: Oid, value: &Datum, env: &Environment) -> Result<()> {
        match value {
            _ if !self.used.is_array => self.check_element(reported, value, env),
            Datum::Array(array) => array.elements.iter().try_for_each(|it| self.check_element(self.used.id, it, env)),
            _ => Ok(()),
        }
    }

    fn check_element(&self, reported: Oid, value: &Datum, env: &Environment) -> Result<()> {
        let name = || env.object_name(BaseType::Regtype, reported.0).unwrap_or_else(|| reported.to_string());
        if self.not_null && value.is_null() {
            let error = error!(NOT_NULL_VIOLATION, "domain {} does not allow null values", name());
            return Err(with_domain(error, reported, env));
        }
        if let Some(base) = &self.base {
            base.check_for(reported, value, env)?;
        }
        for (constraint, expr) in &self.checks {
            if matches!(expr.evaluate_on_row(std::slice::from_ref(value), env)?, Datum::Bool(false)) {
                let message = format!("value for domain {} violates check constraint \"{constraint}\"", name());
                let error = error!(CHECK_VIOLATION, "{message}").with(|it| it.constraint = Some(constraint.clone()));
                return Err(with_domain(error, reported, env));
            }
        }
        Ok(())
    }

    /// Estimates the memory without that of `base`, in bytes.
    pub(crate) fn size_bytes(&self) -> usize {
        let checks = self.checks.iter().map(|(name, expr)| name.len() + Node::Expr(expr).size_bytes());
        size_of::<Self>() + checks.sum::<usize>()
    }
}

fn with_domain(error: SqlError, id: Oid, env: &Environment) -> SqlError {
    let Some(domain) = env.snapshot.user_type(id) else { return error };
    error.with(|fields| {
        fields.schema = env.schema_name(domain.header.parent).map(str::to_owned);
        fields.data_type = Some(domain.header.name.clone());
    })
}
