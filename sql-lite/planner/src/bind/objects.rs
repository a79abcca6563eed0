//! Constants that name objects, such as `'t'::regclass`.
//!
//! A view records the relation, type or schema of each such name in `View::sources`. The OIDs of functions and
//! operators differ between releases, so these keep their names, which nobody can change. Only the schema of an
//! extension can.

use std::sync::Arc;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::{AVAILABLE_EXTENSIONS, Routine};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{Fragment, Oid, View, quote_identifier, split_qualified_name};
use flotilla_sql_types::value::{Array, BaseType, Datum, DefaultFormatIn, FormatContext, Type, from_text, to_text};
use flotilla_types::ClusterVersion;

use super::Binder;
use crate::introspection::split_signature;

/// Returns the environment for the names and literals whose meaning `view` has not recorded. Only a view of release
/// 0.1 has such names that are not built in.
pub(super) fn view_environment(view: &View, env: &Environment) -> Environment {
    let schemas = [env.schema_name(view.header.parent).unwrap_or("public"), "public"];
    env.for_stored_text(&schemas).with(|env| env.user = view.header.owner.as_str().into())
}

/// Returns the elements of an array, or else the value itself.
fn elements(value: &Datum) -> &[Datum] {
    if let Datum::Array(array) = value { &array.elements[..] } else { std::slice::from_ref(value) }
}

/// Returns `None` unless the value is an array.
pub(super) fn lower_bound(value: &Datum) -> Option<i32> {
    if let Datum::Array(array) = value { Some(array.lower_bound) } else { None }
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
fn names_in(text: &str, ty: Type, env: &Environment) -> Result<Datum> {
    from_text(text, Type { base: BaseType::Text, ..ty }, &DefaultFormatIn(env))
}

/// Returns the value of a constant of a `reg` type, or of an array of one, in the query of `view`.
pub(super) fn objects_in_view(view: &View, text: &str, ty: Type, env: &Environment) -> Result<Datum> {
    let resolve = |name: &Datum| -> Result<Datum> {
        let Datum::Text(name) = name else { return Ok(Datum::Null) };
        let (key, ty) = (source_name(ty.base, name), Type::new(ty.base));
        env.add_work(view.sources.len())?;
        match view.sources.iter().find(|source| source.name == key) {
            Some(source) => Ok(env.snapshot.listed_oid(source.relation).into()),
            None if is_routine(ty.base) => routine_in_view(name, ty, env),
            // A view of release 0.1 may rely on the search path of its readers.
            None => from_text(name, ty, &view_environment(view, env)).or_else(|_| from_text(name, ty, env)),
        }
    };
    match &names_in(text, ty, env)? {
        Datum::Array(names) => {
            let elements = names.elements.iter().map(resolve).collect::<Result<_>>()?;
            Ok(Datum::Array(Arc::new(Array { elements, lower_bound: names.lower_bound })))
        }
        name => resolve(name),
    }
}

/// Resolves the name of a function in a view. If it has the schema of an extension, that may have changed since.
fn routine_in_view(text: &str, ty: Type, env: &Environment) -> Result<Datum> {
    let env = env.for_stored_text(&[]);
    from_text(text, ty, &env).or_else(|error| {
        let (name, signature) = split_signature(text);
        let name = split_qualified_name(name)?.pop().unwrap_or_default();
        let qualified = |schema: &str| format!("{}.{}{signature}", quote_identifier(schema), quote_identifier(&name));
        extension_schemas(&env).find_map(|schema| from_text(&qualified(schema), ty, &env).ok()).ok_or(error)
    })
}

/// Returns the names of the schemas in which extensions are installed.
pub(super) fn extension_schemas(env: &Environment) -> impl Iterator<Item = &str> {
    let installed = AVAILABLE_EXTENSIONS.iter().filter_map(|extension| env.extension(extension.name));
    installed.filter_map(|extension| env.schema_name(extension.schema))
}

const fn is_routine(kind: BaseType) -> bool {
    matches!(kind, BaseType::Regproc | BaseType::Regprocedure)
}

/// Returns the function with the OID `value` and its extension, if it belongs to one.
fn routine_of_extension(value: &Datum, env: &Environment) -> Option<(&'static Routine, Oid)> {
    let routine = Routine::function(u32::try_from(value.as_int().ok()?).ok()?)?;
    Some((routine, env.extension_of(routine.function?)?.header.id))
}

/// Returns the extensions of the functions that a constant of the type `kind`, or an array of it, names.
pub(super) fn extensions_in(value: &Datum, kind: BaseType, env: &Environment) -> impl Iterator<Item = Oid> {
    let routines = if is_routine(kind) { elements(value) } else { &[] };
    routines.iter().filter_map(move |routine| Some(routine_of_extension(routine, env)?.1))
}

/// Returns the stored form of a constant for which [`extensions_in`] finds something.
pub(super) fn routines_fragment(value: &Datum, kind: BaseType, env: &Environment) -> Result<Fragment> {
    let env = env.for_stored_text(&[]);
    let name = |element: &Datum| match routine_of_extension(element, &env) {
        Some((routine, extension)) => {
            let signature = if kind == BaseType::Regprocedure { routine.signature(false) } else { String::new() };
            Ok(Some((Some(extension), format!("{}{signature}", routine.name))))
        }
        None if element.is_null() => Ok(None),
        None => to_text(element, Type::new(kind), &env).map(|name| Some((None, name))),
    };
    let names = elements(value).iter().map(name).collect::<Result<_>>()?;
    Ok(Fragment::Routines { names, lower_bound: lower_bound(value) })
}

impl Binder<'_> {
    /// Records the objects that a constant in the query of a new view names, if any. `text` was read as `value`.
    pub(super) fn record_objects(&mut self, text: &str, value: &Datum, ty: Type) -> Result<()> {
        let (kind, env) = (ty.base, self.env);
        if !kind.names_user_objects() {
            self.extensions.extend(extensions_in(value, kind, env));
            return Ok(());
        }
        let names = names_in(text, ty, env)?;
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
