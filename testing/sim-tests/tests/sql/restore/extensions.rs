//! Restores of extensions and locales.

use flotilla_backup::RestoreTarget;

use super::harness::{NO_NOTES, RestoreCluster, table};
use crate::sql::harness::with_stack;

#[test]
fn a_cluster_keeps_its_extensions_and_locales_and_a_table_needs_them() {
    with_stack(|| {
        let mut source = RestoreCluster::new();
        source.run("CREATE DATABASE plain LOCALE 'C'");
        source.run(
            "CREATE SCHEMA tools; CREATE EXTENSION pgcrypto SCHEMA tools;
             CREATE TABLE t (a inet PRIMARY KEY, name text, hash bytea DEFAULT tools.digest('a', 'md5'));
             CREATE UNIQUE INDEX ON t (lower(name)); CREATE VIEW v AS SELECT tools.digest(name, 'md5') = hash FROM t;
             INSERT INTO t VALUES ('::1', 'É')",
        );
        source.full_backup();

        let mut target = source.another();
        target.run("CREATE TABLE shifts_the_ids ()");
        target.run("DROP TABLE shifts_the_ids");
        assert_eq!(target.restore(RestoreTarget::Cluster, None), NO_NOTES);
        assert_eq!(target.run("SELECT extname, extnamespace::regnamespace FROM pg_extension"), ["pgcrypto tools"]);
        assert_eq!(target.run("INSERT INTO t VALUES ('::2', 'a'); SELECT * FROM v ORDER BY 1"), ["f", "t"]);
        assert_eq!(target.error("DROP EXTENSION pgcrypto"), "2BP01");
        target.connect("plain");
        assert_eq!(target.run("SELECT lower('ÉA'), current_setting('lc_ctype')"), ["Éa C"]);

        source.assert_rejects(table("t", Some("plain.public.t")), "another LC_CTYPE");
        source.run("DROP SCHEMA tools CASCADE");
        source.assert_rejects(table("t", Some("copy")), "CREATE EXTENSION");
        source.run("CREATE EXTENSION pgcrypto");
        source.restore(table("t", Some("copy")), None);
        assert_eq!(source.run("INSERT INTO copy VALUES ('::2') RETURNING length(hash)"), ["16"]);
        assert_eq!(source.error("DROP EXTENSION pgcrypto"), "2BP01");
    });
}
