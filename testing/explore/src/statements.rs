//! The SQL of each statement and lock, and what its success means for the invariants.

use crate::history::{Constraint, Effect, RowVersion, Step, Table};
use crate::schedule::{Locality, Lock, Statement};

const NEXT_REGION: &str = "region = CASE region WHEN 'us' THEN 'eu' WHEN 'eu' THEN 'asia' ELSE 'us' END";
const LOADED_ROWS: i64 = 4;

fn write(table: Table, sql: &str) -> Step {
    Step::new(format!("{sql} RETURNING {}", table.columns()), Effect::Write(table))
}

fn insert(table: Table, values: &str) -> Step {
    write(table, &format!("INSERT INTO {table} VALUES {values}"))
}

fn update(table: Table, assignments: &str) -> Step {
    write(table, &format!("UPDATE {table} SET version = version + 1{assignments}"))
}

fn delete(table: Table, condition: &str) -> Step {
    Step::new(format!("DELETE FROM {table} WHERE {condition} RETURNING {}", table.columns()), Effect::Delete(table))
}

/// Loads parents from 3 on, and a child of each. An empty table takes the bulk path.
fn load(tag: i64) -> Vec<Step> {
    let rows = |tag: i64| (3..3 + LOADED_ROWS).map(move |id| RowVersion { tag: tag + id, version: 0, key: Some(id) });
    let parents = format!("INSERT INTO parent SELECT i, i, {tag} + i FROM generate_series(3, 2 + {LOADED_ROWS}) i");
    let children = (3..3 + LOADED_ROWS).map(|id| format!("{0}\t{id}\t{0}\n", tag + id)).collect();
    let copy = Step::new("COPY child (id, parent_id, tag) FROM STDIN", Effect::Load(Table::Child, rows(tag).collect()));
    vec![
        Step::new("SET LOCAL write_batch_size = 64; SET LOCAL flotilla.bulk_batch_rows = 2", Effect::None),
        Step::new(parents, Effect::Load(Table::Parent, rows(tag).collect())),
        Step { copy_data: Some(children), ..copy },
    ]
}

impl Statement {
    /// Returns the statement's steps. New rows get tags from `tag` to `tag + 8`.
    pub(crate) fn steps(self, tag: i64, parent: Locality) -> Vec<Step> {
        use Table::{Child, Parent};
        let constrain = |sql: &str, constraint| vec![Step::new(sql, Effect::Constrain(constraint))];
        let index = |how| format!("CREATE UNIQUE INDEX {how}index_{tag} ON child (parent_id)");
        match self {
            Self::Read => vec![
                Step::new(
                    "SELECT c.tag, parent_id, p.id FROM child c LEFT JOIN parent p ON p.id = parent_id",
                    Effect::Join,
                ),
                Step::new("SELECT tag FROM parent WHERE code IN (1, 2, 3)", Effect::Read),
                // A plan that relied on a unique index that is newer than its snapshot would return a duplicate.
                Step::new("SELECT DISTINCT parent_id FROM child WHERE parent_id = 2", Effect::Read),
            ],
            Self::InsertParent => vec![insert(Parent, &format!("(3, 3, {tag})"))],
            Self::UpsertParent => {
                let action = "ON CONFLICT (id) DO UPDATE SET version = parent.version + 1";
                vec![insert(Parent, &format!("(1, 1, {tag}), (3, 3, {}) {action}", tag + 1))]
            }
            Self::UpdateParent => vec![update(Parent, " WHERE code IN (1, 2)")],
            Self::RekeyParent => vec![update(Parent, ", id = id + 1, code = code + 1")],
            Self::MoveParent => vec![update(Parent, &format!(", {NEXT_REGION}"))],
            Self::DeleteParent => vec![delete(Parent, "id = 2")],
            Self::DeleteUnusedParent => {
                vec![delete(Parent, "NOT EXISTS (SELECT FROM child WHERE parent_id = parent.id)")]
            }
            Self::InsertChild => vec![insert(Child, &format!("({tag}, 1, {tag})"))],
            Self::InsertParentAndChild => vec![
                insert(Parent, &format!("(3, 3, {tag}) ON CONFLICT DO NOTHING")),
                insert(Child, &format!("({tag}, 3, {tag})")),
            ],
            Self::RepointChild => vec![update(Child, ", parent_id = 1 WHERE parent_id = 2")],
            Self::MoveChild => vec![update(Child, &format!(", id = id + 1000, {NEXT_REGION}"))],
            Self::DeleteChild => vec![delete(Child, "parent_id = 2")],
            // A table with deferred checks cannot be truncated.
            Self::Truncate => {
                vec![Step::new("SET CONSTRAINTS ALL IMMEDIATE; TRUNCATE parent, child", Effect::Truncate)]
            }
            Self::Load => load(tag),
            Self::TruncateAndLoad => [Self::Truncate.steps(tag, parent), load(tag)].concat(),
            Self::Index => constrain(&index(""), Constraint::OneChildPerParent),
            Self::IndexConcurrently => constrain(&index("CONCURRENTLY "), Constraint::OneChildPerParent),
            Self::AddForeignKey => {
                constrain("ALTER TABLE child ADD FOREIGN KEY (parent_id) REFERENCES parent", Constraint::ForeignKey)
            }
            Self::AddCheck => constrain("ALTER TABLE parent ADD CHECK (id <> 3)", Constraint::NoThirdParent),
            Self::ConstrainDomain => constrain("ALTER DOMAIN code ADD CHECK (VALUE <> 3)", Constraint::NoThirdParent),
            Self::RetypeParent => {
                let key = "USING CASE id WHEN 1 THEN 9 ELSE id END";
                let version = "version TYPE bigint USING version + 1";
                let change = format!("ALTER id TYPE bigint {key}, ALTER code TYPE code {key}, ALTER {version}");
                vec![
                    Step::new(format!("SET CONSTRAINTS ALL IMMEDIATE; ALTER TABLE parent {change}"), Effect::None),
                    Step::new(format!("SELECT {} FROM parent", Parent.columns()), Effect::Write(Parent)),
                ]
            }
            Self::Rewrite => {
                vec![Step::new(format!("ALTER TABLE parent ADD column_{tag} float DEFAULT random()"), Effect::None)]
            }
            Self::SwapNames => {
                let renames = ["label TO spare", "note TO label", "spare TO note"];
                vec![Step::new(renames.map(|it| format!("ALTER TABLE child RENAME {it}")).join("; "), Effect::None)]
            }
            Self::ChangeLocality => {
                let change = match parent {
                    Locality::Plain => "SET (locality = 'global')",
                    Locality::Global => "SET (locality = 'regional')",
                    Locality::Homed => "RESET (region_column)",
                };
                vec![Step::new(format!("ALTER TABLE parent {change}"), Effect::None)]
            }
        }
    }

    /// Returns whether the statement may change a descriptor. Those statements are declared last.
    pub(crate) const fn changes_schema(self) -> bool {
        self as usize >= Self::Truncate as usize
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Object {
    Row,
    Table,
    Advisory,
}

/// A line of a table of conflicts in the PostgreSQL manual, "Explicit Locking".
struct Mode {
    object: Object,
    sql: &'static str,
    column: usize,
    /// Has an `X` in the column of each conflicting mode.
    conflicts: &'static str,
}

impl Lock {
    const fn mode(self) -> Option<Mode> {
        let (object, column, conflicts, sql) = match self {
            Self::None => return None,
            Self::RowKeyShare => (Object::Row, 0, "...X", "KEY SHARE"),
            Self::RowShare => (Object::Row, 1, "..XX", "SHARE"),
            Self::RowNoKeyUpdate => (Object::Row, 2, ".XXX", "NO KEY UPDATE"),
            Self::RowUpdate => (Object::Row, 3, "XXXX", "UPDATE"),
            Self::TableAccessShare => (Object::Table, 0, ".......X", "ACCESS SHARE"),
            Self::TableRowShare => (Object::Table, 1, "......XX", "ROW SHARE"),
            Self::TableRowExclusive | Self::TableImplicit => (Object::Table, 2, "....XXXX", "ROW EXCLUSIVE"),
            Self::TableShareUpdateExclusive => (Object::Table, 3, "...XXXXX", "SHARE UPDATE EXCLUSIVE"),
            Self::TableShare => (Object::Table, 4, "..XX.XXX", "SHARE"),
            Self::TableShareRowExclusive => (Object::Table, 5, "..XXXXXX", "SHARE ROW EXCLUSIVE"),
            Self::TableExclusive => (Object::Table, 6, ".XXXXXXX", "EXCLUSIVE"),
            Self::TableAccessExclusive => (Object::Table, 7, "XXXXXXXX", "ACCESS EXCLUSIVE"),
            Self::AdvisoryXactShared => (Object::Advisory, 0, ".X", "xact_lock_shared"),
            Self::AdvisorySessionShared => (Object::Advisory, 0, ".X", "lock_shared"),
            Self::AdvisoryXact => (Object::Advisory, 1, "XX", "xact_lock"),
            Self::AdvisorySession => (Object::Advisory, 1, "XX", "lock"),
        };
        Some(Mode { object, sql, column, conflicts })
    }

    /// Returns the step that takes the lock. A new row gets the tag `tag + 9`.
    pub(crate) fn step(self, tag: i64) -> Option<Step> {
        let Mode { object, sql, .. } = self.mode()?;
        let step = match object {
            _ if self == Self::TableImplicit => insert(Table::Parent, &format!("({0}, {0}, {0})", tag + 9)),
            Object::Row => Step::new(format!("SELECT id FROM parent WHERE id = 2 FOR {sql}"), Effect::Read),
            Object::Table => Step::new(format!("LOCK TABLE parent IN {sql} MODE"), Effect::None),
            Object::Advisory => Step::new(format!("SELECT pg_advisory_{sql}(1)"), Effect::None),
        };
        Some(Step { takes_lock: true, ..step })
    }

    pub(crate) fn conflicts_with(self, other: Self) -> bool {
        let modes = self.mode().zip(other.mode());
        modes.is_some_and(|(own, other)| own.object == other.object && own.conflicts.as_bytes()[other.column] == b'X')
    }

    pub(crate) fn is_lock_table(self) -> bool {
        self != Self::TableImplicit && self.mode().is_some_and(|mode| mode.object == Object::Table)
    }

    pub(crate) const fn is_held_by_session(self) -> bool {
        matches!(self, Self::AdvisorySession | Self::AdvisorySessionShared)
    }
}
