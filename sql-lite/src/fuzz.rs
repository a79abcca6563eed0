//! The bodies of the fuzz targets of the SQL crates (docs/design/testing.md, "Fuzzing").

pub use flotilla_sql_exec::exec::copy::fuzz as copy_data;
pub use flotilla_sql_planner::fuzz as sql_text;
pub use flotilla_sql_types::codec::fuzz as sql_keys;
pub use flotilla_sql_types::value::fuzz as sql_values;

#[cfg(test)]
mod tests {
    use rand::RngExt;
    use rand::seq::IndexedRandom;

    use super::*;

    /// Checks that the seeds are valid, and that `count` mutations of them violate no property.
    fn check_mutations(check: fn(&[u8]) -> bool, seeds: &[Vec<u8>], count: usize) {
        seeds.iter().for_each(|seed| assert!(check(seed), "{}", seed.escape_ascii()));
        for mut rng in sql_values::generators() {
            for _ in 0..count {
                let mut input = seeds.choose(&mut rng).unwrap().clone();
                for _ in 0..rng.random_range(1..4) {
                    let (at, other) = (rng.random_range(0..input.len()), seeds.choose(&mut rng).unwrap());
                    let piece = &other[rng.random_range(0..other.len())..];
                    match rng.random_range(0..5) {
                        0 => input[at] = rng.random(),
                        1 => input[at] = *[0, 1, 0x7f, 0x80, 0xff, piece[0]].choose(&mut rng).unwrap(),
                        2 => input.truncate(at + 1),
                        3 => drop(input.splice(at..at, piece.iter().copied().take(rng.random_range(1..12)))),
                        _ => drop(input.splice(at.., piece.iter().copied())),
                    }
                }
                assert!(std::panic::catch_unwind(|| check(&input)).is_ok(), "{}", input.escape_ascii());
            }
        }
    }

    #[test]
    fn random_sql_text_is_rejected_or_planned() {
        check_mutations(sql_text::check, &sql_text::seeds(), 2000);
    }

    #[test]
    fn random_values_are_rejected_or_round_trip() {
        check_mutations(sql_values::check, &sql_values::seeds(), 10_000);
    }

    #[test]
    fn random_copy_data_is_rejected_or_round_trips() {
        check_mutations(copy_data::check, &copy_data::seeds(), 2000);
    }
}
