//! An emulated terminal: it selects transactions (clause 5.2.4.2), generates their input (clauses 2.4.1 to 2.8.1) and
//! computes the keying and think times (clause 5.2.5).

use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand_distr::Exp1;

use super::scale::{DISTRICTS, Scale};
use super::transactions::{Customer, Delivery, NewOrder, OrderLine, OrderStatus, Payment, StockLevel, Transaction};

/// The parameters of one transaction type.
struct Profile {
    /// Number of cards in the deck from which transactions are drawn.
    cards: usize,
    keying_seconds: f64,
    mean_think_seconds: f64,
    input: fn(&Terminal, &mut StdRng) -> Transaction,
}

static PROFILES: [Profile; 5] = [
    Profile { cards: 10, keying_seconds: 18.0, mean_think_seconds: 12.0, input: Terminal::new_order },
    Profile { cards: 10, keying_seconds: 3.0, mean_think_seconds: 12.0, input: Terminal::payment },
    Profile { cards: 1, keying_seconds: 2.0, mean_think_seconds: 10.0, input: Terminal::order_status },
    Profile { cards: 1, keying_seconds: 2.0, mean_think_seconds: 5.0, input: Terminal::delivery },
    Profile { cards: 1, keying_seconds: 2.0, mean_think_seconds: 5.0, input: Terminal::stock_level },
];

/// The state of one client.
pub(super) struct Terminal {
    scale: Scale,
    /// The home warehouse.
    warehouse: i32,
    /// The district of Stock-Level. The other transactions choose theirs at random.
    district: i32,
    /// The cards that have not been drawn yet. The next one is the last element.
    deck: Vec<&'static Profile>,
    previous: Option<&'static Profile>,
}

impl Terminal {
    /// Creates the terminal of the client with the zero-based index `client`.
    pub(super) const fn new(scale: Scale, client: u32) -> Self {
        let (warehouse, district) = (client as i32 % scale.warehouses, client as i32 / scale.warehouses % DISTRICTS);
        Self { scale, warehouse: warehouse + 1, district: district + 1, deck: Vec::new(), previous: None }
    }

    /// Draws the next transaction with its input.
    pub(super) fn next(&mut self, random: &mut StdRng) -> Transaction {
        let profile = self.peek(random);
        self.previous = self.deck.pop();
        (profile.input)(self, random)
    }

    /// Draws the think time of the previous transaction, and adds the keying time of the next.
    pub(super) fn pause(&mut self, random: &mut StdRng) -> Duration {
        // Think times are exponentially distributed, and truncated at ten times their mean.
        let factor = random.sample::<f64, _>(Exp1).min(10.0);
        let think = self.previous.map_or(0.0, |previous| previous.mean_think_seconds * factor);
        Duration::from_secs_f64(think + self.peek(random).keying_seconds)
    }

    fn peek(&mut self, random: &mut StdRng) -> &'static Profile {
        if self.deck.is_empty() {
            self.deck.extend(PROFILES.iter().flat_map(|profile| std::iter::repeat_n(profile, profile.cards)));
            self.deck.shuffle(random);
        }
        self.deck[self.deck.len() - 1]
    }

    fn new_order(&self, random: &mut StdRng) -> Transaction {
        let (count, rollback) = (random.random_range(5..=15), random.random_ratio(1, 100));
        let line = |number| OrderLine {
            number,
            item: if rollback && number == count { self.scale.items + 1 } else { self.scale.random_item(random) },
            supplier: match random.random_ratio(1, 100) {
                true => self.scale.remote_warehouse(self.warehouse, random),
                false => self.warehouse,
            },
            quantity: random.random_range(1..=10),
        };
        let mut lines: Vec<OrderLine> = (1..=count).map(line).collect();
        lines.sort_by_key(|line| (line.supplier, line.item));
        let (district, customer) = (random.random_range(1..=DISTRICTS), self.scale.random_customer(random));
        Transaction::NewOrder(NewOrder { warehouse: self.warehouse, district, customer, lines, rollback })
    }

    fn payment(&self, random: &mut StdRng) -> Transaction {
        let (warehouse, district) = (self.warehouse, random.random_range(1..=DISTRICTS));
        let (customer_warehouse, customer_district) = match self.scale.warehouses > 1 && random.random_ratio(15, 100) {
            true => (self.scale.remote_warehouse(warehouse, random), random.random_range(1..=DISTRICTS)),
            false => (warehouse, district),
        };
        let (customer, cents) = (self.customer(random), random.random_range(100..=500_000));
        Transaction::Payment(Payment { warehouse, district, customer_warehouse, customer_district, customer, cents })
    }

    fn order_status(&self, random: &mut StdRng) -> Transaction {
        let (district, customer) = (random.random_range(1..=DISTRICTS), self.customer(random));
        Transaction::OrderStatus(OrderStatus { warehouse: self.warehouse, district, customer })
    }

    fn delivery(&self, random: &mut StdRng) -> Transaction {
        Transaction::Delivery(Delivery { warehouse: self.warehouse, carrier: random.random_range(1..=10) })
    }

    fn stock_level(&self, random: &mut StdRng) -> Transaction {
        let threshold = random.random_range(10..=20);
        Transaction::StockLevel(StockLevel { warehouse: self.warehouse, district: self.district, threshold })
    }

    fn customer(&self, random: &mut StdRng) -> Customer {
        match random.random_ratio(60, 100) {
            true => Customer::LastName(self.scale.random_last_name(random)),
            false => Customer::Id(self.scale.random_customer(random)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::SeedableRng;

    use super::*;

    const SCALE: Scale = Scale { warehouses: 3, items: 100_000, customers: 3_000 };

    /// The bounds are those of clause 5.5.1.5.
    #[test]
    fn input_has_the_required_proportions() {
        let (mut terminal, mut random) = (Terminal::new(SCALE, 4), StdRng::seed_from_u64(1));
        let mut counts = BTreeMap::<&str, usize>::new();
        let mut count = |name, amount| *counts.entry(name).or_default() += amount;
        for _ in 0..46_000 {
            let transaction = terminal.next(&mut random);
            count(transaction.kind().name(), 1);
            if let Transaction::NewOrder(order) = transaction {
                count("rollbacks", order.lines.iter().filter(|line| line.item > SCALE.items).count());
                count("lines", order.lines.len());
                count("remote lines", order.lines.iter().filter(|line| line.supplier != 2).count());
            } else if let Transaction::Payment(payment) = transaction {
                count("remote payments", usize::from(payment.customer_warehouse != 2));
                count("by name", usize::from(matches!(payment.customer, Customer::LastName(_))));
            }
        }
        let mix = ["new_order", "payment", "order_status", "delivery", "stock_level"].map(|kind| counts[kind]);
        assert_eq!(mix, [20_000, 20_000, 2_000, 2_000, 2_000]);
        let bounds = [
            ("rollbacks", 180..=220),
            ("lines", 190_000..=210_000),
            ("remote lines", 1_900..=2_100),
            ("remote payments", 2_800..=3_200),
            ("by name", 11_400..=12_600),
        ];
        assert!(bounds.iter().all(|(name, range)| range.contains(&counts[name])), "{counts:?}");
    }

    #[test]
    fn pauses_average_the_keying_and_think_times() {
        let (mut terminal, mut random) = (Terminal::new(SCALE, 0), StdRng::seed_from_u64(1));
        let mut total = Duration::ZERO;
        for _ in 0..23_000 {
            total += terminal.pause(&mut random);
            terminal.next(&mut random);
        }
        // One deck takes 10 * (18 + 12) + 10 * (3 + 12) + (2 + 10) + 2 * (2 + 5) = 476 seconds.
        assert!((470..482).contains(&(total.as_secs() / 1_000)), "{total:?}");
    }
}
