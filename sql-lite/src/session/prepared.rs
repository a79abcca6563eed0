//! Prepared statements, which the protocol's `Parse` message and the `PREPARE` statement create in one namespace.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_sql_functions::context::{Caller, Environment, Reservation, Settings};
use flotilla_sql_planner::bind::bind_domain;
use flotilla_sql_planner::plan::Statement;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{DeclaredType, DomainUse};
use flotilla_sql_types::value::{
    BaseType, Datum, FormatContext, TextStyle, TimeZone, Type, cast, check_row_size, collect_row, decode_utf8,
    from_binary, from_text,
};
use flotilla_types::TraceParent;
use parking_lot::Mutex;

use super::Format;
use super::plan_cache::Scope;
use super::query::{Invocation, Query};
use super::rows::{Columns, format_at, output_columns};
use super::shared::Shared;

/// Maximum number of prepared statements in a session.
const STATEMENTS_MAX: usize = 10_000;

/// A statement whose parameter and result types the client may rely on.
pub(super) struct Prepared {
    /// `None` for an empty query string.
    pub(super) query: Option<Arc<Query>>,
    pub(super) parameters: Vec<Type>,
    /// The positions of the parameters that the client has declared with a domain, each with that domain.
    pub(super) domains: Vec<(usize, DomainUse)>,
    /// `None` if the statement returns no rows.
    pub(super) columns: Option<Columns>,
    /// The trace context in a comment of the `Parse` message.
    pub(super) traceparent: Option<TraceParent>,
}

impl Prepared {
    /// Returns the plan of `query`, which is this statement's. Fails if a schema change has altered the result.
    pub(super) fn plan(&self, query: &Query, values: &[Datum], scope: &Scope) -> Result<Invocation> {
        let invocation = query.plan(Some(&self.parameters), values, scope)?;
        // The result of `EXPLAIN` or `DECLARE` does not depend on the inner query.
        if query.node().is_some_and(super::query::has_plan) {
            let planned = invocation.statement.output.iter().flatten().map(|column| (&column.name, column.ty));
            let described = self.columns.iter().flat_map(|columns| columns.iter());
            if !planned.eq(described.map(|column| (&column.name, column.ty))) {
                // JDBC, asyncpg and others prepare the statement again when they see this routine.
                return Err(error!(FEATURE_NOT_SUPPORTED, "cached plan must not change result type")
                    .with(|fields| fields.routine = Some("RevalidateCachedQuery")));
            }
        }
        Ok(invocation)
    }

    /// Returns the statement with the types of its plan.
    pub(super) fn of_plan(query: Arc<Query>, statement: &Statement) -> Self {
        Self {
            query: Some(query),
            parameters: statement.parameters.clone(),
            domains: Vec::new(),
            columns: output_columns(statement),
            traceparent: None,
        }
    }

    /// Records the domains among the types that the client has declared.
    pub(super) fn with_domains(self, declared: &[DeclaredType]) -> Self {
        let domains = declared.iter().enumerate().filter_map(|(position, ty)| Some((position, ty.domain?)));
        Self { domains: domains.collect(), ..self }
    }

    pub(super) fn parameter_oids(&self) -> Vec<u32> {
        let mut oids: Vec<u32> = self.parameters.iter().map(|ty| ty.oid()).collect();
        self.domains.iter().for_each(|(position, domain)| oids[*position] = domain.oid());
        oids
    }

    /// Returns whether the parameters need an environment with the descriptors, and [`Self::check_domains`].
    pub(super) fn needs_catalog(&self) -> bool {
        !self.domains.is_empty() || self.parameters.iter().any(|ty| ty.base.is_reg() || ty.enum_id().is_some())
    }

    /// Applies the modifiers and the constraints of the parameters' domains to their `values`.
    pub(super) fn check_domains(&self, values: &mut [Datum], env: &Environment) -> Result<()> {
        let mut steps = 0;
        for (position, used) in &self.domains {
            let (value, from) = (&mut values[*position], self.parameters[*position]);
            let modifier = env.user_type(used.id)?.declared().ty.modifier;
            *value = cast(std::mem::take(value), from, Type { modifier, ..from }, false, env)?;
            // Padding makes a short value large.
            steps += value.work_steps();
            check_row_size(steps)?;
            bind_domain(*used, env)?.check(value, env)?;
        }
        Ok(())
    }

    /// Decodes the parameters of a `Bind` message for the statement called `name`.
    pub(super) fn decode_parameters(
        &self,
        name: &str,
        formats: &[Format],
        values: &[Option<Bytes>],
        context: &dyn FormatContext,
    ) -> Result<Vec<Datum>> {
        let (given, needed) = (values.len(), self.parameters.len());
        if formats.len() > 1 && formats.len() != given {
            let count = formats.len();
            return Err(error!(
                PROTOCOL_VIOLATION,
                "bind message has {count} parameter formats but {given} parameters"
            ));
        }
        if given != needed {
            let requirement = format!("prepared statement \"{name}\" requires {needed}");
            return Err(error!(PROTOCOL_VIOLATION, "bind message supplies {given} parameters, but {requirement}"));
        }
        let decode = |(position, (value, ty)): (usize, (&Option<Bytes>, &Type))| {
            let Some(bytes) = value else { return Ok(Datum::Null) };
            let value = match format_at(formats, position) {
                Format::Text => decode_utf8(bytes).and_then(|text| from_text(text, *ty, context)),
                Format::Binary => from_binary(bytes, *ty, context),
            };
            value.map_err(|error| error.with(|fields| fields.context = Some(format!("parameter ${}", position + 1))))
        };
        collect_row(values.iter().zip(&self.parameters).enumerate().map(decode))
    }
}

/// The part of an [`Environment`] on which the parameters depend, unless [`Prepared::needs_catalog`] holds.
pub(super) struct ParameterContext<'a> {
    pub(super) session: &'a Shared,
    pub(super) settings: &'a Settings,
}

impl FormatContext for ParameterContext<'_> {
    fn time_zone(&self) -> &TimeZone {
        &self.settings.time_zone
    }

    fn extra_float_digits(&self) -> i32 {
        self.settings.extra_float_digits
    }

    fn style(&self) -> TextStyle {
        self.settings.style
    }

    fn transaction_time(&self) -> i64 {
        let activity = self.session.activity.lock();
        activity.transaction_time.unwrap_or(activity.statement_time)
    }

    fn object_name(&self, _: BaseType, _: u32) -> Option<String> {
        None
    }

    fn object_oid(&self, _: BaseType, _: &str) -> Result<u32> {
        Err(SqlError::internal("a parameter needs the catalog"))
    }

    fn reserve_temporary(&self, bytes: usize) -> Result<()> {
        self.session.work.reserve_if_due(bytes, |bytes| self.session.reserve_temporary(bytes))
    }
}

/// A prepared statement under its name.
pub(super) struct Registration {
    pub(super) statement: Arc<Prepared>,
    pub(super) time: i64,
    pub(super) is_from_sql: bool,
    /// The memory of the name and the types. The query accounts for its own.
    pub(super) _memory: Reservation,
}

/// The prepared statements of a session. The unnamed statement has the empty name.
#[derive(Default)]
pub(super) struct PreparedStatements(Mutex<BTreeMap<String, Registration>>);

impl PreparedStatements {
    pub(super) fn insert(&self, name: &str, registration: Registration) -> Result<()> {
        let mut statements = self.0.lock();
        if !name.is_empty() && statements.contains_key(name) {
            return Err(error!(DUPLICATE_PREPARED_STATEMENT, "prepared statement \"{name}\" already exists"));
        }
        if !name.is_empty() && statements.len() >= STATEMENTS_MAX {
            return Err(error!(
                PROGRAM_LIMIT_EXCEEDED,
                "a session can have at most {STATEMENTS_MAX} prepared statements"
            )
            .with_hint("Deallocate the statements that are no longer needed."));
        }
        statements.insert(name.to_owned(), registration);
        Ok(())
    }

    pub(super) fn get(&self, name: &str) -> Result<Arc<Prepared>> {
        match self.0.lock().get(name) {
            Some(registration) => Ok(Arc::clone(&registration.statement)),
            None if name.is_empty() => {
                Err(error!(INVALID_SQL_STATEMENT_NAME, "unnamed prepared statement does not exist"))
            }
            None => Err(error!(INVALID_SQL_STATEMENT_NAME, "prepared statement \"{name}\" does not exist")),
        }
    }

    pub(super) fn remove(&self, name: &str) {
        self.0.lock().remove(name);
    }

    /// Removes all statements that have a name.
    pub(super) fn remove_named(&self) {
        self.0.lock().retain(|name, _| name.is_empty());
    }

    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }

    /// Returns the rows of `pg_prepared_statements`.
    pub(super) fn rows(&self) -> Vec<Vec<Datum>> {
        let row = |(name, registration): (&String, &Registration)| {
            let query = &registration.statement.query;
            vec![
                name.as_str().into(),
                query.as_ref().map_or("", |query| &query.parsed.text).into(),
                Datum::Timestamp(registration.time),
                Datum::array(registration.statement.parameter_oids().into_iter().map(Datum::from).collect()),
                registration.is_from_sql.into(),
            ]
        };
        self.0.lock().iter().filter(|(name, _)| !name.is_empty()).map(row).collect()
    }
}
