//! An environment for tests and fuzz targets.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::Clock;
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{Oid, Snapshot, Statistics, View};
use flotilla_sql_types::value::{BaseType, Datum, DefaultFormat, FormatContext};
use flotilla_system::auth;
use flotilla_types::budget::Consumer;
use flotilla_types::{ClockError, ClusterVersion, Timestamp};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rand::SeedableRng;
use rand_chacha::ChaCha12Rng;
use rand_xoshiro::Xoroshiro128StarStar;

use super::{
    Caller, CatalogRow, Environment, MemoryBudget, Progress, SessionState, SessionTable, Settings, SpillSpace,
    WorkMeter,
};

/// A clock that stands still, and a session that has no state.
#[derive(Default)]
struct Idle {
    seeded_rng: Mutex<Option<Xoroshiro128StarStar>>,
}

impl Clock for Idle {
    fn now(&self) -> Result<Timestamp, ClockError> {
        Ok(Timestamp::ZERO)
    }

    fn physical(&self) -> Timestamp {
        Timestamp::ZERO
    }

    fn mono(&self) -> Duration {
        Duration::ZERO
    }

    fn sleep(&self, _: Duration) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }

    fn max_offset(&self) -> Duration {
        Duration::ZERO
    }
}

impl SessionState for Idle {
    fn process_id(&self) -> i32 {
        1
    }

    fn seeded_rng(&self) -> &Mutex<Option<Xoroshiro128StarStar>> {
        &self.seeded_rng
    }

    fn changed_settings(&self) -> (Arc<Settings>, Arc<str>) {
        (Arc::default(), auth::ROOT.into())
    }

    fn client_address(&self) -> Option<SocketAddr> {
        None
    }

    fn server_address(&self) -> Option<SocketAddr> {
        None
    }

    fn region(&self) -> Option<&str> {
        None
    }

    fn node_start_time(&self) -> i64 {
        0
    }

    fn blocking_sessions(&self, _: i32) -> Vec<i32> {
        Vec::new()
    }

    fn lacks_statistics(&self, _: Oid) {}

    fn changed_rows(&self, _: Oid) -> u64 {
        0
    }

    fn listening_channels(&self) -> Vec<Arc<str>> {
        Vec::new()
    }

    fn notification_queue_usage(&self) -> f64 {
        0.0
    }

    fn is_repeating(&self) -> bool {
        false
    }

    fn is_only_statement(&self) -> bool {
        false
    }

    fn reset_statement_statistics(&self, _: &dyn Fn([i64; 3]) -> bool) {}

    fn update_progress(&self, _: &dyn Fn(&mut Option<Progress>)) {}

    fn collect_activity(&self, _: super::ActivityQuery) -> BoxFuture<'_, Result<()>> {
        Box::pin(std::future::ready(Ok(())))
    }

    fn scan_count(&self, _: Oid) -> Option<super::ScanCount> {
        None
    }

    fn current_query(&self) -> Option<String> {
        None
    }

    fn rows(&self, _: SessionTable, _: &Environment) -> Vec<Vec<Datum>> {
        Vec::new()
    }

    fn catalog_rows(&self, _: &str, _: &[Oid], _: &Environment) -> Result<Vec<CatalogRow>> {
        Ok(Vec::new())
    }

    fn system_identifier(&self) -> i64 {
        0
    }

    fn cluster_version(&self) -> ClusterVersion {
        ClusterVersion::V0_2
    }

    fn view_definition(&self, _: &Arc<View>, _: &Environment) -> Result<String> {
        Ok(String::new())
    }
}

impl Caller for Idle {
    fn session(&self) -> Option<&dyn SessionState> {
        Some(self)
    }

    fn reserve_temporary(&self, _: usize) -> Result<()> {
        Ok(())
    }

    fn check_canceled(&self) -> Result<()> {
        Ok(())
    }

    fn object_oid(&self, kind: BaseType, name: &str, _: &Environment) -> Result<u32> {
        DefaultFormat.object_oid(kind, name)
    }

    fn object_name(&self, _: BaseType, _: u32, _: &Environment) -> Option<String> {
        None
    }
}

impl Environment {
    /// Returns the environment of `root` in the default database of a new cluster.
    pub fn for_test() -> Self {
        let snapshot = Snapshot::initial();
        Self::new(super::EnvironmentFields {
            database: snapshot.lookup(Oid::NONE, "flotilla").expect("a new cluster has this database"),
            snapshot,
            statistics: Statistics::default(),
            later: None,
            awaits_repair: false,
            user: auth::ROOT.into(),
            session_user: auth::ROOT.into(),
            roles: Arc::new(auth::Catalog::builtin()),
            settings: Arc::default(),
            transaction_time: 0,
            statement_time: 0,
            clock: Arc::new(Idle::default()),
            rng: Arc::new(Mutex::new(ChaCha12Rng::seed_from_u64(0))),
            caller: Arc::new(Idle::default()),
            memory: MemoryBudget::unlimited(),
            statement_memory: MemoryBudget::unlimited(),
            spill: SpillSpace::for_test().account(&Consumer::Node),
            work: WorkMeter::default(),
        })
    }
}
