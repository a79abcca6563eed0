//! Statements that multiply a value or an expression, from the grammar in `multipliers.txt`.
//!
//! Whenever the allocator reaches a new peak, the test compares it with what the three nodes have charged at that
//! moment, so a charge that follows its allocation does not count. Every statement must keep to
//!
//! ```text
//!  allocated <= charged * 3/2 + UNCHARGED_BYTES + spilled + STORED_COPIES * logged
//! ```
//!
//! The factor allows for the spare capacity of lists and for estimates. The last two terms are the simulated disks,
//! which are in memory.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_sql_lite::{Client, Engine, Format, Output, SqlError};
use futures::future::BoxFuture;

use super::generator::Generator;
use super::number;
use crate::allocator::{ON_PEAK, peak_growth, thread_bytes};
use crate::sql::harness::{Connection, SqlCluster, with_stack};
use crate::sql::pushdown::place;

/// Covers the temporary memory that is free of charge, and the messages of the KV layer.
const UNCHARGED_BYTES: usize = 1 << 20;
/// A store has each write in a message, the log, the entry cache and the engine.
const STORED_COPIES: usize = 4;
/// The length of each parameter, in bytes.
const PARAMETER_BYTES: usize = 20_000;
/// Only one in this many of the selected seeds runs, beginning with the first, because each takes several seconds.
const SEED_STEP: usize = 50;

#[derive(Clone, Copy, Debug)]
struct Usage {
    allocated: usize,
    charged: usize,
    spilled: usize,
}

thread_local! {
    static ENGINES: RefCell<Vec<Engine>> = const { RefCell::new(Vec::new()) };
    /// The usage when the statement began.
    static BEFORE: Cell<Usage> = const { Cell::new(Usage::NONE) };
    /// The growth since then that had the highest excess.
    static WORST: Cell<Usage> = const { Cell::new(Usage::NONE) };
}

impl Usage {
    const NONE: Self = Self { allocated: 0, charged: 0, spilled: 0 };

    fn read(allocated: usize) -> Self {
        let sum = |of: fn(&Engine) -> usize| ENGINES.with_borrow(|engines| engines.iter().map(of).sum::<usize>());
        Self { allocated, charged: sum(Engine::charged_bytes), spilled: sum(Engine::spilled_bytes) }
    }

    const fn excess(self) -> usize {
        self.allocated.saturating_sub(self.charged * 3 / 2 + self.spilled)
    }
}

fn record_peak(allocated: usize) {
    let before = BEFORE.get();
    let allocated = allocated.wrapping_sub(before.allocated);
    let Usage { charged, spilled, .. } = Usage::read(allocated);
    let growth = Usage { allocated, charged: charged.saturating_sub(before.charged), spilled };
    if growth.excess() > WORST.get().excess() {
        WORST.set(growth);
    }
}

struct Grammar {
    rules: BTreeMap<String, Vec<String>>,
    /// The alternatives of each rule that have not had their turn. None is repeated before all have been used.
    unused: BTreeMap<String, Vec<String>>,
}

impl Grammar {
    fn load() -> Self {
        let text = std::fs::read_to_string("tests/sql/random/multipliers.txt").unwrap().replace("\n    ", " ");
        let (mut rules, mut name) = (BTreeMap::<String, Vec<String>>::new(), "");
        for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with("--")) {
            match line.strip_prefix("  ") {
                Some(alternative) => rules.entry(name.to_owned()).or_default().push(alternative.to_owned()),
                None => name = line.trim_end_matches(':'),
            }
        }
        Self { rules, unused: BTreeMap::new() }
    }

    /// Replaces each `@rule` with one of its alternatives.
    fn derive(&mut self, text: &str, generator: &mut Generator) -> String {
        let Some((before, rest)) = text.split_once('@') else { return text.to_owned() };
        let (name, after) = rest.split_at(rest.bytes().take_while(u8::is_ascii_lowercase).count());
        let unused = self.unused.entry(name.to_owned()).or_default();
        if unused.is_empty() {
            unused.clone_from(&self.rules[name]);
        }
        let chosen = unused.swap_remove(generator.below(unused.len()));
        format!("{before}{}{}", self.derive(&chosen, generator), self.derive(after, generator))
    }
}

/// Writes out each `<<count/separator/item>>`, beginning with the innermost.
fn expand(text: &str) -> String {
    let Some((before, rest)) = text.rsplit_once("<<") else { return text.to_owned() };
    let (list, after) = rest.split_once(">>").expect(text);
    let [count, separator, item] = list.splitn(3, '/').collect::<Vec<_>>()[..] else { panic!("{list} is no list") };
    let items: Vec<_> = (0..count.parse::<usize>().unwrap()).map(|at| item.replace('#', &at.to_string())).collect();
    expand(&format!("{before}{}{after}", items.join(separator)))
}

/// A client that keeps no output, which would count as allocated.
struct Discarding;

impl Client for Discarding {
    fn send(&mut self, _: &mut dyn Iterator<Item = Output>) -> BoxFuture<'_, Result<(), SqlError>> {
        Box::pin(async { Ok(()) })
    }

    fn receive_copy_data(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, SqlError>> {
        Box::pin(async { Ok(None) })
    }
}

/// Runs a statement through the extended protocol, and returns its worst usage.
fn measure(
    sql: &mut SqlCluster,
    connection: &Connection,
    text: String,
    format: Format,
) -> (Result<(), SqlError>, Usage) {
    let session = Arc::clone(&connection.session);
    let work = async move {
        let mut session = session.lock().await;
        session.parse("", &text, &[]).await?;
        let count = session.describe_statement("").await?.parameters.len();
        let parameters = vec![Some(Bytes::from(vec![b'x'; PARAMETER_BYTES])); count];
        session.bind("", "", &[], &parameters, &[format]).await?;
        session.execute("", 0, false, &mut Discarding).await?;
        session.sync().await
    };
    let (result, _) = peak_growth(|| {
        BEFORE.set(Usage::read(thread_bytes()));
        WORST.set(Usage::NONE);
        ON_PEAK.set(record_peak);
        sql.call(connection.node, work)
    });
    ON_PEAK.set(|_| ());
    (result, WORST.get())
}

/// Returns the descriptions of the statements that broke the bound, or failed for a reason other than their size.
/// Records in `successes` whether each statement succeeded.
fn run_seed(seed: u64, grammar: &mut Grammar, successes: &mut Vec<bool>) -> Vec<String> {
    let (mut sql, mut generator, mut failures) = (SqlCluster::new(seed), Generator::new(seed), Vec::new());
    ENGINES.set((1..=3).map(|node| sql.engine(node)).collect());
    let owner = sql.connect(1);
    for statement in &grammar.rules["schema"] {
        sql.run(&owner, &expand(statement));
    }
    place(&mut sql, &owner, "remote", &[2]);
    for _ in 0..number("SQL_STATEMENTS", 30) {
        let session = sql.connect(1);
        let [begin, text] = ["@begin", "@statement"].map(|rule| grammar.derive(rule, &mut generator));
        let format = if generator.chance(25) { Format::Binary } else { Format::Text };
        sql.run(&session, &begin);
        let logged_before = sql.cluster.count("bytes appended to Raft logs");
        let (result, usage) = measure(&mut sql, &session, expand(&text), format);
        sql.run(&session, "ROLLBACK");
        sql.call(1, async move { drop(session) });
        // The stores finish the writes that were in flight.
        sql.cluster.run_for(Duration::from_millis(100));
        let logged = (sql.cluster.count("bytes appended to Raft logs") - logged_before) as usize;
        let outcome = result.as_ref().map_or_else(ToString::to_string, |()| "ok".to_owned());
        let report = format!("seed {seed}: {usage:?}, logged {logged}, {outcome:.100}, {format:?}: {begin}; {text}");
        eprintln!("{report}");
        successes.push(result.is_ok());
        let is_unexpected = result.is_err_and(|error| match error.state.code() {
            "53200" => !begin.contains("statement_memory"),
            "54000" => !error.message.starts_with("row size"),
            _ => true,
        });
        if is_unexpected || usage.excess() > UNCHARGED_BYTES + STORED_COPIES * logged {
            failures.push(report);
        }
    }
    ENGINES.take();
    failures
}

#[test]
fn memory_is_charged_before_it_is_allocated() {
    let first = number("SQL_FIRST_SEED", 0);
    with_stack(|| {
        flotilla_sim::THREAD_BYTES.set(thread_bytes);
        let (seeds, mut successes) = ((first..first + number("SQL_SEEDS", 1)).step_by(SEED_STEP), Vec::new());
        let failures: Vec<_> = seeds.flat_map(|seed| run_seed(seed, &mut Grammar::load(), &mut successes)).collect();
        assert!(failures.is_empty(), "{} statements failed:\n{}", failures.len(), failures.join("\n"));
        let (succeeded, all) = (successes.iter().filter(|is_ok| **is_ok).count(), successes.len());
        assert!(succeeded * 2 >= all, "only {succeeded} of {all} statements succeeded");
    });
}
