//! `CREATE VIEW`, and the options of views.

use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::parse::view_query;
use flotilla_sql_planner::bind::{BoundView, bind_view, check_view};
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{Descriptor, Oid, Snapshot, StorageParameters, View, ViewColumn, ViewSource};
use flotilla_sql_types::value::parse_bool;
use pg_query::Node;
use pg_query::protobuf::{ViewCheckOption, ViewStmt};

use super::editor::Editor;
use super::tree::{self, nodes, required};

pub(super) async fn create(editor: &mut Editor<'_>, statement: &ViewStmt, sql: &str) -> Result<()> {
    tree::reject(&[(statement.with_check_option() != ViewCheckOption::NoCheckOption, "WITH CHECK OPTION")])?;
    // As in PostgreSQL, `OR REPLACE` does not keep the old options.
    let options = change_options(StorageParameters::default(), &statement.options, false)?;
    let (name, ast) = (required(&statement.view)?, tree::child(&statement.query)?);
    let BoundView { mut columns, sources, literals, types, extensions } = bind_view(ast, editor.env())?;
    name_columns(&mut columns, &tree::strings(&statement.aliases))?;
    let query = view_query(sql, &editor.env().memory)?;

    let mut name = name.clone();
    if name.relpersistence == "p" && sources.iter().any(|source| source.relation.is_temporary()) {
        "t".clone_into(&mut name.relpersistence);
        editor.notice(error!(SUCCESSFUL_COMPLETION, "view \"{}\" will be a temporary view", name.relname));
    }
    let name = &name;
    let existing = editor.snapshot().lookup(editor.creation_schema(name)?, &name.relname);
    let header = match existing.filter(|_| statement.replace) {
        Some(id) => {
            let Some(Descriptor::View(old)) = editor.snapshot().get(id) else {
                return Err(error!(WRONG_OBJECT_TYPE, "\"{}\" is not a view", name.relname));
            };
            editor.check_owner(id)?;
            columns.iter_mut().zip(&old.columns).for_each(|(new, old)| new.comment.clone_from(&old.comment));
            check_replacement(&old.columns, &columns, editor.env())?;
            if reaches(editor.snapshot(), &sources, id) {
                let message = format!("infinite recursion detected in rules for relation \"{}\"", name.relname);
                return Err(error!(INVALID_OBJECT_DEFINITION, "{message}"));
            }
            old.header.clone()
        }
        None => editor.new_relation(name, false).await?.ok_or_else(tree::malformed)?,
    };
    let view = View { header, columns, query, sources, literals, types, extensions, options, keeps_form: false };
    let view = check_view(view, editor.env())?;
    editor.put(Descriptor::View(view));
    Ok(())
}

/// Runs `ALTER VIEW` with `SET (...)`, or with `RESET (...)` if `resets`.
pub(super) fn alter_options(editor: &mut Editor<'_>, view: &View, list: &[Node], resets: bool) -> Result<()> {
    let options = change_options(view.options.clone(), list, resets)?;
    editor.put(Descriptor::View(Arc::new(View { options, ..view.clone() })));
    Ok(())
}

/// Keeps the spelling and the order of the options, which a dump shows.
fn change_options(mut options: StorageParameters, list: &[Node], resets: bool) -> Result<StorageParameters> {
    let mut seen = BTreeSet::new();
    for option in nodes!(list, DefElem)? {
        let name = option.defname.as_str();
        match View::OPTIONS.into_iter().find(|known| *known == name && option.defnamespace.is_empty()) {
            _ if resets && option.arg.is_some() => {
                return Err(error!(SYNTAX_ERROR, "RESET must not include values for parameters"));
            }
            Some(_) if resets => options.0.retain(|(given, _)| given != name),
            None if resets => {}
            None if name == "check_option" => return Err(SqlError::unsupported("WITH CHECK OPTION")),
            None => return Err(error!(INVALID_PARAMETER_VALUE, "unrecognized parameter \"{name}\"")),
            Some(_) if !seen.insert(name) => {
                return Err(error!(INVALID_PARAMETER_VALUE, "parameter \"{name}\" specified more than once"));
            }
            Some(_) => {
                let text = match tree::child(&option.arg).ok() {
                    None => "true".to_owned(),
                    Some(_) => tree::option_text(option)?,
                };
                let invalid = || error!(INVALID_PARAMETER_VALUE, "invalid value for boolean option \"{name}\": {text}");
                parse_bool(&text).ok_or_else(invalid)?;
                options.0.retain(|(given, _)| given != name);
                options.0.push((name.to_owned(), text));
            }
        }
    }
    Ok(options)
}

fn name_columns(columns: &mut [ViewColumn], aliases: &[&str]) -> Result<()> {
    if aliases.len() > columns.len() {
        return Err(error!(SYNTAX_ERROR, "CREATE VIEW specifies more column names than columns"));
    }
    columns.iter_mut().zip(aliases).for_each(|(column, alias)| column.name = (*alias).to_owned());
    let mut names = BTreeSet::new();
    match columns.iter().find(|column| !names.insert(&column.name)) {
        Some(column) => Err(error!(DUPLICATE_COLUMN, "column \"{}\" specified more than once", column.name)),
        None => Ok(()),
    }
}

/// Checks that a new query only adds columns, so that the views that use this one stay valid.
fn check_replacement(old: &[ViewColumn], new: &[ViewColumn], env: &Environment) -> Result<()> {
    let problem = match old.iter().zip(new).find(|(old, new)| old != new) {
        _ if new.len() < old.len() => "drop columns from view".to_owned(),
        Some((old, new)) if old.name != new.name => {
            format!("change name of view column \"{}\" to \"{}\"", old.name, new.name)
        }
        Some((old, new)) if (old.ty, old.domain) == (new.ty, new.domain) => {
            format!("change collation of view column \"{}\"", old.name)
        }
        Some((old, new)) => {
            let (from, to) = (old.declared().name(env), new.declared().name(env));
            format!("change data type of view column \"{}\" from {from} to {to}", old.name)
        }
        None => return Ok(()),
    };
    Err(error!(INVALID_TABLE_DEFINITION, "cannot {problem}"))
}

/// Returns whether a query on `sources` reads `view`, possibly through other views.
fn reaches(snapshot: &Snapshot, sources: &[ViewSource], view: Oid) -> bool {
    let (mut pending, mut seen) = (vec![sources], BTreeSet::new());
    while let Some(sources) = pending.pop() {
        for source in sources.iter().filter(|source| source.is_read() && seen.insert(source.relation)) {
            if let Some(Descriptor::View(inner)) = snapshot.get(source.relation) {
                pending.push(&inner.sources);
            }
        }
    }
    seen.contains(&view)
}
