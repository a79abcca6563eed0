//! Restores of databases with regions, and of tables with localities.

use std::time::Duration;

use flotilla_backup::RestoreTarget;
use flotilla_system::jobs::JobState;

use super::harness::{RestoreCluster, table};
use crate::sql::harness::with_stack;
use crate::sql::localities::{assert_confined, policies, three_regions};

const LOCALITIES: &str = "SELECT tablename, locality, coalesce(home_region, '-') FROM flotilla_localities ORDER BY 1";

#[test]
fn a_restore_places_tables_before_it_loads_them_or_is_told_to_leave_out_their_localities() {
    with_stack(|| {
        let mut source = RestoreCluster::new().another_on(three_regions());
        source.run("ALTER DATABASE flotilla WITH regions = 'us,eu' confined = true");
        source.run(
            "CREATE TABLE shared (k serial PRIMARY KEY) WITH (locality = 'global', home_region = 'eu');
             CREATE TABLE users (k int PRIMARY KEY, r text, s text) WITH (region_column = 'r');
             INSERT INTO users VALUES (1, 'us', 'secret-us'), (2, 'eu', 'secret-eu')",
        );
        source.full_backup();
        let backed_up = source.sql.cluster.now();

        let before = policies(&mut source.sql);
        let id = source.start_restore(table("users", Some("copy")), None).unwrap();
        while source.wait_for(id, |_| true).state != JobState::Succeeded {
            assert_confined(&source.sql, "the restore");
            assert!(source.sql.cluster.now() < Duration::from_secs(300), "the restore does not succeed");
            source.sql.cluster.run_for(Duration::from_millis(250));
        }
        assert_confined(&source.sql, "the restore");
        assert!(policies(&mut source.sql).spans().count() > before.spans().count());
        assert_eq!(source.run("SELECT k, r FROM copy ORDER BY k"), ["1 us", "2 eu"]);
        source.restore(table("shared", Some("again")), None);
        assert_eq!(source.run(LOCALITIES), ["again global eu", "copy by row -", "shared global eu", "users by row -"]);
        source.run("CREATE DATABASE open WITH regions = 'us,eu'");
        source.assert_rejects(table("users", Some("open.public.users")), "were confined");

        let mut same = source.another_on(three_regions());
        same.sql.cluster.run_until(backed_up, || false);
        same.restore(RestoreTarget::Cluster, None);
        assert_confined(&same.sql, "the restore of the cluster");
        assert_eq!(same.run(LOCALITIES), ["shared global eu", "users by row -"]);
        assert_eq!(policies(&mut same.sql).policies().iter().filter(|it| !it.read_leases.is_empty()).count(), 1);

        let mut plain = source.another();
        plain.sql.cluster.run_until(backed_up, || false);
        plain.assert_rejects(RestoreTarget::Cluster, "no node is in region");
        plain.assert_rejects(table("users", None), "lacks: us, eu; add them with ALTER DATABASE, or use --without");
        plain.without_localities = true;
        let notes = plain.restore(RestoreTarget::Cluster, None);
        assert_eq!(notes, ["database flotilla was restored without its localities"]);
        assert_eq!(policies(&mut plain.sql).policies(), []);
        plain.run("ALTER TABLE users RESET (region_column); INSERT INTO users VALUES (3, 'mars')");
        assert_eq!(plain.run("SELECT r FROM users ORDER BY k"), ["us", "eu", "mars"]);
    });
}
