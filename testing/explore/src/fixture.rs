//! The cluster and the tables on which schedules run.
//!
//! Each row of `parent` and `child` has a `tag` that identifies it whatever happens to its keys, and a `version` that
//! every update increments. `ledger` holds the work that is done under locks. Each transaction that may write inserts a
//! row into `commits`, which reveals its true outcome.
//!
//! The index of `child` casts `label` to `text`. The sessions of a schedule find a domain of that name first, and may
//! swap the names of `label` and `note`. Neither may change an entry.

use std::time::Duration;

use flotilla_kv::ScanRequest;
use flotilla_sim::{Cluster, Pending, Recorder};
use flotilla_sql_lite::{ConnectOptions, Engine, Session, SqlError, data_span};
use flotilla_types::{Key, keys};

use crate::history::Rows;
use crate::schedule::{ChildIndex, ForeignKey, Layout, Locality, Range, Schedule};

pub(crate) const NODES: u64 = 6;
/// The node that leads all ranges, unless the placement driver runs.
const LEADER: u64 = 3;
/// A seed with the default GC TTL.
const SEED: u64 = 1;
/// Long enough that statements use local limits instead of clock polls.
const WAN_ONE_WAY: Duration = Duration::from_millis(11);
/// The time after a schema change at which its window has closed.
const WINDOW: Duration = Duration::from_secs(6);
/// The virtual time after which a statement counts as hung. SQL retries for up to a minute.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(90);

/// A query in progress, which returns its session.
pub(crate) type Query = Pending<(Session, Result<Recorder, SqlError>)>;

/// A cluster with tables. It is prepared in two stages, each of which many schedules can share.
///
/// Use it under [`flotilla_sim::with_stack`]. Its methods panic if the preparation fails.
pub struct Fixture {
    pub(crate) cluster: Cluster,
    engines: Vec<Engine>,
    sessions: i32,
    /// The first key that is stored in each [`Range`].
    keys: Vec<Key>,
}

impl Fixture {
    /// The number of leading dimensions on which [`Self::with_tables`] depends.
    pub const TABLE_DIMENSIONS: usize = 3;
    /// The number of leading dimensions on which [`Self::add_constraints`] depends.
    pub const CONSTRAINT_DIMENSIONS: usize = 5;

    /// Starts a cluster, and creates and places the tables.
    #[must_use]
    pub fn with_tables(&Schedule { layout, parent, child, .. }: &Schedule) -> Self {
        let settings = [("placement.move_cooldown", "0s"), ("placement.balance_leaders", "false")];
        let mut cluster = match layout {
            Layout::Wan => Cluster::over_regions(SEED, NODES, WAN_ONE_WAY, &settings),
            Layout::RangePerTable | Layout::OneRange => Cluster::over_regions_without_driver(SEED, NODES),
        };
        let engines = (1..=NODES).filter_map(|node| cluster.sql(node).or_else(|| cluster.start_sql(node))).collect();
        let mut this = Self { cluster, engines, sessions: 0, keys: Vec::new() };
        let [parent, child] = [parent, child].map(|locality| match locality {
            Locality::Plain => "",
            Locality::Global => "WITH (locality = 'global')",
            Locality::Homed => "WITH (region_column = 'region')",
        });
        let common = "tag int, region text NOT NULL DEFAULT gateway_region(), version int DEFAULT 0";
        this.prepare("ALTER DATABASE flotilla WITH regions = 'us,eu,asia' survive = 'region'");
        this.prepare(&format!(
            "CREATE DOMAIN code AS int;
             CREATE TABLE parent (id int PRIMARY KEY, code code UNIQUE, {common}) {parent};
             CREATE TABLE child (id int PRIMARY KEY, parent_id int, {common},
                 label varchar DEFAULT 'Label', note varchar DEFAULT 'Note') {child};
             CREATE TABLE ledger (id int PRIMARY KEY, amount int);
             CREATE TABLE commits (session int PRIMARY KEY);
             CREATE DOMAIN public.text AS varchar(1);
             INSERT INTO parent VALUES (1, 1, 1, 'us'), (2, 2, 2, 'us');
             INSERT INTO child VALUES (1, 2, 11, 'us');
             INSERT INTO ledger VALUES (0, 0)"
        ));
        let oids = this.prepare("SELECT 'parent'::regclass::oid, 'child'::regclass::oid, 'ledger'::regclass::oid, 0");
        let spans: Vec<_> = oids[0].iter().map(|oid| data_span(&[oid.parse().expect("an OID")])).collect();
        for span in &spans {
            let scan = ScanRequest { span: span.clone(), reverse: false, rows_max: 1, bytes_max: 1 << 20, at: None };
            let chunk = this.cluster.call(1, TIMEOUT, |router, until| async move { router.scan(scan, until).await });
            this.keys.push(chunk.expect("the scan ends").result.expect("the scan succeeds").rows[0].key.clone());
        }
        match layout {
            Layout::RangePerTable => this.place_by_hand(spans.iter().map(|span| &span.start)),
            Layout::OneRange => this.place_by_hand([&spans[Range::Parent as usize].start]),
            Layout::Wan => this.wait_for_driver(),
        }
        this
    }

    /// Adds the index and the foreign key, and waits until transactions no longer have to check the catalog.
    pub fn add_constraints(&mut self, &Schedule { layout, index, foreign_key, .. }: &Schedule) {
        if index == ChildIndex::Present {
            self.prepare("BEGIN; CREATE INDEX ON child (parent_id, lower(label)); COMMIT");
        }
        let options = match foreign_key {
            ForeignKey::NoAction => Some(""),
            ForeignKey::Cascade => Some("ON DELETE CASCADE ON UPDATE CASCADE"),
            ForeignKey::SetNull => Some("ON DELETE SET NULL ON UPDATE SET NULL"),
            ForeignKey::Deferred => Some("DEFERRABLE INITIALLY DEFERRED"),
            ForeignKey::ToUnique => Some("(code)"),
            ForeignKey::None => None,
        };
        if let Some(options) = options {
            self.prepare(&format!("ALTER TABLE child ADD FOREIGN KEY (parent_id) REFERENCES parent {options}"));
        }
        self.cluster.run_for(WINDOW);
        if layout == Layout::Wan {
            self.wait_for_driver();
        }
        // Every schedule would otherwise spend time on filling the caches of descriptors and ranges.
        for node in 1..=NODES {
            self.query(node, &["TABLE parent; TABLE child; TABLE ledger; TABLE commits"]).expect("the tables exist");
        }
    }

    fn place_by_hand<'a>(&mut self, boundaries: impl IntoIterator<Item = &'a Key>) {
        for key in boundaries {
            assert!(self.cluster.split(key), "cannot split at {key}");
        }
        for key in self.keys.iter().chain(&[Key::MIN, keys::META2, keys::SYSTEM]) {
            assert!(self.cluster.transfer(key, LEADER), "cannot move the leader of {key}");
        }
    }

    fn wait_for_driver(&mut self) {
        let deadline = self.cluster.now() + 4 * TIMEOUT;
        while !self.cluster.placement().is_some_and(|(status, _)| status.settled && status.ranges.violating == 0)
            || self.prepare("SHOW PLACEMENT").iter().any(|row| row.last().is_some_and(|misplaced| misplaced != "0"))
        {
            assert!(self.cluster.now() < deadline, "the placement does not settle");
            self.cluster.run_for(Duration::from_secs(2));
        }
    }

    pub(crate) fn key(&self, range: Range) -> Key {
        self.keys[range as usize].clone()
    }

    /// Opens a session on a node that has never crashed.
    pub(crate) fn connect(&mut self, node: u64, settings: &[(&str, &str)]) -> Result<Session, String> {
        self.sessions += 1;
        let options = ConnectOptions {
            user: "root".to_owned(),
            database: "flotilla".to_owned(),
            process_id: self.sessions,
            settings: settings.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect(),
            ..ConnectOptions::default()
        };
        let engine = self.engines[node as usize - 1].clone();
        let login = self.spawn(node, async move { engine.connect(options).await });
        self.wait(&login).ok_or("a login does not end")?.map_err(|error| format!("a login fails: {error}"))
    }

    /// Starts a query without advancing time.
    pub(crate) fn start(&mut self, node: u64, mut session: Session, sql: String, mut client: Recorder) -> Query {
        self.spawn(node, async move {
            let result = session.simple_query(&sql, &mut client).await;
            (session, result.map(|()| client))
        })
    }

    /// Runs `queries` in a new session, and returns the rows of each, or the first error.
    pub(crate) fn query(&mut self, node: u64, queries: &[&str]) -> Result<Vec<Rows>, String> {
        let (mut session, mut rows) = (self.connect(node, &[])?, Vec::new());
        for sql in queries {
            let query = self.start(node, session, (*sql).to_owned(), Recorder::default());
            let (returned, result) = self.wait(&query).ok_or_else(|| format!("{sql} does not end"))?;
            rows.push(result.map_err(|error| format!("{sql} fails: {error}"))?.rows());
            session = returned;
        }
        Ok(rows)
    }

    /// Runs a query that must succeed.
    pub(crate) fn prepare(&mut self, sql: &str) -> Rows {
        self.query(1, &[sql]).expect("the preparation succeeds").concat()
    }

    fn spawn<T: Send + 'static>(&mut self, node: u64, task: impl Future<Output = T> + Send + 'static) -> Pending<T> {
        let pending = self.cluster.start(node, TIMEOUT, |_, _| async { Ok(task.await) }).expect("the node is up");
        self.cluster.poll_calls();
        pending
    }

    fn wait<T>(&mut self, pending: &Pending<T>) -> Option<T> {
        self.cluster.wait(pending, TIMEOUT)?.result.ok()
    }
}
