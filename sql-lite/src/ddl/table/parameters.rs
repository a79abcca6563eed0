//! Checks and stores the storage parameters of tables, indexes and columns.
//!
//! The values have no effect. They are checked as PostgreSQL checks them, so that it accepts them in a dump.

use std::collections::BTreeSet;

use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::StorageParameters;
use flotilla_sql_types::value::parse_bool;
use pg_query::Node;
use pg_query::protobuf::DefElem;

use super::locality;
use crate::ddl::tree::{self, nodes};

/// The kind of object that has parameters.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Owner {
    Table,
    Index,
    Column,
}

/// The values that a parameter takes. The bounds are inclusive.
enum Values {
    Boolean,
    BooleanOrAuto,
    Integer(i32, i32),
    Real(f64, f64),
}

fn values(owner: Owner, name: &str) -> Option<Values> {
    use Values::{Boolean, BooleanOrAuto, Integer, Real};
    Some(match (owner, name) {
        (Owner::Table | Owner::Index, "fillfactor") => Integer(10, 100),
        (Owner::Index, "deduplicate_items") => Boolean,
        (Owner::Index, "vacuum_cleanup_index_scale_factor") => Real(0.0, 1e10),
        (Owner::Column, "n_distinct" | "n_distinct_inherited") => Real(-1.0, f64::MAX),
        (Owner::Index | Owner::Column, _) => return None,
        (_, "autovacuum_enabled" | "vacuum_truncate" | "user_catalog_table") => Boolean,
        (_, "vacuum_index_cleanup") => BooleanOrAuto,
        (_, "toast_tuple_target") => Integer(128, 8160),
        (_, "parallel_workers") => Integer(0, 1024),
        (_, "log_autovacuum_min_duration") => Integer(-1, i32::MAX),
        _ => match name.strip_prefix("autovacuum_")? {
            "vacuum_threshold" | "analyze_threshold" => Integer(0, i32::MAX),
            "vacuum_insert_threshold" => Integer(-1, i32::MAX),
            "vacuum_scale_factor" | "vacuum_insert_scale_factor" | "analyze_scale_factor" | "vacuum_cost_delay" => {
                Real(0.0, 100.0)
            }
            "vacuum_cost_limit" => Integer(1, 10_000),
            "freeze_min_age" | "multixact_freeze_min_age" => Integer(0, 1_000_000_000),
            "freeze_table_age" | "multixact_freeze_table_age" => Integer(0, 2_000_000_000),
            "freeze_max_age" => Integer(100_000, 2_000_000_000),
            "multixact_freeze_max_age" => Integer(10_000, 2_000_000_000),
            _ => return None,
        },
    })
}

/// Returns the parameters of a `WITH` clause.
pub(super) fn define(owner: Owner, list: &[Node]) -> Result<StorageParameters> {
    change(owner, &StorageParameters::default(), list, false)
}

/// Returns `old` after `SET (list)`, or after `RESET (list)` if `resets`. Skips the parameters of a table's locality.
pub(super) fn change(owner: Owner, old: &StorageParameters, list: &[Node], resets: bool) -> Result<StorageParameters> {
    let (mut new, mut seen) = (old.0.clone(), BTreeSet::new());
    for option in nodes!(list, DefElem)? {
        let name = match option.defnamespace.as_str() {
            "" => option.defname.clone(),
            "toast" if owner == Owner::Table => format!("toast.{}", option.defname),
            other => return Err(error!(INVALID_PARAMETER_VALUE, "unrecognized parameter namespace \"{other}\"")),
        };
        new.retain(|(other, _)| *other != name);
        if resets {
            if option.arg.is_some() {
                return Err(error!(SYNTAX_ERROR, "RESET must not include values for parameters"));
            }
            continue;
        }
        if !seen.insert(name.clone()) {
            return Err(error!(INVALID_PARAMETER_VALUE, "parameter \"{name}\" specified more than once"));
        }
        let value = if option.arg.is_some() { tree::option_text(option)? } else { "true".to_owned() };
        match name.as_str() {
            "oids" if owner == Owner::Table && parse_bool(&value) == Some(false) => {}
            "oids" if owner == Owner::Table => return Err(SqlError::unsupported("a table with OIDS")),
            name if owner == Owner::Table && locality::NAMES.contains(&name) => {}
            _ => new.push(check(owner, option, &value).map(|()| (name, value))?),
        }
    }
    Ok(StorageParameters(new))
}

fn check(owner: Owner, DefElem { defname: name, .. }: &DefElem, text: &str) -> Result<()> {
    let invalid = |kind| error!(INVALID_PARAMETER_VALUE, "invalid value for {kind} option \"{name}\": {text}");
    let number =
        |kind| text.trim().parse::<f64>().ok().filter(|number| number.is_finite()).ok_or_else(|| invalid(kind));
    let is_within = match values(owner, name) {
        None => return Err(error!(INVALID_PARAMETER_VALUE, "unrecognized parameter \"{name}\"")),
        Some(Values::BooleanOrAuto) if text.eq_ignore_ascii_case("auto") => true,
        Some(Values::BooleanOrAuto) => parse_bool(text).map(|_| true).ok_or_else(|| invalid("enum"))?,
        Some(Values::Boolean) => parse_bool(text).map(|_| true).ok_or_else(|| invalid("boolean"))?,
        Some(Values::Integer(min, max)) => (f64::from(min)..=f64::from(max)).contains(&number("integer")?.round()),
        Some(Values::Real(min, max)) => (min..=max).contains(&number("floating point")?),
    };
    if is_within {
        Ok(())
    } else {
        Err(error!(INVALID_PARAMETER_VALUE, "value {text} out of bounds for option \"{name}\""))
    }
}
