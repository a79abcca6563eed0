//! The commit of restored descriptors, beside other schema changes and aborts.

use std::time::Duration;

use flotilla_backup::{SqlScope, SqlSource, TableName};
use flotilla_sim::Pending;
use flotilla_sql_lite::data_span;
use flotilla_system::SystemError;
use flotilla_system::jobs::{Control, JobId, JobState};
use flotilla_types::{KeySpan, keys};

use super::harness::{RestoreCluster, table};
use crate::sql::harness::with_stack;

#[test]
fn a_restore_whose_name_is_taken_meanwhile_fails_and_deletes_its_rows() {
    with_stack(|| {
        let mut sim = RestoreCluster::new();
        sim.run("CREATE TABLE t (k int PRIMARY KEY); INSERT INTO t VALUES (1), (2)");
        sim.full_backup();
        let id = sim.start_restore(table("t", Some("u")), None).unwrap();
        sim.wait_for(id, |job| job.progress.fraction > 0.0);
        sim.control(id, Control::Pause);
        sim.wait_for(id, |job| job.state == JobState::Paused);
        sim.run("CREATE VIEW u AS SELECT 'new'");
        sim.control(id, Control::Resume);
        let job = sim.wait_for(id, |job| job.state == JobState::Failed);
        assert!(job.error.as_ref().unwrap().contains("relation flotilla.public.u already exists"), "{job:?}");
        assert_eq!(job.progress.status, "deleted the keys that had been restored");
        assert_eq!(sim.run("SELECT * FROM u"), ["new"]);
        assert_eq!(sim.scan(KeySpan { start: data_span(&[0]).end, end: keys::SQL.prefix_end() }).len(), 2);
    });
}

/// The calls that a job makes to restore the empty table `t` as `u`.
struct Restore {
    source: SqlSource,
    first_id: u32,
}

impl Restore {
    fn reserve(sim: &mut RestoreCluster) -> Self {
        let (catalog, deadline) = (sim.sql.engine(1).restore_catalog(), sim.deadline());
        let table = Some(TableName { name: "t".to_owned(), new_name: Some("u".to_owned()) });
        let source = SqlSource {
            catalog: sim.scan(catalog.layout().descriptors),
            scope: SqlScope::Tables(table.into_iter().collect()),
            own_as_of: None,
            role_origins: Default::default(),
            without_localities: false,
        };
        sim.sql.call(1, async move {
            Self { first_id: catalog.reserve(&source, JobId(0), deadline).await.unwrap(), source }
        })
    }

    fn start_publish(&self, sim: &mut RestoreCluster) -> Pending<Result<Vec<String>, SystemError>> {
        let (catalog, deadline) = (sim.sql.engine(1).restore_catalog(), sim.deadline());
        let (source, first_id) = (self.source.clone(), self.first_id);
        sim.sql.spawn(1, async move { catalog.publish(&source, first_id, JobId(1), deadline).await })
    }

    fn publish(&self, sim: &mut RestoreCluster) -> Result<Vec<String>, SystemError> {
        let pending = self.start_publish(sim);
        sim.sql.wait(&pending)
    }

    fn abort(&self, sim: &mut RestoreCluster) -> bool {
        let (catalog, first_id, deadline) = (sim.sql.engine(1).restore_catalog(), self.first_id, sim.deadline());
        sim.sql.call(1, async move { catalog.abort(first_id, deadline).await }).unwrap()
    }
}

#[test]
fn exactly_one_of_publish_and_abort_takes_effect_and_only_once() {
    with_stack(|| {
        let mut sim = RestoreCluster::new();
        sim.run("CREATE TABLE t (k int PRIMARY KEY)");
        let mut outcomes = Vec::new();
        for delay in [0, 500, 1000, 1500, 2000, 3000, 4000, 100_000].map(Duration::from_micros) {
            let restore = Restore::reserve(&mut sim);
            let pending = restore.start_publish(&mut sim);
            sim.sql.cluster.run_for(delay);
            let is_aborted = restore.abort(&mut sim);
            let published = sim.sql.wait(&pending);
            assert_eq!(published.is_err(), is_aborted, "after {delay:?}: {published:?}");
            if is_aborted {
                assert!(!restore.publish(&mut sim).unwrap_err().is_transient());
            } else {
                sim.run("DROP TABLE u");
                assert_eq!(restore.publish(&mut sim), published);
            }
            assert_eq!(restore.abort(&mut sim), is_aborted);
            assert_eq!(sim.error("SELECT * FROM u"), "42P01");
            outcomes.push(is_aborted);
        }
        assert!(outcomes.contains(&true) && outcomes.contains(&false), "{outcomes:?}");
    });
}
