//! The size of a TPC-C database, and the random values that depend on it (clauses 2.1.6 and 4.3.2).

use rand::RngExt;
use rand::rngs::StdRng;

use crate::error::BenchError;
use crate::target::Postgres;

/// Number of districts per warehouse.
pub(super) const DISTRICTS: i32 = 10;
/// Number of distinct last names.
const LAST_NAMES: i32 = 1_000;
const SYLLABLES: [&str; 10] = ["BAR", "OUGHT", "ABLE", "PRI", "PRES", "ESE", "ANTI", "CALLY", "ATION", "EING"];

// The constants C of NURand. Those for last names must differ by 65 to 119, but not by 96 or 112 (clause 2.1.6.1).
const C_LAST_NAME_LOAD: i32 = 157;
const C_LAST_NAME_RUN: i32 = 223;
const C_CUSTOMER: i32 = 259;
const C_ITEM: i32 = 7_911;

const READ_SCALE: &str = "
    SELECT (SELECT max(w_id) FROM tpcc.warehouse), (SELECT max(i_id) FROM tpcc.item),
           (SELECT max(c_id) FROM tpcc.customer WHERE c_w_id = 1 AND c_d_id = 1)";

/// The cardinalities of the initial population. All identifiers start at 1.
#[derive(Debug, Clone, Copy)]
pub(super) struct Scale {
    pub(super) warehouses: i32,
    /// 100,000 in the standard.
    pub(super) items: i32,
    /// Number of customers, and of initial orders, per district. 3,000 in the standard.
    pub(super) customers: i32,
}

impl Scale {
    /// Reads the scale of a loaded database. Fails if it has not been loaded completely.
    pub(super) async fn read(client: &Postgres) -> Result<Self, BenchError> {
        let client = client.for_setup();
        let read = client.run(|session| async move {
            let row = session.row(READ_SCALE, &[]).await?;
            Ok([row.try_get(0)?, row.try_get(1)?, row.try_get(2)?])
        });
        match read.await.1 {
            Ok([Some(warehouses), Some(items), Some(customers)]) => Ok(Self { warehouses, items, customers }),
            // undefined_table and invalid_schema_name
            Err(error) if !matches!(error.code().as_str(), "42P01" | "3F000") => Err(error.into()),
            _ => Err(BenchError::TpccNotLoaded),
        }
    }

    /// Returns the number of initial orders per district that have been delivered: 2,100 in the standard.
    pub(super) const fn delivered_orders(self) -> i32 {
        self.customers * 7 / 10
    }

    pub(super) fn random_item(self, random: &mut StdRng) -> i32 {
        nurand(random, 8_191, C_ITEM, 1, self.items)
    }

    pub(super) fn random_customer(self, random: &mut StdRng) -> i32 {
        nurand(random, 1_023, C_CUSTOMER, 1, self.customers)
    }

    /// Draws a last name that exists in every district.
    pub(super) fn random_last_name(self, random: &mut StdRng) -> String {
        last_name(nurand(random, 255, C_LAST_NAME_RUN, 0, self.customers.min(LAST_NAMES) - 1))
    }

    /// Draws a warehouse other than `home`, unless there is only one.
    pub(super) fn remote_warehouse(self, home: i32, random: &mut StdRng) -> i32 {
        if self.warehouses == 1 {
            home
        } else {
            (home - 1 + random.random_range(1..self.warehouses)) % self.warehouses + 1
        }
    }
}

/// Returns the last name with which `customer` is loaded. The first 1,000 customers have all names in order.
pub(super) fn initial_last_name(customer: i32, random: &mut StdRng) -> String {
    last_name(if customer <= LAST_NAMES {
        customer - 1
    } else {
        nurand(random, 255, C_LAST_NAME_LOAD, 0, LAST_NAMES - 1)
    })
}

/// Draws from the non-uniform distribution NURand(A, x, y) over `x..=y`.
fn nurand(random: &mut StdRng, a: i32, c: i32, x: i32, y: i32) -> i32 {
    ((random.random_range(0..=a) | random.random_range(x..=y)) + c) % (y - x + 1) + x
}

/// Concatenates one syllable for each of the three digits of `number`.
fn last_name(number: i32) -> String {
    [number / 100, number / 10 % 10, number % 10].map(|digit| SYLLABLES[digit as usize]).concat()
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn last_names_match_the_examples_of_the_standard() {
        assert_eq!([last_name(371), last_name(40)], ["PRICALLYOUGHT", "BARPRESBAR"]);
    }

    #[test]
    fn nurand_prefers_values_whose_low_bits_are_set() {
        let mut random = StdRng::seed_from_u64(1);
        let draws: Vec<i32> = (0..20_000).map(|_| nurand(&mut random, 255, 7, 0, 1_023)).collect();
        assert!(draws.iter().all(|draw| (0..=1_023).contains(draw)));
        // Each of the eight low bits is set with probability 3/4, so all are set in 10% of the draws.
        let hot = draws.iter().filter(|draw| (**draw - 7) & 255 == 255).count();
        assert!((1_800..2_200).contains(&hot), "{hot}");
    }
}
