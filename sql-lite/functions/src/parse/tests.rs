use proptest::prelude::*;

use super::*;

thread_local! {
    /// The total length of the strings that this thread has passed to the parser.
    pub(super) static PARSED_BYTES: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

fn failure(sql: &str) -> (&'static str, String, Option<usize>) {
    let error = parse(sql).unwrap_err();
    (error.state.code(), error.message.clone(), error.offset)
}

#[test]
fn errors_have_postgres_messages_and_unambiguous_offsets() {
    assert_eq!(failure("SELECT 1 + FROM t"), ("42601", "syntax error at or near \"FROM\"".into(), Some(11)));
    assert_eq!(failure("SELECT 1 +").2, Some(10));
    assert_eq!(failure("SELECT 'abc").2, Some(7));
    assert_eq!(failure("SELECT 1 1").2, None);
    assert_eq!(failure("SELECT '\0'").0, "22021");
}

#[test]
fn deep_nesting_fails_without_overflowing_the_stack() {
    let check = || {
        assert_eq!(failure(&format!("SELECT {}1", "(".repeat(20_000))).0, "54001");
        assert_eq!(failure(&format!("SELECT 1{}", "+1".repeat(100_000))).0, "54001");
    };
    std::thread::Builder::new().stack_size(STACK_BYTES).spawn(check).unwrap().join().unwrap();
}

#[test]
fn extensions_keep_their_order_and_texts() {
    let texts = [
        "SELECT 'é'",
        "SHOW RANGES FROM INDEX s.\"É\"",
        "SELECT * FROM t AS OF SYSTEM TIME '-1s' WHERE a = 1",
        "ALTER TABLE t SPLIT AT VALUES (1), (2)",
        "ALTER TABLE t SET PLACEMENT POLICY 'it''s'",
        "SET TRANSACTION AS OF SYSTEM TIME '-2s'",
        "CHECK TABLE t",
    ];
    let statements = parse(&texts.join("; ")).unwrap();
    assert_eq!(statements.iter().map(|statement| &statement.text).collect::<Vec<_>>(), texts);
    let times: Vec<_> = statements.iter().map(|statement| statement.as_of.as_deref()).collect();
    assert_eq!(times, [None, None, Some("-1s"), None, None, Some("-2s"), None]);
    assert!(matches!(&statements[1].ast, Ast::Extension(Extension::ShowRanges(name)) if name.relname == "É"));
    let Ast::Extension(Extension::SetPolicy { policy, .. }) = &statements[4].ast else { panic!() };
    assert_eq!(policy.as_deref(), Some("it's"));
    assert_eq!(failure("DELETE FROM t AS OF SYSTEM TIME '-1s'").0, "42601");
    assert_eq!(failure("CHECK TABLE t u").2, Some(14));
}

#[test]
fn expiration_follows_the_query_of_a_split() {
    let sql = "ALTER TABLE t SPLIT AT SELECT 1 WITH EXPIRATION '1 day'; ALTER INDEX i UNSPLIT AT VALUES (1); \
               ALTER TABLE t UNSPLIT ALL; SELECT 2";
    let statements: Vec<_> = parse(sql).unwrap().into_iter().map(|statement| statement.ast).collect();
    assert!(matches!(
        &statements[..],
        [
            Ast::Extension(Extension::Split { expiration: Some(_), tag: "ALTER TABLE", .. }),
            Ast::Extension(Extension::Unsplit { rows: Some(_), tag: "ALTER INDEX", .. }),
            Ast::Extension(Extension::Unsplit { rows: None, .. }),
            Ast::Postgres(_),
        ]
    ));
    assert_eq!(failure("ALTER TABLE t SPLIT AT WITH EXPIRATION '1 day'").0, "42601");
    assert_eq!(failure("ALTER TABLE t SPLIT AT VALUES (1) WITH EXPIRATION 1 2").0, "42601");
    assert_eq!(failure("ALTER TABLE t SPLIT AT VALUES (1) WITH EXPIRATION").2, Some(34));
    let with_cte = parse("ALTER TABLE t SPLIT AT WITH expiration AS (SELECT 1) TABLE expiration").unwrap();
    assert!(matches!(with_cte[0].ast, Ast::Extension(Extension::Split { expiration: None, .. })));
    assert_eq!(failure("ALTER TABLE t UNSPLIT ALL VALUES (1)").0, "42601");
}

#[test]
fn the_work_of_parsing_extensions_is_linear() {
    let sql = " ".repeat(100_000) + &"ALTER TABLE t SPLIT AT VALUES (1); SELECT 2;".repeat(100);
    let before = PARSED_BYTES.get();
    assert_eq!(parse(&sql).unwrap().len(), 200);
    assert!(PARSED_BYTES.get() - before < 3 * sql.len(), "{} bytes", PARSED_BYTES.get() - before);
    assert_eq!(failure("ALTER TABLE t SPLIT AT DELETE FROM t; SELECT 1").0, "42601");
    assert_eq!(failure("ALTER TABLE t SPLIT AT; SELECT 1").0, "42601");
}

#[test]
fn normalized_text_has_no_constants() {
    assert_eq!(normalize("SELECT  a+1, $2 /* 'x' */\nFROM t WHERE b = 'x'"), "SELECT a+$3, $2 FROM t WHERE b = $4");
    for password in ["'secret'", "E'sec\\'ret'", "$q$secret$q$", "U&'secret'", "'sec'\n'ret'"] {
        assert_eq!(normalize(&format!("ALTER ROLE r PASSWORD {password} LOGIN")), "ALTER ROLE r PASSWORD $1 LOGIN");
    }
    assert_eq!(normalize("SET LOCAL app.tenant = acme;"), "SET LOCAL app.tenant = $1;");
    assert_eq!(normalize("ALTER ROLE r SET search_path TO \"A\", public"), "ALTER ROLE r SET search_path TO $1, $2");
    for unchanged in ["SET a TO DEFAULT", "SET ROLE r", "UPDATE t SET a = b", "ALTER ROLE r RENAME TO s"] {
        assert_eq!(normalize(unchanged), unchanged);
    }
}

proptest! {
    #[test]
    fn fragments_of_extensions_never_panic(
        sql in "((ALTER TABLE|CHECK TABLE|SPLIT AT|VALUES|AS OF SYSTEM TIME|BEGIN|SELECT|'é'|é|t|[.;()']) ){0,8}"
    ) {
        let _ = (parse(&sql), normalize(&sql));
    }
}

#[test]
fn a_run_of_comment_openers_or_signs_never_reaches_the_scanner() {
    for run in ["/*", "/**/", "+-"] {
        assert_eq!(failure(&format!("SELECT 1{}", run.repeat(10_000))).0, "54001", "{run}");
    }
}

#[test]
fn the_words_in_a_string_are_not_charged_as_tokens() {
    let budget = MemoryBudget::unlimited().for_session(4 << 20);
    assert!(reserve_query(&format!("SELECT '[{}0]'", "0,".repeat(200_000)), &budget).is_ok());
}

#[test]
fn the_copies_of_the_source_of_a_multiple_column_assignment_are_charged() {
    let budget = MemoryBudget::unlimited().for_session(16 << 20);
    let fits = |sql: &str| reserve_memory(sql, &budget).is_ok();
    let nested = |open: &str, close: &str| format!("{}SELECT 1{}", open.repeat(70), close.repeat(70));
    assert!(fits(&nested("WITH w AS (UPDATE t SET a = (", ")) SELECT 1")));
    for source in ["", "t.where + ", "1 IS DISTINCT FROM ", "x[1, 2] + "] {
        let open = format!("WITH w AS (UPDATE t SET c = 1, /* */ (a, b[1]) /* */ = {source}(");
        assert!(!fits(&nested(&open, ")) SELECT 1")), "{source}");
    }
    let (columns, text) = ("a, ".repeat(20), "x".repeat(1 << 20));
    assert!(!fits(&format!("UPDATE t SET ({columns}a) = (SELECT '{text}')")));
    assert!(fits(&format!("UPDATE t SET ({columns}a) = (SELECT 1), b = '{text}' WHERE c = '{text}'")));
}
