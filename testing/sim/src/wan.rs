//! Counts the round trips between regions that SQL statements take (docs/design/sql.md, "Round trips between regions").
//!
//! All regions are equally far apart, and everything else takes almost no time, so the latency of an operation gives
//! the number of round trips on its critical path. The client is in Europe, with its tables. The global tables, the
//! catalog, the system range and the meta ranges are led in the US.

use std::fmt;
use std::time::Duration;

use flotilla_sql_lite::{ConnectOptions, SqlState, data_span};
use flotilla_types::{Key, keys};

use crate::{Cluster, REGIONS, Recorder};

const ONE_WAY: Duration = Duration::from_millis(50);
/// Allowance for the work within a region, in round trips.
const LOCAL_WORK: f64 = 0.3;
const TIMEOUT: Duration = Duration::from_secs(120);
/// A node in the US, and the client's node in Europe.
const REMOTE: u64 = 1;
const GATEWAY: u64 = 2;

/// The databases, each with its survival goal and the number of voters that its tables have at home.
const DATABASES: [(&str, &str, usize); 2] = [("shop", "datacenter", 3), ("bank", "region", 2)];
const SCHEMA: &str = "
    CREATE TABLE currencies (code text PRIMARY KEY) WITH (locality = 'global', home_region = 'us');
    CREATE TABLE invoices (id int PRIMARY KEY) WITH (home_region = 'us');
    CREATE TABLE orders (id serial PRIMARY KEY, currency text REFERENCES currencies, total int);
    CREATE INDEX ON orders (currency);
    CREATE TABLE notes (id serial PRIMARY KEY, body text);
    CREATE TABLE visits (page text)";
const CONTENTS: &str = "
    GRANT SELECT ON currencies, invoices TO app;
    GRANT ALL ON orders TO app;
    GRANT ALL ON SEQUENCE orders_id_seq TO app;
    INSERT INTO currencies VALUES ('EUR');
    INSERT INTO invoices VALUES (1)";

const INSERT: &str = "INSERT INTO orders (currency, total) VALUES ('EUR', 1)";
const UPDATE: &str = "UPDATE orders SET total = total + 1 WHERE id = 1";
const INSERT_THREE: &str = "INSERT INTO orders (currency, total) VALUES ('EUR', 1), ('EUR', 2), ('EUR', 3)";
/// The server cannot hold these rows back, so it cannot repeat the statement.
const LARGE_RESULT: &str = "SELECT repeat(code, 200000) FROM currencies, generate_series(1, 3)";
const CURSOR: [&str; 5] = [
    "SET flotilla.scan_chunk_size = 1",
    "BEGIN ISOLATION LEVEL SERIALIZABLE",
    "DECLARE c CURSOR FOR SELECT * FROM orders",
    "FETCH 2 FROM c",
    "COMMIT",
];
/// The only statement that is expected to fail.
const DENIED: &str = "SELECT * FROM notes";

/// Each operation logs in and runs its statements. The numbers are the round trips in each of [`DATABASES`].
const OPERATIONS: [(&str, &[&str], [u32; 2]); 11] = [
    ("read of local rows", &["SELECT total FROM orders WHERE id = 1"], [0, 0]),
    ("read of a global table", &["SELECT * FROM currencies"], [0, 0]),
    ("stale read of a remote table", &["SELECT * FROM invoices AS OF SYSTEM TIME '-5s'"], [0, 0]),
    ("large result from a global table", &["BEGIN ISOLATION LEVEL READ COMMITTED", LARGE_RESULT, "COMMIT"], [0, 0]),
    ("cursor over local rows", &CURSOR, [0, 0]),
    ("denied request", &[DENIED], [0, 0]),
    ("insert with a serial key and a foreign key", &[INSERT], [0, 1]),
    ("insert of three rows", &[INSERT_THREE], [0, 1]),
    ("SERIALIZABLE block", &["BEGIN ISOLATION LEVEL SERIALIZABLE", INSERT, UPDATE, INSERT, "COMMIT"], [0, 1]),
    ("READ COMMITTED block", &["BEGIN ISOLATION LEVEL READ COMMITTED", INSERT, UPDATE, INSERT, "COMMIT"], [0, 1]),
    // The lock is replicated, and so is its release.
    ("advisory lock and its release", &["SELECT pg_advisory_xact_lock(1)"], [0, 2]),
];
const SITUATIONS: [&str; 3] = ["warm", "idle minute", "after DDL"];

/// Nine nodes in three regions, with the databases `shop` and `bank` in their final placement.
///
/// Use it under [`with_stack`](crate::with_stack).
pub struct RegionalCluster {
    /// The cluster; see [`Cluster::over_regions`].
    pub cluster: Cluster,
    sessions: i32,
}

/// The round trips of each operation, in each database and situation.
#[derive(Debug)]
pub struct WanRoundTrips {
    /// The database, the operation, the expected count, and the count in each of [`SITUATIONS`].
    rows: Vec<(usize, &'static str, u32, Vec<u32>)>,
    /// Describes each count that is not the expected one.
    pub failures: Vec<String>,
}

impl RegionalCluster {
    /// Starts the cluster, creates the tables, and waits until their replicas and leaders have moved.
    ///
    /// # Errors
    /// Fails if a statement fails, or the placement does not settle.
    pub fn start() -> Result<Self, String> {
        let settings = [("placement.move_cooldown", "0s"), ("placement.balance_leaders", "false")];
        let mut this = Self { cluster: Cluster::over_regions(1, 9, ONE_WAY, &settings), sessions: 0 };
        this.run(GATEWAY, "root", "flotilla", &["CREATE USER app"])?;
        let mut homes = Vec::new();
        for (name, goal, voters) in DATABASES {
            let create = format!("CREATE DATABASE {name} WITH regions = 'eu,us,asia' survive = '{goal}'");
            this.run(REMOTE, "root", "flotilla", &[&create])?;
            this.run(GATEWAY, "root", name, &[SCHEMA, CONTENTS])?;
            let database = format!("SELECT oid FROM pg_database WHERE datname = '{name}'");
            let relations = ["orders", "orders_id_seq", "notes", "notes_id_seq", "currencies", "invoices"];
            let queries = relations.map(|relation| format!("SELECT '{relation}'::regclass::oid"));
            for (query, home) in [database].iter().chain(&queries).zip(["eu", "eu", "eu", "eu", "eu", "us", "us"]) {
                let (rows, _) = this.run(GATEWAY, "root", name, &[query])?;
                let id = rows.concat().concat().parse().map_err(|_| format!("{query} returned {rows:?}"))?;
                homes.push((data_span(&[id]).start, home, voters));
            }
        }
        this.settle(&homes)?;
        for key in [Key::MIN, keys::META2, keys::SYSTEM, data_span(&[0]).start] {
            let is_remote = |cluster: &Cluster| cluster.leader(&key).is_some_and(|store| region_of(store) == "us");
            let mut stores = (1..=9).filter(|store| region_of(*store) == "us");
            if !is_remote(&this.cluster) && !stores.any(|store| this.cluster.transfer(&key, store)) {
                return Err(format!("cannot move the leader of {key} to the US"));
            }
        }
        // The new leaders grant their read leases, and the last schema change window closes.
        this.cluster.run_for(Duration::from_secs(6));
        Ok(this)
    }

    /// Waits until the driver is idle, and the range of each key has its leader and that many voters in the region.
    fn settle(&mut self, homes: &[(Key, &str, usize)]) -> Result<(), String> {
        let mut pending = String::new();
        for _ in 0..150 {
            self.cluster.run_for(Duration::from_secs(2));
            let misplaced = homes.iter().find(|(key, home, voters)| {
                !self.cluster.replicas(key).iter().any(|status| {
                    let at_home = status.descriptor.voters_incoming().filter(|it| region_of(it.store.0) == *home);
                    status.leads
                        && status.leader.is_some_and(|store| region_of(store.0) == *home)
                        && at_home.count() >= *voters
                })
            });
            let status = self.cluster.placement().map(|(status, _)| status);
            if misplaced.is_none() && status.as_ref().is_some_and(|it| it.settled && it.ranges.violating == 0) {
                return Ok(());
            }
            pending = format!("{misplaced:?} is misplaced, and the driver reports {status:?}");
        }
        Err(format!("the placement does not settle: {pending}"))
    }

    /// Logs in on `node`, and runs each of `statements` as a query. Returns the rows of the last one, and the time that
    /// it all took.
    ///
    /// # Errors
    /// Fails with the first error, or if the statements do not end.
    pub fn run(
        &mut self,
        node: u64,
        user: &str,
        database: &str,
        statements: &[&str],
    ) -> Result<(Vec<Vec<String>>, Duration), String> {
        self.sessions += 1;
        let (user, database, process_id) = (user.to_owned(), database.to_owned(), self.sessions);
        let options = ConnectOptions { user, database, process_id, ..ConnectOptions::default() };
        let engine = self.cluster.sql(node).ok_or("the node is down")?;
        let texts: Vec<String> = statements.iter().map(|text| (*text).to_owned()).collect();
        let done = self.cluster.call(node, TIMEOUT, move |router, _| async move {
            // The task starts only at the simulator's next event, so it measures the time itself.
            let began = router.clock().mono();
            let session = async {
                let (mut session, mut rows) = (engine.connect(options).await?, Vec::new());
                for text in &texts {
                    let mut client = Recorder::default();
                    match session.simple_query(text, &mut client).await {
                        Err(error) if text != DENIED || error.state != SqlState::INSUFFICIENT_PRIVILEGE => {
                            return Err(error);
                        }
                        _ => rows = client.rows(),
                    }
                }
                Ok(rows)
            };
            Ok(session.await.map(|rows| (rows, router.clock().mono().saturating_sub(began))))
        });
        let result = done.and_then(|done| done.result.ok()).ok_or_else(|| format!("{statements:?} did not end"))?;
        result.map_err(|error| format!("{statements:?} failed: {error}"))
    }

    /// Runs all operations in all situations.
    ///
    /// # Errors
    /// Fails if a statement fails.
    pub fn count_round_trips(&mut self) -> Result<WanRoundTrips, String> {
        let operations = (0..DATABASES.len()).flat_map(|database| OPERATIONS.map(|operation| (database, operation)));
        let operations: Vec<_> = operations.collect();
        // This fills the cache of ranges, and makes the sequences reserve values.
        for (database, (_, statements, _)) in &operations {
            self.run(GATEWAY, "app", DATABASES[*database].0, statements)?;
        }
        let rows = operations.iter().map(|(database, (name, _, counts))| (*database, *name, counts[*database], vec![]));
        let mut table = WanRoundTrips { rows: rows.collect(), failures: Vec::new() };
        for situation in SITUATIONS {
            if situation == "idle minute" {
                self.cluster.run_for(Duration::from_secs(60));
            }
            for (row, (database, (name, statements, counts))) in operations.iter().enumerate() {
                if situation == "after DDL" && row % OPERATIONS.len() == 0 {
                    self.change_unrelated_table(*database)?;
                }
                // The previous transaction releases its locks.
                self.cluster.run_for(6 * ONE_WAY);
                self.cluster.take_wan_requests();
                let (_, time) = self.run(GATEWAY, "app", DATABASES[*database].0, statements)?;
                let count = (time.div_duration_f64(2 * ONE_WAY) - LOCAL_WORK).ceil().max(0.0) as u32;
                table.rows[row].3.push(count);
                if count != counts[*database] {
                    let mut sent = self.cluster.take_wan_requests();
                    sent.retain(|(from, _)| from.0 == GATEWAY);
                    let goal = DATABASES[*database].1;
                    table.failures.push(format!("{name}, surviving a {goal}, {situation}: {time:?}; sent {sent:?}"));
                }
            }
        }
        table.failures.extend_from_slice(self.cluster.failures());
        Ok(table)
    }

    /// Opens a new schema change window, which the client's node has not noticed yet, and locks a table in it.
    fn change_unrelated_table(&mut self, number: usize) -> Result<(), String> {
        self.cluster.run_for(Duration::from_secs(7));
        let change = format!("ALTER TABLE notes ADD COLUMN added{number} int");
        self.run(REMOTE, "root", "shop", &[&change])?;
        // The change withdraws its lock request in the background, and a read of the requests would wait for that.
        self.cluster.run_for(6 * ONE_WAY);
        Ok(())
    }
}

fn region_of(store: u64) -> &'static str {
    REGIONS[(store - 1) as usize % REGIONS.len()]
}

impl fmt::Display for WanRoundTrips {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:<44}{:<12}{:>9}", "login, and then", "survives", "expected")?;
        SITUATIONS.iter().try_for_each(|situation| write!(f, "{situation:>13}"))?;
        for (database, name, expected, counts) in &self.rows {
            write!(f, "\n{name:<44}{:<12}{expected:>9}", DATABASES[*database].1)?;
            counts.iter().try_for_each(|count| write!(f, "{count:>13}"))?;
        }
        Ok(())
    }
}
