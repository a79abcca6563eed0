//! The arithmetic of balance: how far a store or a datacenter is from its share, and whether a move helps.

/// Absorbs rounding errors in comparisons of counts with fractional targets.
pub(super) const EPSILON: f64 = 1e-6;

/// How much of something a store or a datacenter has, and how much it would have in a balanced cluster.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub(super) struct Level {
    pub(super) value: f64,
    pub(super) target: f64,
}

impl Level {
    pub(super) fn surplus(self) -> f64 {
        self.value - self.target
    }

    /// Returns the value relative to the target. 1 is exactly on target.
    pub(super) fn ratio(self) -> f64 {
        self.value / self.target.max(EPSILON)
    }

    pub(super) fn plus(self, amount: f64) -> Self {
        Self { value: self.value + amount, ..self }
    }
}

/// A sum of values and of weights, from which each contributor's target follows.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Pool {
    pub(super) value: f64,
    pub(super) weight: f64,
}

impl Pool {
    pub(super) fn add(&mut self, value: f64, weight: f64) {
        self.value += value;
        self.weight += weight;
    }

    /// Returns the level of a contributor.
    pub(super) fn level(self, value: f64, weight: f64) -> Level {
        Level { value, target: if self.weight > 0.0 { self.value * weight / self.weight } else { 0.0 } }
    }
}

/// The deviation from a target that is tolerated: a fraction of the target, but at least an absolute amount.
#[derive(Debug, Clone, Copy)]
pub(super) struct Band {
    pub(super) fraction: f64,
    pub(super) minimum: f64,
}

impl Band {
    fn width(self, level: Level) -> f64 {
        (level.target * self.fraction).max(self.minimum) - EPSILON
    }

    pub(super) fn is_above(self, level: Level) -> bool {
        level.surplus() >= self.width(level)
    }

    pub(super) fn is_below(self, level: Level) -> bool {
        -level.surplus() >= self.width(level)
    }

    /// Returns whether moving `amount` is needed and helps: one side is outside the band, and the move lowers the sum
    /// of the squared deviations. A sequence of such moves therefore ends, and none of them is the reverse of another.
    pub(super) fn should_move(self, from: Level, to: Level, amount: f64) -> bool {
        (self.is_above(from) || self.is_below(to)) && from.surplus() - to.surplus() > amount + EPSILON
    }

    /// Returns whether moving `amount` does no harm: it makes the two sides no less even, or leaves both in the band.
    pub(super) fn stays_balanced(self, from: Level, to: Level, amount: f64) -> bool {
        from.surplus() - to.surplus() >= amount - EPSILON
            || !(self.is_below(from.plus(-amount)) || self.is_above(to.plus(amount)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn permitted_move_never_calls_for_its_reverse(a in 0..200_u32, b in 0..200_u32, target in 0.1..200.0) {
            let band = Band { fraction: 0.02, minimum: 1.0 };
            let (from, to) = (Level { value: a.into(), target }, Level { value: b.into(), target });
            prop_assert!(!band.should_move(from, to, 1.0) || band.stays_balanced(from, to, 1.0));
            prop_assert!(!band.stays_balanced(from, to, 1.0) || !band.should_move(to.plus(1.0), from.plus(-1.0), 1.0));
        }
    }
}
