use std::collections::BTreeSet;

use flotilla_sql_functions::functions::Routine;
use flotilla_sql_types::value::{BaseType, from_text, to_text};

use super::*;

#[test]
fn oids_are_unique_and_built_in() {
    let functions = Routine::functions().iter().chain(Routine::operators()).map(|routine| Oid(routine.oid));
    let mut seen = BTreeSet::new();
    for id in tables::all().map(|table| table.id).chain(functions) {
        assert!(seen.insert(id) && id < Oid::FIRST_USER, "{id}");
    }
}

#[test]
fn values_have_the_types_of_their_columns() {
    let env = Environment::for_test();
    for table in tables::all() {
        for row in table.rows(&table.all_subjects(&env), &env).unwrap() {
            for (value, (column, ty)) in row.iter().zip(table.columns).filter(|(value, _)| !value.is_null()) {
                let text = to_text(value, *ty, &env).unwrap();
                assert_eq!(&from_text(&text, *ty, &env).unwrap(), value, "{}.{column}", table.name);
            }
        }
    }
}

#[test]
fn keys_name_columns_of_their_tables() {
    for table in tables::all() {
        for column in table.keys().iter().flat_map(|key| key.schema_columns.iter().chain([&key.column])) {
            table.position(column).unwrap();
        }
    }
}

#[test]
fn a_pattern_has_the_prefix_that_all_of_its_matches_share() {
    let (like, regex) = (NamePrefix::of_like, NamePrefix::of_regex);
    for (found, text, is_whole) in [
        (like("a"), "a", true),
        (like(r"a\_b%c"), "a_b", false),
        (like("a_b"), "a", false),
        (regex("^(a_b)$"), "a_b", true),
        (regex("^ab$"), "ab", true),
        (regex("^(ab.*)$"), "ab", false),
        (regex("^ab"), "ab", false),
        (regex("^ab?$"), "a", false),
        (regex(r"^ab\$"), "ab", false),
        (regex("^(ab)?(c)$"), "", false),
        (regex("^ab|c"), "", false),
        (regex("ab$"), "", false),
    ] {
        assert_eq!(found, NamePrefix { text: text.to_owned(), is_whole });
    }
}

#[test]
fn names_are_read_and_written() {
    let env = Environment::for_test();
    for (kind, input, expected) in [
        (BaseType::Regclass, " PG_CATALOG . \"pg_class\" ", Ok("pg_class")),
        (BaseType::Regclass, "flotilla.information_schema.tables", Ok("information_schema.tables")),
        (BaseType::Regclass, "tables", Err("42P01")),
        (BaseType::Regclass, "missing.t", Err("3F000")),
        (BaseType::Regclass, "a b", Err("42602")),
        (BaseType::Regclass, "\"a", Err("42602")),
        (BaseType::Regclass, "a.b.c.d", Err("42601")),
        (BaseType::Regtype, "varchar(3)[]", Ok("character varying[]")),
        (BaseType::Regtype, "int::text", Err("42601")),
        (BaseType::Regproc, "pg_catalog.array_in", Ok("array_in")),
        (BaseType::Regproc, "abs", Err("42725")),
        (BaseType::Regnamespace, "Public", Ok("public")),
        (BaseType::Regrole, "root", Ok("root")),
    ] {
        let name = object_oid(kind, input, &env).map(|oid| object_name(kind, oid, &env).unwrap());
        assert_eq!(name.as_deref().map_err(|error| error.state.code()), expected, "{input}");
    }
}
