//! Functions that return a changed copy of a `jsonb` value, and `jsonb_pretty`.
//!
//! The recursion here is bounded, because no `jsonb` value is nested more deeply than the parser allows. A result
//! must have no spare capacity, because a value is charged by its length.

use flotilla_sql_types::error::{Result, SqlError, SqlState, error};
use flotilla_sql_types::value::{Datum, FormatContext, Json, text_value};

use super::build::{write_json, write_string};
use super::view::find_key;
use super::{as_string, is_scalar, parse_index, strings};
use crate::functions::declared::*;
use crate::functions::limit::append;
use crate::functions::{Args, Function};

pub(in crate::functions) const FUNCTIONS: &[Function] = &[
    Function::scalar("||", &[JSONB, JSONB], JSONB, concatenate),
    Function::scalar("-", &[JSONB, TEXT], JSONB, delete_keys),
    Function::scalar("-", &[JSONB, TEXT_ARRAY], JSONB, delete_keys),
    Function::scalar("-", &[JSONB, INT4], JSONB, delete_element),
    Function::scalar("#-", &[JSONB, TEXT_ARRAY], JSONB, |args| edit(args, Edit::Delete)),
    Function::scalar("jsonb_set", &[JSONB, TEXT_ARRAY, JSONB], JSONB, set),
    Function::scalar("jsonb_set", &[JSONB, TEXT_ARRAY, JSONB, BOOL], JSONB, set),
    Function::scalar("jsonb_insert", &[JSONB, TEXT_ARRAY, JSONB], JSONB, insert),
    Function::scalar("jsonb_insert", &[JSONB, TEXT_ARRAY, JSONB, BOOL], JSONB, insert),
    Function::scalar("jsonb_strip_nulls", &[JSONB], JSONB, |args| Ok(without_nulls(args[0].as_jsonb()?).into())),
    Function::scalar("jsonb_pretty", &[JSONB], TEXT, pretty),
];

/// Applies the limits on size and nesting to a value that may have grown.
fn checked(json: Json) -> Result<Datum> {
    json.check_size()?;
    json.check_depth()?;
    Ok(json.into())
}

fn concatenate(args: Args<'_>) -> Result<Datum> {
    fn elements(json: &Json) -> &[Json] {
        if let Json::Array(elements) = json { elements } else { std::slice::from_ref(json) }
    }
    checked(match (args[0].as_jsonb()?, args[1].as_jsonb()?) {
        (Json::Object(left), Json::Object(right)) => {
            let kept = left.iter().filter(|(key, _)| find_key(right, key).is_err());
            let mut members: Vec<_> = kept.chain(right).cloned().collect();
            members.sort_by(|(a, _), (b, _)| (a.len(), a).cmp(&(b.len(), b)));
            members.shrink_to_fit();
            Json::Object(members)
        }
        (left, right) => Json::Array([elements(left), elements(right)].concat()),
    })
}

fn delete_keys(args: Args<'_>) -> Result<Datum> {
    let (mut json, keys) = (args[0].as_jsonb()?.clone(), strings(&args[1])?);
    match &mut json {
        Json::Object(members) => {
            members.retain(|(key, _)| !keys.contains(key.as_str()));
            members.shrink_to_fit();
        }
        Json::Array(elements) => {
            elements.retain(|element| !as_string(element).is_some_and(|text| keys.contains(text)));
            elements.shrink_to_fit();
        }
        _ => return Err(error!(INVALID_PARAMETER_VALUE, "cannot delete from scalar")),
    }
    Ok(json.into())
}

fn delete_element(args: Args<'_>) -> Result<Datum> {
    let mut json = args[0].as_jsonb()?.clone();
    match &mut json {
        Json::Array(elements) => Edit::Delete.apply_to_array(elements, args[1].as_int()?),
        Json::Object(_) => {
            return Err(error!(INVALID_PARAMETER_VALUE, "cannot delete from object using integer index"));
        }
        _ => return Err(error!(INVALID_PARAMETER_VALUE, "cannot delete from scalar")),
    }
    Ok(json.into())
}

fn set(args: Args<'_>) -> Result<Datum> {
    edit(args, Edit::Set { value: args[2].as_jsonb()?, creates: args.values.get(3).is_none_or(Datum::is_true) })
}

fn insert(args: Args<'_>) -> Result<Datum> {
    edit(args, Edit::Insert { value: args[2].as_jsonb()?, after: args.values.get(3).is_some_and(Datum::is_true) })
}

/// What to do at the end of a path.
#[derive(Clone, Copy)]
enum Edit<'a> {
    Delete,
    Set { value: &'a Json, creates: bool },
    Insert { value: &'a Json, after: bool },
}

impl Edit<'_> {
    /// Applies the edit at `path[depth..]`. Nothing changes if a step before the last does not exist.
    fn apply(self, json: &mut Json, path: &[Datum], depth: usize) -> Result<()> {
        let Some(step) = path.get(depth) else { return Ok(()) };
        let number = depth + 1;
        if step.is_null() {
            return Err(error!(NULL_VALUE_NOT_ALLOWED, "path element at position {number} is null"));
        }
        let (step, is_last) = (step.as_str()?, number == path.len());
        let child = match json {
            Json::Object(members) if is_last => return self.apply_to_object(members, step),
            Json::Object(members) => find_key(members, step).ok().map(|position| &mut members[position].1),
            Json::Array(elements) => {
                let Some(index) = parse_index(step) else {
                    let message = format!("path element at position {number} is not an integer: \"{step}\"");
                    return Err(SqlError::new(SqlState::INVALID_TEXT_REPRESENTATION, message));
                };
                if is_last {
                    self.apply_to_array(elements, index);
                    return Ok(());
                }
                find_index(elements, index).ok().map(|position| &mut elements[position])
            }
            _ => None,
        };
        child.map_or(Ok(()), |child| self.apply(child, path, depth + 1))
    }

    fn apply_to_object(self, members: &mut Vec<(String, Json)>, key: &str) -> Result<()> {
        match (self, find_key(members, key)) {
            (Self::Delete, Ok(position)) => _ = members.remove(position),
            (Self::Set { value, .. }, Ok(position)) => members[position].1 = value.clone(),
            (Self::Insert { .. }, Ok(_)) => {
                return Err(error!(INVALID_PARAMETER_VALUE, "cannot replace existing key")
                    .with_hint("Try using the function jsonb_set to replace key value."));
            }
            (Self::Set { value, creates: true } | Self::Insert { value, .. }, Err(position)) => {
                members.reserve_exact(1);
                members.insert(position, (key.to_owned(), value.clone()));
            }
            (_, Err(_)) => {}
        }
        Ok(())
    }

    fn apply_to_array(self, elements: &mut Vec<Json>, index: i64) {
        match (self, find_index(elements, index)) {
            (Self::Delete, Ok(position)) => _ = elements.remove(position),
            (Self::Set { value, .. }, Ok(position)) => elements[position] = value.clone(),
            (Self::Insert { value, after }, Ok(position)) => {
                elements.reserve_exact(1);
                elements.insert(position + usize::from(after), value.clone());
            }
            (Self::Set { value, creates: true } | Self::Insert { value, .. }, Err(end)) => {
                elements.reserve_exact(1);
                elements.insert(end, value.clone());
            }
            (_, Err(_)) => {}
        }
    }
}

/// Returns the position of an element, or else the nearer end of the array. A negative index counts from the end.
fn find_index(elements: &[Json], index: i64) -> Result<usize, usize> {
    match usize::try_from(if index < 0 { index + elements.len() as i64 } else { index }) {
        Ok(position) if position < elements.len() => Ok(position),
        Ok(_) => Err(elements.len()),
        Err(_) => Err(0),
    }
}

fn edit(args: Args<'_>, edit: Edit<'_>) -> Result<Datum> {
    let mut json = args[0].as_jsonb()?.clone();
    if is_scalar(&json) {
        let action = if matches!(edit, Edit::Delete) { "delete" } else { "set" };
        return Err(error!(INVALID_PARAMETER_VALUE, "cannot {action} path in scalar"));
    }
    let is_empty =
        matches!(&json, Json::Array(it) if it.is_empty()) || matches!(&json, Json::Object(it) if it.is_empty());
    if is_empty && matches!(edit, Edit::Delete | Edit::Set { creates: false, .. }) {
        return Ok(args[0].clone());
    }
    edit.apply(&mut json, &args[1].as_array()?.elements, 0)?;
    checked(json)
}

fn without_nulls(json: &Json) -> Json {
    match json {
        Json::Array(elements) => Json::Array(elements.iter().map(without_nulls).collect()),
        Json::Object(members) => {
            let kept = members.iter().filter(|(_, value)| !matches!(value, Json::Null));
            let mut copy = Vec::with_capacity(kept.clone().count());
            copy.extend(kept.map(|(key, value)| (key.clone(), without_nulls(value))));
            Json::Object(copy)
        }
        scalar => scalar.clone(),
    }
}

fn pretty(args: Args<'_>) -> Result<Datum> {
    let mut out = String::new();
    write_indented(args[0].as_jsonb()?, "\n", &mut out, args.env)?;
    text_value(&out, args.env)
}

/// Writes each element or member on its own line. `line_break` includes the indentation of `json` itself.
fn write_indented(json: &Json, line_break: &str, out: &mut String, env: &dyn FormatContext) -> Result<()> {
    let (opening, children, closing): (_, Vec<_>, _) = match json {
        Json::Array(elements) => ("[", elements.iter().map(|element| (None, element)).collect(), "]"),
        Json::Object(members) => ("{", members.iter().map(|(key, value)| (Some(key), value)).collect(), "}"),
        scalar => return write_json(scalar, out, env),
    };
    let inner_break = format!("{line_break}    ");
    append(out, opening, env)?;
    for (position, (key, value)) in children.into_iter().enumerate() {
        append(out, if position == 0 { "" } else { "," }, env)?;
        append(out, &inner_break, env)?;
        if let Some(key) = key {
            write_string(key, out, env)?;
            append(out, ": ", env)?;
        }
        write_indented(value, &inner_break, out, env)?;
    }
    append(out, line_break, env)?;
    append(out, closing, env)
}
