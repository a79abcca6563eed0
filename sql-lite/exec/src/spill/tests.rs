//! Compares each container with a collection of the standard library.

use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_sql_functions::context::{Environment, MemoryBudget, SpillSpace};
use flotilla_sql_types::value::Datum;
use flotilla_types::budget::Consumer;
use futures::executor::block_on;
use proptest::prelude::*;

use super::*;

/// Returns an environment whose containers spill after `rows`, or never for 0, and its disk.
fn environment(rows: usize) -> (Environment, SpillSpace) {
    let (mut env, space) = (Environment::for_test(), SpillSpace::for_test());
    Arc::make_mut(&mut env.settings).spill_rows = rows;
    env.spill = space.account(&Consumer::Node);
    (env, space)
}

/// Returns keys with many duplicates, zeros and common prefixes, around the length of a sort prefix.
fn keys() -> impl Strategy<Value = Vec<Vec<u8>>> {
    let key = (prop::sample::select(vec![0_usize, 14, 200]), prop::collection::vec(0_u8..3, 0..5));
    prop::collection::vec(key.prop_map(|(zeros, rest)| [vec![0; zeros], rest].concat()), 0..150)
}

async fn sort(records: &[(Vec<u8>, Vec<u8>)], env: &Environment) -> Vec<(Vec<u8>, Vec<u8>)> {
    let (mut sorter, mut result) = (Sorter::new(env), Vec::new());
    for (key, value) in records {
        sorter.push(key, value).unwrap();
        sorter.flush().await.unwrap();
    }
    let mut sorted = sorter.finish().await.unwrap();
    while let Some((key, value)) = sorted.peek() {
        result.push((key.to_vec(), value.to_vec()));
        sorted.advance().await.unwrap();
    }
    result
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_sorter_sorts_stably(keys in keys(), rows in 0_usize..6) {
        let (env, space) = environment(rows);
        let mut records: Vec<_> = keys.into_iter().zip(0_u8..).map(|(key, number)| (key, vec![!number])).collect();
        let sorted = block_on(sort(&records, &env));
        prop_assert_eq!(env.spill.written_bytes() > 0, rows > 0 && records.len() >= rows);
        records.sort_by(|a, b| a.0.cmp(&b.0));
        prop_assert_eq!(sorted, records);
        prop_assert_eq!((space.quota().used(), env.statement_memory.used_bytes()), (0, 0));
    }

    #[test]
    fn a_key_set_finds_exactly_its_keys(keys in keys(), rows in 0_usize..6) {
        let (env, _) = environment(rows);
        let (mut set, mut model) = (KeySet::new(&env), BTreeSet::new());
        for (key, probe) in keys.iter().zip(keys.iter().rev()) {
            prop_assert_eq!(block_on(set.insert(key)).unwrap(), model.insert(key));
            prop_assert_eq!(block_on(set.contains(probe)).unwrap(), model.contains(probe));
        }
    }

    #[test]
    fn a_row_store_returns_any_row(steps in prop::collection::vec(0_usize..999, 0..150), rows in 0_usize..6) {
        let (env, _) = environment(rows);
        let (mut store, mut reader, mut model) = (RowStore::new(2, &env), RowReader::default(), Vec::new());
        for step in steps {
            if step < 15 {
                store.clear();
                model.clear();
            }
            let row = vec![Datum::Int(step as i64), "x".repeat(step % 7 * 30).into()];
            store.push(row.clone()).unwrap();
            model.push(row);
            block_on(store.flush()).unwrap();
            let index = step % model.len();
            prop_assert_eq!(block_on(store.get(index, &mut reader)).unwrap(), &model[index][..]);
        }
    }
}

#[test]
fn a_sorter_with_little_memory_merges_in_several_passes() {
    let (mut env, _) = environment(0);
    env.statement_memory = MemoryBudget::unlimited().for_statement(128 << 10);
    let record = |n: u32| (n.wrapping_mul(0x9e37_79b9).to_be_bytes().to_vec(), vec![0; 100]);
    let mut records: Vec<_> = (0..10_000).map(record).collect();
    let sorted = block_on(sort(&records, &env));
    records.sort();
    assert!(sorted == records && env.spill.written_bytes() > 1_200_000, "{}", env.spill.written_bytes());
}

#[test]
fn a_sorter_needs_no_memory_for_each_of_many_runs() {
    let (mut env, _space) = environment(0);
    Arc::make_mut(&mut env.settings).work_mem = 16 << 10;
    // These are about 500 runs, and each file is charged at least 512 bytes.
    let record = |n: u32| ((n % 1000).to_be_bytes().to_vec(), n.to_be_bytes().repeat(200));
    let mut records: Vec<_> = (0..10_000).map(record).collect();
    let sorted = block_on(sort(&records, &env));
    records.sort();
    let peak = env.statement_memory.peak_bytes();
    assert!(sorted == records && peak < 220 << 10, "{peak}");
}

#[test]
fn a_merge_frees_the_space_of_what_it_has_read() {
    let (mut env, space) = environment(10);
    env.statement_memory = MemoryBudget::unlimited().for_statement(256 << 20);
    let mut sorter = Sorter::new(&env);
    for key in (0..10_u8).chain(0..10) {
        sorter.push(&[key], &vec![key; 1 << 20]).unwrap();
        block_on(sorter.flush()).unwrap();
    }
    assert!(space.quota().used() >= 20 << 20);
    let mut sorted = block_on(sorter.finish()).unwrap();
    for number in 0..20_u8 {
        let (used, unread) = (space.quota().used(), usize::from(20 - number));
        assert!(used < (unread + 2) << 20, "{used} bytes for {unread} records");
        assert_eq!(sorted.peek().map(|(key, value)| (key[0], value[0])), Some((number / 2, number / 2)));
        block_on(sorted.advance()).unwrap();
    }
    assert_eq!(space.quota().used(), 0);
}

#[test]
fn a_damaged_block_is_detected() {
    let (env, _) = environment(1);
    let mut sorter = Sorter::new(&env);
    sorter.push(b"key", b"value").unwrap();
    block_on(sorter.flush()).unwrap();
    block_on(env.spill.write(3, vec![0])).unwrap();
    assert_eq!(block_on(sorter.finish()).err().map(|error| error.state.code()), Some("XX001"));
}

#[test]
fn a_row_store_keeps_its_rows_if_it_cannot_write_them() {
    let (mut env, _space) = environment(1);
    Arc::make_mut(&mut env.settings).temp_file_limit = Some(100);
    let (mut store, mut reader, mut failures) = (RowStore::new(1, &env), RowReader::default(), 0_usize);
    for number in 0..100 {
        store.push([Datum::Int(number)]).unwrap();
        failures += usize::from(block_on(store.flush()).is_err());
    }
    assert!(failures > 0);
    for (index, number) in (0..100).enumerate() {
        let row = block_on(store.get(index, &mut reader)).unwrap();
        assert!(matches!(row, [Datum::Int(found)] if *found == number));
    }
}
