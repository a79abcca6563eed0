//! The schema changes: each creates, renames or drops an object of the model, or changes a table in place.

use std::time::Duration;

use flotilla_sql_lite::{SqlError, SqlState};
use rand::RngExt;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;

use super::client::{CONSTRAINT_VIOLATIONS, Client, Form, Script, Step};
use super::constraints::Family;
use super::loads::DEFINITION;
use super::writes::{ACCOUNTS, CHILDREN, INITIAL_BALANCE, PARENTS, add_ledger_row};

/// The start of the name of every object of the model.
pub(super) const PREFIX: &str = "object_";
/// Number of templates that a run uses. With only a few, each is created and dropped several times.
const TEMPLATES_PER_RUN: usize = 6;
/// No schema change starts in the last `IDLE_TIME` of each `CYCLE`, so that the schema change window closes and nodes
/// rely on their caches.
const CYCLE: Duration = Duration::from_secs(20);
const IDLE_TIME: Duration = Duration::from_secs(8);

const UNDEFINED: &[SqlState] = &[SqlState::UNDEFINED_OBJECT, SqlState::UNDEFINED_COLUMN, SqlState::UNDEFINED_TABLE];

/// A constraint on `children` that writers violate unless it exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rule {
    UniqueTag,
    SizeNotNegative,
    SizeNotNull,
    OtherIsParent,
}

impl Rule {
    /// Returns a query for the ids of the children that violate the rule.
    const fn violations(self) -> &'static str {
        match self {
            Self::UniqueTag => "SELECT a.id FROM children a JOIN children b ON a.tag = b.tag AND a.id < b.id",
            Self::SizeNotNegative => "SELECT id FROM children WHERE size < 0",
            Self::SizeNotNull => "SELECT id FROM children WHERE size IS NULL",
            Self::OtherIsParent => "SELECT id FROM children WHERE other NOT IN (SELECT id FROM parents)",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Index,
    UniqueIndex,
    Constraint,
    /// A constraint that is added as `NOT VALID`, and validated by another transaction.
    NotValidConstraint,
    /// A column whose default is the number of the transaction that added it.
    Column,
    /// A copy of the table.
    Table,
}

/// A kind of object that schema changes create and drop.
pub(super) struct Template {
    kind: Kind,
    table: &'static str,
    /// The part of the statement that follows the names. `$` stands for the number of the transaction.
    definition: &'static str,
    pub(super) rule: Option<Rule>,
}

const fn template(kind: Kind, table: &'static str, definition: &'static str, rule: Option<Rule>) -> Template {
    Template { kind, table, definition, rule }
}

const FOREIGN_KEY: &str = "FOREIGN KEY (other) REFERENCES parents";

static TEMPLATES: [Template; 17] = [
    template(Kind::Index, "accounts", "(balance)", None),
    template(Kind::UniqueIndex, "accounts", "(balance DESC, id)", None),
    template(Kind::UniqueIndex, "ledger", "(ticket) INCLUDE (amount)", None),
    template(Kind::Index, "children", "(parent) INCLUDE (size)", None),
    template(Kind::Index, "children", "((tag + 1), other) WHERE size > 2", None),
    template(Kind::UniqueIndex, "children", "(tag)", Some(Rule::UniqueTag)),
    template(Kind::UniqueIndex, "children", "(tag DESC) INCLUDE (writer)", Some(Rule::UniqueTag)),
    template(Kind::Constraint, "children", "UNIQUE (tag)", Some(Rule::UniqueTag)),
    template(Kind::Constraint, "children", "CHECK (size >= 0)", Some(Rule::SizeNotNegative)),
    template(Kind::NotValidConstraint, "children", "CHECK (size >= 0)", Some(Rule::SizeNotNegative)),
    template(Kind::Constraint, "children", FOREIGN_KEY, Some(Rule::OtherIsParent)),
    template(Kind::NotValidConstraint, "children", FOREIGN_KEY, Some(Rule::OtherIsParent)),
    template(Kind::Column, "accounts", "int NOT NULL DEFAULT $", None),
    template(Kind::Column, "children", "int DEFAULT $", None),
    // A volatile default makes the statement rewrite the table.
    template(Kind::Column, "ledger", "int DEFAULT $ + floor(random())::int", None),
    template(Kind::Column, "parents", "int DEFAULT $ + floor(random())::int", None),
    template(Kind::Table, "accounts", "", None),
];

impl Template {
    fn create(&self, name: &str, value: i64) -> String {
        let (table, definition) = (self.table, self.definition.replace('$', &value.to_string()));
        match self.kind {
            Kind::Index => format!("CREATE INDEX {name} ON {table} {definition}"),
            Kind::UniqueIndex => format!("CREATE UNIQUE INDEX {name} ON {table} {definition}"),
            Kind::Constraint => format!("ALTER TABLE {table} ADD CONSTRAINT {name} {definition}"),
            Kind::NotValidConstraint => format!("ALTER TABLE {table} ADD CONSTRAINT {name} {definition} NOT VALID"),
            Kind::Column => format!("ALTER TABLE {table} ADD COLUMN {name} {definition}"),
            Kind::Table => format!("CREATE TABLE {name} AS SELECT id, balance FROM {table}"),
        }
    }

    /// Returns a statement that follows the creation in a transaction of its own.
    fn follow_up(&self, name: &str) -> Option<String> {
        match self.kind {
            Kind::NotValidConstraint => Some(format!("ALTER TABLE {} VALIDATE CONSTRAINT {name}", self.table)),
            // The model does not track this index, which is dropped with its column.
            Kind::Column => Some(format!("CREATE INDEX ON {} ({name})", self.table)),
            _ => None,
        }
    }

    fn rename(&self, old: &str, new: &str) -> String {
        let table = self.table;
        match self.kind {
            Kind::Index | Kind::UniqueIndex => format!("ALTER INDEX {old} RENAME TO {new}"),
            Kind::Constraint | Kind::NotValidConstraint => {
                format!("ALTER TABLE {table} RENAME CONSTRAINT {old} TO {new}")
            }
            Kind::Column => format!("ALTER TABLE {table} RENAME COLUMN {old} TO {new}"),
            Kind::Table => format!("ALTER TABLE {old} RENAME TO {new}"),
        }
    }

    fn remove(&self, name: &str) -> String {
        let table = self.table;
        match self.kind {
            Kind::Index | Kind::UniqueIndex => format!("DROP INDEX {name}"),
            Kind::Constraint | Kind::NotValidConstraint => format!("ALTER TABLE {table} DROP CONSTRAINT {name}"),
            Kind::Column => format!("ALTER TABLE {table} DROP COLUMN {name}"),
            Kind::Table => format!("DROP TABLE {name}"),
        }
    }
}

pub(super) fn draw_templates(random: &mut ChaCha8Rng) -> Vec<&'static Template> {
    TEMPLATES.sample(random, TEMPLATES_PER_RUN).collect()
}

/// Creates and fills the tables in one transaction, unless an earlier attempt has done so.
pub(super) async fn create_tables(client: &mut Client) -> Result<(), SqlError> {
    if client.shared().has_tables {
        return Ok(());
    }
    let has_regions = client.shared().has_regions;
    if has_regions {
        // This is rejected while a store is being replaced, and the next session tries again.
        let expected = [SqlState::STATEMENT_COMPLETION_UNKNOWN, SqlState::INVALID_PARAMETER_VALUE];
        client.query("ALTER DATABASE flotilla WITH regions = 'us,eu,asia' survive = 'region'", &expected).await?;
    }
    let cache = if client.random.random_bool(0.3) { 5 } else { 1 };
    let families = client.shared().families.iter().map(Family::definition).collect::<Vec<_>>().join("; ");
    let sql = format!(
        "CREATE SEQUENCE tickets CACHE {cache}; \
         CREATE TABLE accounts (id int PRIMARY KEY, balance int NOT NULL); \
         CREATE TABLE ledger (id int PRIMARY KEY, source int, target int, amount int, \
             ticket bigint DEFAULT nextval('tickets')); \
         CREATE TABLE parents (id int PRIMARY KEY, code int UNIQUE); \
         CREATE TABLE children (id int PRIMARY KEY, parent int REFERENCES parents ON DELETE CASCADE, other int, \
             tag int, size int, writer int); \
         INSERT INTO accounts SELECT generate_series(1, {ACCOUNTS}), {INITIAL_BALANCE}; \
         INSERT INTO parents SELECT n, n FROM generate_series(1, {PARENTS}) n; \
         {families}; {DEFINITION}"
    );
    match client.query(&sql, &[SqlState::DUPLICATE_TABLE, SqlState::STATEMENT_COMPLETION_UNKNOWN]).await {
        Err(error) if error.state != SqlState::DUPLICATE_TABLE => return Err(error),
        _ => client.shared().has_tables = true,
    }
    Ok(())
}

/// Waits until the next schema change may start.
pub(super) async fn pause(client: &mut Client) {
    client.pause(600).await;
    let remaining = CYCLE - Duration::from_secs_f64(client.now().as_secs_f64() % CYCLE.as_secs_f64());
    if remaining <= IDLE_TIME {
        client.router().clock().sleep(remaining).await;
    }
}

/// Runs one random schema change.
pub(super) async fn run_one(client: &mut Client) -> Result<(), SqlError> {
    match client.random.random_range(0..100) {
        0..66 => change_object(client).await,
        66..70 => analyze(client).await,
        70..80 => change_type(client).await,
        80..88 => change_not_null(client).await,
        88..92 => truncate(client).await,
        _ => split(client).await,
    }
}

/// Returns a script for a change to `table`. A change to `children` may find rows that violate a constraint.
fn new_script(client: &mut Client, table: &str) -> Script {
    client.new_script(if table == "children" { CONSTRAINT_VIOLATIONS } else { &[] })
}

/// Adds `change`, and sometimes a write, to a script and runs it. Returns whether it committed.
async fn run(client: &mut Client, mut script: Script, change: String, counter: &'static str) -> Result<bool, SqlError> {
    if script.form != Form::Implicit && client.random.random_bool(0.1) {
        const MODES: [&str; 4] = ["SHARE UPDATE EXCLUSIVE", "SHARE", "EXCLUSIVE", "ACCESS EXCLUSIVE"];
        let mode = MODES[client.random.random_range(0..MODES.len())];
        script.steps.push(Step::Run(format!("LOCK accounts IN {mode} MODE")));
    }
    script.steps.push(Step::Run(change));
    if script.form != Form::Implicit && client.random.random_bool(0.3) {
        add_ledger_row(client, &mut script);
    }
    let is_committed = client.run(&script).await?;
    if is_committed {
        client.count("SQL schema changes committed");
        client.count(counter);
    } else {
        client.count("SQL schema changes rolled back");
    }
    client.shared().wants_audit = true;
    Ok(is_committed)
}

/// Sometimes adds `CONCURRENTLY` to a statement that creates or drops an index in a transaction of its own.
fn sometimes_concurrently(client: &mut Client, script: &Script, sql: String) -> String {
    let is_possible = script.form == Form::Implicit && !sql.starts_with("ALTER");
    if is_possible && client.random.random_bool(0.5) { sql.replacen(" INDEX ", " INDEX CONCURRENTLY ", 1) } else { sql }
}

/// Runs a script that rolls `change` back to a savepoint, and then writes. The model does not learn of the change.
async fn run_and_undo(client: &mut Client, mut script: Script, change: String) -> Result<(), SqlError> {
    script.steps.push(Step::Undo(change));
    add_ledger_row(client, &mut script);
    client.run(&script).await?;
    client.count("SQL schema changes rolled back");
    Ok(())
}

/// Deletes the rows that violate `rule`, in `script` or in a transaction before it. Writers soon add new ones.
async fn delete_violations(client: &mut Client, script: &mut Script, rule: Rule) -> Result<(), SqlError> {
    let delete = format!("DELETE FROM children WHERE id IN ({})", rule.violations());
    if script.form != Form::Implicit && client.random.random_bool(0.3) {
        script.steps.push(Step::Run(delete));
        return Ok(());
    }
    client.query(&delete, &[SqlState::STATEMENT_COMPLETION_UNKNOWN]).await.map(drop)
}

async fn change_object(client: &mut Client) -> Result<(), SqlError> {
    let templates = client.shared().templates.clone();
    let template = *templates.choose(&mut client.random).expect("a run has templates");
    let found = client.shared().model.find(template);
    let Some((name, is_acknowledged)) = found else { return create(client, template).await };
    let (began, script) = (client.now(), client.new_script(UNDEFINED));
    let (id, new_name) = (script.id, format!("{PREFIX}{}", script.id));
    // An index that is still being built may disappear, so its new name would prove nothing.
    let renames = is_acknowledged && client.random.random_bool(0.25);
    let sql = if renames { template.rename(&name, &new_name) } else { template.remove(&name) };
    if client.random.random_bool(0.1) {
        return run_and_undo(client, script, sql).await;
    }
    {
        let model = &mut client.shared().model;
        model.removes(id, &name);
        if let Some(value) = model.object(&name).map(|object| object.value).filter(|_| renames) {
            model.creates(id, &new_name, template, value);
        }
    }
    let sql = sometimes_concurrently(client, &script, sql);
    let result = run(client, script, sql, if renames { "SQL renames" } else { "SQL drops" }).await;
    if result.as_ref().is_err_and(|error| UNDEFINED.contains(&error.state)) {
        let checked = client.shared().model.check_missing(&name, began);
        client.verify(checked);
    }
    result.map(drop)
}

async fn create(client: &mut Client, template: &'static Template) -> Result<(), SqlError> {
    let mut script = new_script(client, template.table);
    let is_index = matches!(template.kind, Kind::Index | Kind::UniqueIndex);
    if is_index && client.random.random_bool(0.4) {
        script.form = Form::Implicit;
    }
    if let Some(rule) = template.rule {
        delete_violations(client, &mut script, rule).await?;
    }
    let name = format!("{PREFIX}{}", script.id);
    let sql = template.create(&name, script.id);
    if client.random.random_bool(0.1) {
        return run_and_undo(client, script, sql).await;
    }
    client.shared().model.creates(script.id, &name, template, script.id);
    let counter = match template.kind {
        _ if is_index && script.form == Form::Implicit => "SQL indexes created online",
        Kind::Index | Kind::UniqueIndex => "SQL indexes created in a transaction",
        Kind::Constraint | Kind::NotValidConstraint => "SQL constraints added",
        Kind::Column => "SQL columns added",
        Kind::Table => "SQL tables copied",
    };
    let sql = sometimes_concurrently(client, &script, sql);
    if run(client, script, sql, counter).await?
        && let Some(sql) = template.follow_up(&name)
    {
        let mut script = new_script(client, template.table);
        script.expected.extend(UNDEFINED);
        run(client, script, sql, "SQL validations and indexes on new columns").await?;
    }
    Ok(())
}

/// Changes the type of a column. Only the change from `int` to `bigint` does not rewrite the table.
async fn change_type(client: &mut Client) -> Result<(), SqlError> {
    const COLUMNS: [(&str, &str); 4] =
        [("accounts", "balance"), ("ledger", "amount"), ("children", "size"), ("children", "tag")];
    let (table, column) = COLUMNS[client.random.random_range(0..COLUMNS.len())];
    let new_type = ["int", "bigint", "numeric"][client.random.random_range(0..3)];
    let (script, sql) = (new_script(client, table), format!("ALTER TABLE {table} ALTER {column} TYPE {new_type}"));
    run(client, script, sql, "SQL type changes").await.map(drop)
}

async fn change_not_null(client: &mut Client) -> Result<(), SqlError> {
    let mut script = new_script(client, "children");
    let action = if client.random.random_bool(0.5) { "SET" } else { "DROP" };
    if action == "SET" {
        delete_violations(client, &mut script, Rule::SizeNotNull).await?;
    }
    let sql = format!("ALTER TABLE children ALTER size {action} NOT NULL");
    run(client, script, sql, "SQL changes of NOT NULL").await.map(drop)
}

async fn truncate(client: &mut Client) -> Result<(), SqlError> {
    let script = client.new_script(&[]);
    client.shared().model.truncates(script.id);
    let sql = if client.random.random_bool(0.7) { "TRUNCATE children" } else { "TRUNCATE parents CASCADE" };
    run(client, script, sql.to_owned(), "SQL truncations").await.map(drop)
}

/// Changes the statistics, and with them the plans, which must not change any result.
async fn analyze(client: &mut Client) -> Result<(), SqlError> {
    let table = ["accounts", "ledger", "parents", "children"][client.random.random_range(0..4)];
    let rows = 10_u64.pow(client.random.random_range(0..8));
    let sql = if client.random.random_bool(0.7) {
        format!("ANALYZE {table}")
    } else {
        format!("ALTER TABLE {table} INJECT STATISTICS '{{\"rows\": {rows}}}'")
    };
    client.query(&sql, &[]).await?;
    client.count("SQL statistics replaced");
    Ok(())
}

async fn split(client: &mut Client) -> Result<(), SqlError> {
    const TABLES: [(&str, i64); 4] =
        [("accounts", ACCOUNTS), ("ledger", 500), ("parents", PARENTS), ("children", CHILDREN)];
    let (table, id_max) = TABLES[client.random.random_range(0..TABLES.len())];
    let sql = format!("ALTER TABLE {table} SPLIT AT VALUES ({})", client.random.random_range(1..=id_max));
    client.query(&sql, &[SqlState::STATEMENT_COMPLETION_UNKNOWN]).await?;
    client.count("SQL splits");
    Ok(())
}
