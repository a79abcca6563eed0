//! Constants that name objects, such as `'t'::regclass`.
//!
//! A view records the relation, type or schema of each such name in `View::sources`. The OIDs of functions and
//! operators differ between releases, so these keep their names, which nobody can change.

use std::sync::Arc;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::Routine;
use flotilla_sql_types::error::{Result, SqlError};
use flotilla_sql_types::schema::{Oid, View};
use flotilla_sql_types::value::{Array, BaseType, Datum, DefaultFormat, FormatContext, Type, from_text};
use flotilla_types::ClusterVersion;

use super::Binder;

/// Returns the environment for the names and literals whose meaning `view` has not recorded. Only a view of release
/// 0.1 has such names that are not built in.
pub(super) fn view_environment(view: &View, env: &Environment) -> Environment {
    let schemas = [env.schema_name(view.header.parent).unwrap_or("public"), "public"];
    Environment { user: view.header.owner.as_str().into(), ..env.for_stored_text(&schemas) }
}

/// Returns the elements of an array, or else the value itself.
fn elements(value: &Datum) -> &[Datum] {
    if let Datum::Array(array) = value { &array.elements[..] } else { std::slice::from_ref(value) }
}

/// Returns the ids in a value of the `reg` type `kind`, or in an array of it. `None` stands for NULL.
pub(super) fn object_ids(value: &Datum, kind: BaseType, env: &Environment) -> Vec<Option<Oid>> {
    let id = |element: &Datum| {
        let listed = Oid(u32::try_from(element.as_int().ok()?).ok()?);
        Some(if kind == BaseType::Regnamespace { env.snapshot.id_of_listed(env.database, listed) } else { listed })
    };
    elements(value).iter().map(id).collect()
}

/// Returns `ViewSource::name` for a name in a constant.
fn source_name(kind: BaseType, name: &str) -> Vec<String> {
    let suffix = (kind != BaseType::Regclass).then_some(kind.info().name);
    ["", name].into_iter().chain(suffix).map(str::to_owned).collect()
}

/// Returns the names in a constant of type `ty`, as `text` or as an array of it.
fn names_in(text: &str, ty: Type) -> Result<Datum> {
    from_text(text, Type { base: BaseType::Text, ..ty }, &DefaultFormat)
}

/// Returns the value of a constant of a `reg` type, or of an array of one, in the query of `view`.
pub(super) fn objects_in_view(view: &View, text: &str, ty: Type, env: &Environment) -> Result<Datum> {
    let resolve = |name: &Datum| -> Result<Datum> {
        let Datum::Text(name) = name else { return Ok(Datum::Null) };
        let (key, ty) = (source_name(ty.base, name), Type::new(ty.base));
        env.add_work(view.sources.len())?;
        match view.sources.iter().find(|source| source.name == key) {
            Some(source) => Ok(env.snapshot.listed_oid(source.relation).into()),
            // A view of release 0.1 may rely on the search path of its readers.
            None => from_text(name, ty, &view_environment(view, env)).or_else(|_| from_text(name, ty, env)),
        }
    };
    match &names_in(text, ty)? {
        Datum::Array(names) => {
            let elements = names.elements.iter().map(resolve).collect::<Result<_>>()?;
            Ok(Datum::Array(Arc::new(Array { elements, lower_bound: names.lower_bound })))
        }
        name => resolve(name),
    }
}

/// Fails if a constant that is about to be stored names a function of an extension, whose schema can change.
pub(super) fn check_storable(value: &Datum, kind: BaseType, env: &Environment) -> Result<()> {
    let is_of_extension = |id: Oid| Routine::function(id.0).and_then(|routine| routine.function?.extension).is_some();
    if matches!(kind, BaseType::Regproc | BaseType::Regprocedure)
        && object_ids(value, kind, env).into_iter().flatten().any(is_of_extension)
    {
        return Err(SqlError::unsupported("a stored constant that names a function of an extension")
            .with_hint("Cast the name to text first, so that each statement looks it up."));
    }
    Ok(())
}

impl Binder<'_> {
    /// Records the objects that a constant in the query of a new view names, if any. `text` was read as `value`.
    pub(super) fn record_objects(&mut self, text: &str, value: &Datum, ty: Type) -> Result<()> {
        let (kind, env) = (ty.base, self.env);
        if !kind.names_user_objects() {
            return check_storable(value, kind, env);
        }
        let names = names_in(text, ty)?;
        // Release 0.1 takes every source for a relation.
        if kind != BaseType::Regclass && env.session()?.cluster_version() < ClusterVersion::V0_2 {
            return Ok(());
        }
        for (name, id) in elements(&names).iter().zip(object_ids(value, kind, env)) {
            // A number need not be the OID of anything.
            if let Some(id) = id.filter(|id| env.object_name(kind, id.0).is_some()) {
                self.relations.add_constant(source_name(kind, name.as_str()?), id);
            }
        }
        Ok(())
    }
}
