//! Races between transactions that write both ends of a foreign key, and the same values of a unique index.
//!
//! A *family* is four small tables. The seed chooses the actions of their foreign keys, and which ones are deferred,
//! have an index, or refer to `code` instead of the primary key.
//!
//! ```text
//!  owners (id, code) ◄─┬─ items (id, parent, tag) ◄── notes (id, parent, tag)       `tag` is unique
//!                      └─ parts (id, parent, tag)
//! ```
//!
//! In a cluster with regions, the seed also chooses tables that are homed by row. Each new row gets a random region.
//!
//! In a *race*, three sessions on random nodes each run a transaction, mostly on the same owner. Before it commits, a
//! transaction may transfer or split the ranges of a parent table, which in half of the seeds drops their unreplicated
//! locks. Random faults alone would rarely hit that moment. Between two races, one session checks the constraints and
//! resets the rows, so no later write can repair a violation unnoticed.

use std::collections::BTreeSet;

use flotilla_sql_lite::{SqlError, SqlState};
use rand::RngExt;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;

use super::audit::check_indexes;
use super::client::{CONSTRAINT_VIOLATIONS, Client, Step};

/// Number of sessions in a race.
pub(super) const RACERS: usize = 3;

const TABLES: [&str; 4] = ["owners", "items", "parts", "notes"];
/// Positions in `TABLES`.
const OWNERS: usize = 0;
const ITEMS: usize = 1;
const PARTS: usize = 2;
const NOTES: usize = 3;
const ACTIONS: [&str; 5] = ["NO ACTION", "RESTRICT", "CASCADE", "SET NULL", "SET DEFAULT"];
/// The last column of a table that is homed by row, and the end of its definition.
const REGION_COLUMN: &str = ", region text DEFAULT CASE WHEN random() < 0.4 THEN 'us' WHEN random() < 0.5 THEN 'eu' \
                             ELSE 'asia' END) WITH (region_column = 'region')";

/// The foreign key on the column `parent` of a table.
#[derive(Clone)]
struct ForeignKey {
    child: usize,
    parent: usize,
    /// Whether it refers to `code` instead of `id`.
    is_on_code: bool,
    /// The actions and the deferral, in SQL.
    options: String,
    has_index: bool,
}

/// The tables of one family. Row 0 of `owners` and of `items` never changes: it is the parent for `SET DEFAULT`.
#[derive(Clone)]
pub(super) struct Family {
    /// The suffix of the tables' names.
    number: usize,
    keys: Vec<ForeignKey>,
    /// Whether each of `TABLES` is homed by row.
    is_by_row: [bool; TABLES.len()],
}

/// A row of any table of a family.
#[derive(Debug)]
struct Row {
    table: usize,
    id: i64,
    parent: Option<i64>,
    /// `code` or `tag`.
    value: Option<i64>,
}

impl Family {
    pub(super) fn draw(number: usize, has_regions: bool, random: &mut ChaCha8Rng) -> Self {
        let keys = [(ITEMS, OWNERS), (PARTS, OWNERS), (NOTES, ITEMS)].map(|(child, parent)| {
            let [on_delete, on_update] = [(); 2].map(|()| ACTIONS[random.random_range(0..ACTIONS.len())]);
            let deferral = if random.random_bool(0.2) { " DEFERRABLE INITIALLY DEFERRED" } else { "" };
            let options = format!("ON DELETE {on_delete} ON UPDATE {on_update}{deferral}");
            let is_on_code = parent == OWNERS && random.random_bool(0.25);
            ForeignKey { child, parent, is_on_code, options, has_index: random.random_bool(0.5) }
        });
        Self { number, keys: keys.into(), is_by_row: TABLES.map(|_| has_regions && random.random_bool(0.75)) }
    }

    /// Returns what follows the other columns in the definition of a table.
    const fn end_of_definition(&self, table: usize) -> &'static str {
        if self.is_by_row[table] { REGION_COLUMN } else { ")" }
    }

    fn name(&self, table: usize) -> String {
        format!("{}_{}", TABLES[table], self.number)
    }

    /// Returns whether `code` is unique. Without that index, the deletion of an owner stays in the write buffer.
    fn has_unique_code(&self) -> bool {
        self.keys.iter().any(|key| key.is_on_code)
    }

    /// Returns the statements that create the tables.
    pub(super) fn definition(&self) -> String {
        let (owners, unique) = (self.name(OWNERS), if self.has_unique_code() { " UNIQUE" } else { "" });
        let end = self.end_of_definition(OWNERS);
        let mut statements =
            vec![format!("CREATE TABLE {owners} (id int PRIMARY KEY, code int{unique}, uses int DEFAULT 0{end}")];
        for key in &self.keys {
            let (child, parent) = (self.name(key.child), self.name(key.parent));
            let (column, options) = (if key.is_on_code { "code" } else { "id" }, &key.options);
            statements.push(format!(
                "CREATE TABLE {child} (id int PRIMARY KEY, \
                 parent int DEFAULT 0 REFERENCES {parent} ({column}) {options}, tag int UNIQUE{}",
                self.end_of_definition(key.child)
            ));
            statements.extend(key.has_index.then(|| format!("CREATE INDEX ON {child} (parent)")));
        }
        statements.push(format!("INSERT INTO {owners} VALUES (0, 0), (1, 1)"));
        statements.push(format!("INSERT INTO {} VALUES (0, 0, 0)", self.name(ITEMS)));
        statements.join("; ")
    }

    /// Runs the transaction of one session. The first one writes a child, and the second one changes its parent.
    pub(super) async fn race(&self, client: &mut Client, racer: usize) -> Result<(), SqlError> {
        let mut script = client.new_script(CONSTRAINT_VIOLATIONS);
        let parent = if client.random.random_bool(0.85) { OWNERS } else { ITEMS };
        let rows = client.query(&format!("SELECT '{}'::regclass::oid", self.name(parent)), &[]).await?.rows();
        let parent_oid: u32 = rows[0][0].parse().expect("an oid is a number");
        let random = &mut client.random;
        let writes_child = racer == 0 || (racer > 1 && random.random_bool(0.6));
        // Only SERIALIZABLE takes unreplicated locks, and only READ COMMITTED depends on the locks of others.
        if random.random_bool(0.4) {
            script.level = if writes_child { "serializable" } else { "read committed" };
        }
        script.steps.push(Step::Run(self.draw_statement(random, parent, writes_child)));
        if random.random_bool(0.3) {
            let writes_child = random.random_bool(0.5);
            let sql = self.draw_statement(random, parent, writes_child);
            let step = if random.random_bool(0.4) { Step::Undo(sql) } else { Step::Run(sql) };
            script.steps.insert(random.random_range(0..=1), step);
        }
        if random.random_bool(0.3) {
            // Only the last of these conflicts with the lock that a new child has on its owner.
            let owners = self.name(OWNERS);
            let sql = match ["", "", "KEY SHARE", "SHARE", "NO KEY UPDATE", "UPDATE"][random.random_range(0..6_usize)] {
                "" => format!("UPDATE {owners} SET uses = uses + 1 WHERE id = 1"),
                strength => format!("SELECT FROM {owners} WHERE id > 0 FOR {strength}"),
            };
            script.steps.push(if random.random_bool(0.2) { Step::Undo(sql) } else { Step::Run(sql) });
        }
        if self.is_by_row[parent] && random.random_bool(0.25) {
            let sql = format!("UPDATE {} SET region = DEFAULT WHERE id = 1", self.name(parent));
            script.steps.insert(random.random_range(0..=1), Step::Run(sql));
        }
        if random.random_bool(if writes_child { 0.6 } else { 0.2 }) {
            let splits = random.random_bool(0.04);
            script.steps.push(if splits { Step::SplitBefore(parent_oid) } else { Step::TransferLeaders(parent_oid) });
            script.steps.push(Step::Pause { max_ms: 200 });
        }
        client.pause(if racer == 0 { 10 } else { 80 }).await;
        if client.run(&script).await? {
            client.count("SQL constraint races committed");
            if self.is_by_row[parent] {
                client.count("SQL races committed on tables homed by row");
            }
        }
        Ok(())
    }

    /// Returns a statement that changes the table `parent` or, with `writes_child`, one of its child tables.
    fn draw_statement(&self, random: &mut ChaCha8Rng, parent: usize, writes_child: bool) -> String {
        let (key, other) = if random.random_bool(0.9) { (1, 2) } else { (2, 1) };
        if !writes_child {
            let (table, column) = (self.name(parent), if parent == OWNERS { "code" } else { "tag" });
            return match random.random_range(0..10) {
                0 => format!("INSERT INTO {table} (id, {column}) VALUES ({other}, {})", random.random_range(1..=2)),
                1 => format!("UPDATE {table} SET {column} = {other} WHERE id = {key}"),
                2 | 3 => format!("UPDATE {table} SET id = {other} WHERE id = {key}"),
                4 => format!("UPDATE {table} SET id = {other}, {column} = {other} WHERE id = {key}"),
                _ => format!("DELETE FROM {table} WHERE id = {key}"),
            };
        }
        let keys: Vec<_> = self.keys.iter().filter(|it| it.parent == parent).collect();
        let table = self.name(keys.choose(random).expect("a parent table has a child table").child);
        let (id, tag) = (random.random_range(1..=3), random.random_range(1..=3));
        let insert = format!("INSERT INTO {table} VALUES ({id}, {key}, {tag})");
        match random.random_range(0..12) {
            0 => format!("UPDATE {table} SET parent = {key} WHERE id > 0"),
            1 => format!("UPDATE {table} SET id = {id}, tag = {tag} WHERE id = 1"),
            2 => format!("DELETE FROM {table} WHERE id = 1"),
            3 => format!("{insert} ON CONFLICT DO NOTHING"),
            6 => format!("{insert} ON CONFLICT (tag) DO UPDATE SET parent = {key}"),
            7 => format!("UPDATE {table} SET id = id + 3 WHERE id > 0"),
            4 | 5 => format!("{insert} ON CONFLICT (id) DO UPDATE SET parent = {key}, tag = {tag}"),
            _ => insert,
        }
    }

    /// Checks the result of the last race, and restores the rows for the next one.
    pub(super) async fn prepare(&self, client: &mut Client) -> Result<(), SqlError> {
        self.check_constraints(client).await?;
        if client.random.random_bool(0.25) {
            let table = self.name(client.random.random_range(0..TABLES.len()));
            check_indexes(client, &table).await?;
        }
        let delete = |table| format!("DELETE FROM {} WHERE id > 0", self.name(table));
        let mut statements = Vec::from([NOTES, PARTS, ITEMS, OWNERS].map(delete));
        statements.push(format!("INSERT INTO {} VALUES (1, 1)", self.name(OWNERS)));
        if client.random.random_bool(0.5) {
            statements.push(format!(
                "INSERT INTO {} VALUES (1, {}, 1)",
                self.name(ITEMS),
                client.random.random_range(0..=1)
            ));
            let has_note = client.random.random_bool(0.4);
            statements.extend(has_note.then(|| format!("INSERT INTO {} VALUES (1, 1, 1)", self.name(NOTES))));
        }
        // A transaction of the last race may still commit, if its outcome was unknown.
        let expected = [CONSTRAINT_VIOLATIONS, &[SqlState::STATEMENT_COMPLETION_UNKNOWN]].concat();
        client.query(&statements.join("; "), &expected).await.map(drop)
    }

    /// Checks the constraints and all indexes.
    pub(super) async fn audit(&self, client: &mut Client) -> Result<(), SqlError> {
        for table in 0..TABLES.len() {
            check_indexes(client, &self.name(table)).await?;
        }
        self.check_constraints(client).await
    }

    /// Reads all tables in one statement, which has one snapshot at every isolation level, and checks them.
    async fn check_constraints(&self, client: &mut Client) -> Result<(), SqlError> {
        let mut query = format!("SELECT {OWNERS}, id, 0, code FROM {}", self.name(OWNERS));
        for table in [ITEMS, PARTS, NOTES] {
            query += &format!(" UNION ALL SELECT {table}, id, parent, tag FROM {}", self.name(table));
        }
        let parse = |row: Vec<String>| Row {
            table: row[0].parse().expect("the query returns the position of the table"),
            id: row[1].parse().expect("a primary key is not NULL"),
            parent: row[2].parse().ok(),
            value: row[3].parse().ok(),
        };
        let rows: Vec<_> = client.query(&query, &[]).await?.rows().into_iter().map(parse).collect();
        client.verify(self.check(&rows).map_err(|violation| format!("{violation}: {rows:?} in {}", self.definition())));
        client.count("SQL constraint audits");
        Ok(())
    }

    fn check(&self, rows: &[Row]) -> Result<(), String> {
        let (mut ids, mut values) = (BTreeSet::new(), BTreeSet::new());
        if let Some(row) = rows.iter().find(|row| !ids.insert((row.table, row.id))) {
            return Err(format!("the primary key of {} is violated", self.name(row.table)));
        }
        for row in rows.iter().filter(|row| row.table != OWNERS || self.has_unique_code()) {
            if row.value.is_some() && !values.insert((row.table, row.value)) {
                return Err(format!("the unique constraint of {} is violated", self.name(row.table)));
            }
        }
        for key in &self.keys {
            let referenced = |row: &Row| if key.is_on_code { row.value } else { Some(row.id) };
            let parents: BTreeSet<_> =
                rows.iter().filter(|row| row.table == key.parent).filter_map(referenced).collect();
            if rows
                .iter()
                .filter(|row| row.table == key.child)
                .filter_map(|row| row.parent)
                .any(|it| !parents.contains(&it))
            {
                return Err(format!("the foreign key of {} is violated", self.name(key.child)));
            }
        }
        Ok(())
    }
}
