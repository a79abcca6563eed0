//! The transactions of the writers: transfers, changes to parents and children, `nextval`, and reads of the total.

use flotilla_sql_lite::{SqlError, SqlState};
use rand::RngExt;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;

use super::client::{CONSTRAINT_VIOLATIONS, Client, Script, Step};
use super::model::TxnId;

/// The ids of each table start at 1, and end with these.
pub(super) const ACCOUNTS: i64 = 24;
pub(super) const PARENTS: i64 = 10;
pub(super) const CHILDREN: i64 = 60;
pub(super) const INITIAL_BALANCE: i64 = 100;
/// Probability that a child violates one of the constraints that schema changes add, for each of them.
const VIOLATION_PROBABILITY: f64 = 0.12;

/// Runs a random number of transactions in one session, whose prepared statement outlives schema changes.
pub(super) async fn run_several(client: &mut Client) -> Result<(), SqlError> {
    client.query("PREPARE credit (int, int) AS UPDATE accounts SET balance = balance + $2 WHERE id = $1", &[]).await?;
    for _ in 0..client.random.random_range(1..20) {
        // The client has reported any unexpected error, and the session must stay usable after the others.
        let _ = match client.random.random_range(0..100) {
            0..40 => transfer(client).await,
            40..85 => change_parents_and_children(client).await,
            85..90 => draw_tickets(client).await,
            90..92 => draw_many_tickets(client).await,
            _ => read_total(client).await,
        };
        client.pause(150).await;
        if client.is_ending() {
            break;
        }
    }
    Ok(())
}

fn insert_into_ledger(id: TxnId, source: i64, target: i64, amount: i64) -> String {
    format!("INSERT INTO ledger (id, source, target, amount) VALUES ({id}, {source}, {target}, {amount})")
}

/// Adds a ledger row without an amount, by which audits see whether the transaction committed.
pub(super) fn add_ledger_row(client: &Client, script: &mut Script) {
    client.shared().model.writes_ledger(script.id);
    script.steps.push(Step::Run(insert_into_ledger(script.id, 1, 1, 0)));
}

async fn run_counted(client: &mut Client, script: &Script) -> Result<(), SqlError> {
    if client.run(script).await? {
        client.count("SQL transactions committed");
    }
    Ok(())
}

async fn transfer(client: &mut Client) -> Result<(), SqlError> {
    let mut script = client.new_script(&[]);
    client.shared().model.writes_ledger(script.id);
    let (random, id) = (&mut client.random, script.id);
    let source = random.random_range(1..=ACCOUNTS);
    let (target, amount) = ((source + random.random_range(0..ACCOUNTS - 1)) % ACCOUNTS + 1, random.random_range(1..20));
    let insert = insert_into_ledger(id, source, target, amount);
    script.steps = if random.random_bool(0.25) {
        // The other accounts get their balance written again, and the join yields each row twice.
        let rows = match random.random_bool(0.25) {
            true => "FROM generate_series(1, 2)".to_owned(),
            false => format!("WHERE id IN ({source}, {target})"),
        };
        vec![Step::Run(format!(
            "WITH moved AS (UPDATE accounts SET balance = balance + CASE id WHEN {source} THEN -{amount} \
             WHEN {target} THEN {amount} ELSE 0 END {rows}) {insert}"
        ))]
    } else {
        vec![add_to(random, source, -amount), add_to(random, target, amount), Step::Run(insert)]
    };
    if random.random_bool(0.1) {
        // A concurrent update loses its amount unless it follows the row to the other key and back.
        let negate = |id: i64| format!("UPDATE accounts SET id = -id WHERE id = {id}");
        script.steps.push(Step::Run(format!("{}; {}", negate(source), negate(-source))));
    }
    if random.random_bool(0.04) {
        // Each row takes the key, and often the index entries, of another one that a later batch moves away.
        let reverse = format!("UPDATE accounts SET id = {ACCOUNTS} + 1 - id");
        script.steps.push(match random.random_range(0..3) {
            0 => Step::Run("UPDATE accounts SET id = id + 1; UPDATE accounts SET id = id - 1".to_owned()),
            1 => Step::Run(format!("{reverse}; {reverse}")),
            _ => Step::Undo(reverse),
        });
    }
    if random.random_bool(0.15) {
        script.steps.push(Step::Undo(format!("UPDATE accounts SET balance = balance + 1000 WHERE id = {source}")));
        script.steps.push(Step::Undo(insert_into_ledger(-id, source, target, amount)));
    }
    script.steps.shuffle(random);
    run_counted(client, &script).await
}

fn add_to(random: &mut ChaCha8Rng, account: i64, amount: i64) -> Step {
    Step::Run(match random.random_range(0..7) {
        0 => return Step::LockAndAdd { account, amount },
        1 => format!("EXECUTE credit ({account}, {amount})"),
        2 => format!(
            "INSERT INTO accounts (id, balance) VALUES ({account}, {amount}) \
             ON CONFLICT (id) DO UPDATE SET balance = accounts.balance + excluded.balance"
        ),
        // These read the row before they lock it, so READ COMMITTED has to check it again.
        3 => format!(
            "UPDATE accounts SET balance = balance + v.amount FROM (VALUES ({account}, {amount})) v (account, amount) \
             WHERE id = v.account"
        ),
        4 => format!("UPDATE accounts SET balance = balance + {amount} WHERE id BETWEEN {account} AND {account}"),
        _ => format!("UPDATE accounts SET balance = balance + {amount} WHERE id = {account}"),
    })
}

async fn change_parents_and_children(client: &mut Client) -> Result<(), SqlError> {
    let mut script = client.new_script(CONSTRAINT_VIOLATIONS);
    let random = &mut client.random;
    for _ in 0..random.random_range(1..=2) {
        script.steps.push(match random.random_range(0..10) {
            0 => Step::Undo(change_child(random, -script.id)),
            1..4 => Step::Run(change_parent(random)),
            _ => Step::Run(change_child(random, script.id)),
        });
    }
    if random.random_bool(0.7) {
        add_ledger_row(client, &mut script);
    }
    run_counted(client, &script).await
}

fn change_parent(random: &mut ChaCha8Rng) -> String {
    let (id, code) = (random.random_range(1..=PARENTS), random.random_range(1..=3 * PARENTS));
    match random.random_range(0..10) {
        0 => format!("DELETE FROM parents WHERE id = {id}"),
        1 => format!("DELETE FROM parents WHERE id BETWEEN {id} AND {id} + 1"),
        2 => format!("UPDATE parents SET code = {code} WHERE id = {id}"),
        3 => format!("INSERT INTO parents (id, code) VALUES ({id}, {code})"),
        _ => format!("INSERT INTO parents (id, code) VALUES ({id}, {code}) ON CONFLICT DO NOTHING"),
    }
}

fn change_child(random: &mut ChaCha8Rng, writer: TxnId) -> String {
    let id = random.random_range(1..=CHILDREN);
    let [parent, other] = [(); 2].map(|()| match random.random_bool(0.4) {
        true => random.random_range(1..=PARENTS).to_string(),
        false => "NULL".to_owned(),
    });
    let tag = if random.random_bool(VIOLATION_PROBABILITY) { random.random_range(1..=CHILDREN) } else { id };
    let size = match random.random_range(0.0..1.0) / VIOLATION_PROBABILITY {
        ..1.0 => "NULL".to_owned(),
        ..2.0 => "-1".to_owned(),
        _ => random.random_range(0..10).to_string(),
    };
    let insert = format!(
        "INSERT INTO children (id, parent, other, tag, size, writer) \
         VALUES ({id}, {parent}, {other}, {tag}, {size}, {writer})"
    );
    let set = format!("SET parent = {parent}, other = {other}, tag = {tag}, size = {size}, writer = {writer}");
    match random.random_range(0..10) {
        0 => format!("DELETE FROM children WHERE tag = {tag}"),
        1 | 2 => format!("UPDATE children {set} WHERE id = {id}"),
        3 | 4 => insert,
        5 => format!(
            "INSERT INTO children (id, parent, other, tag, size, writer) \
             SELECT g, {parent}, {other}, g, {size}, {writer} \
             FROM generate_series({id}, least({id} + 4, {CHILDREN})) g \
             ON CONFLICT (id) DO UPDATE SET parent = {parent}, size = {size}, writer = {writer}"
        ),
        _ => format!("{insert} ON CONFLICT (id) DO UPDATE {set}"),
    }
}

/// Calls `nextval` several times in one statement, which takes a block of values and gives back the rest.
async fn draw_tickets(client: &mut Client) -> Result<(), SqlError> {
    // The pause after the last row lets other sessions take values in the meantime.
    let count = client.random.random_range(1..12);
    let sql = format!("SELECT nextval('tickets'), pg_sleep(g / {count} * 0.2) FROM generate_series(1, {count}) g");
    let rows = client.query(&sql, &[]).await?.rows();
    let checked = client.shared().model.add_tickets(rows.iter().filter_map(|row| row[0].parse().ok()));
    client.verify(checked);
    client.count("SQL calls of nextval checked");
    Ok(())
}

/// Calls `nextval` in so many statements that the leaseholder serves them from memory, and changes the leaseholder in
/// between. Unless the sequence has a cache, each value must be above all that clients have received before.
async fn draw_many_tickets(client: &mut Client) -> Result<(), SqlError> {
    let sql = "SELECT seqrelid, seqcache FROM pg_sequence WHERE seqrelid = 'tickets'::regclass";
    let sequence = client.query(sql, &[]).await?.rows().concat();
    let (oid, is_ordered) = (sequence[0].parse::<u32>().expect("an OID is a number"), sequence[1] == "1");
    for _ in 0..client.random.random_range(20..50) {
        let floor = client.shared().model.ticket_floor().filter(|_| is_ordered);
        let rows = client.query("SELECT nextval('tickets')", &[]).await?.rows();
        let value: i64 = rows[0][0].parse().expect("a ticket is a number");
        let checked = match floor {
            Some(floor) if value <= floor => Err(format!("nextval returned {value} after {floor}")),
            _ => client.shared().model.add_tickets([value].into_iter()),
        };
        client.verify(checked);
        match client.random.random_range(0..100) {
            0..3 => client.transfer_leaders(oid).await,
            3 => client.split_before(oid).await,
            _ => client.pause(10).await,
        }
        if client.is_ending() {
            break;
        }
    }
    client.count("SQL series of nextval checked");
    Ok(())
}

/// Reads the total in one statement, which has one snapshot at every isolation level.
async fn read_total(client: &mut Client) -> Result<(), SqlError> {
    let (clause, expected): (_, &[_]) = match client.random.random_range(0..3) {
        // The table may not have existed yet.
        0 => ("AS OF SYSTEM TIME '-2s'", &[SqlState::UNDEFINED_TABLE, SqlState::INVALID_PARAMETER_VALUE]),
        // An index on the balance serves this condition, if there is one.
        1 => ("WHERE balance BETWEEN -1000000 AND 1000000", &[]),
        _ => ("", &[]),
    };
    let sql = format!("SELECT count(*), sum(balance) FROM accounts {clause}");
    let rows = client.query(&sql, expected).await?.rows();
    let is_right = rows == [[ACCOUNTS.to_string(), (ACCOUNTS * INITIAL_BALANCE).to_string()]];
    client.verify(is_right.then_some(()).ok_or_else(|| format!("{sql} returned {rows:?}")));
    client.count("SQL totals checked");
    Ok(())
}
