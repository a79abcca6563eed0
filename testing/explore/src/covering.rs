//! Covering arrays of strength three: sets of points that contain every valid combination of three values.
//!
//! The construction is greedy, as in AETG (Cohen et al., "The AETG System", IEEE TSE 1997). Each new point starts from
//! a missing triple. The other dimensions then get, from the largest to the smallest, the value that adds most triples.

use std::cmp::Reverse;

use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::space::{Point, Space, Value, ValueSet, members};

/// The valid triples of values that a set of points does not contain yet.
#[derive(Debug)]
pub struct Coverage<'a> {
    space: &'a Space,
    /// The dimensions, from the largest to the smallest.
    order: Vec<usize>,
    /// For each dimension in that order, its triples with each two earlier ones.
    tables: Vec<Vec<Table>>,
}

/// The missing triples of three dimensions.
#[derive(Debug)]
struct Table {
    first: usize,
    second: usize,
    /// The number of values of `second`.
    width: usize,
    /// For each pair of values of the first two dimensions, the missing values of the third.
    missing: Vec<ValueSet>,
    count: u32,
}

impl Table {
    fn new(space: &Space, [first, second, third]: [usize; 3]) -> Self {
        let [height, width] = [first, second].map(|dimension| space.dimensions[dimension].values.len());
        let mut missing = vec![0; height * width];
        for x in 0..height {
            for y in members(space.allowed(second, &[(first, x)])) {
                missing[x * width + y] = space.allowed(third, &[(first, x), (second, y)]);
            }
        }
        Self { first, second, width, count: missing.iter().map(|set| set.count_ones()).sum(), missing }
    }

    fn cell(&self, point: &[usize]) -> usize {
        point[self.first] * self.width + point[self.second]
    }
}

impl<'a> Coverage<'a> {
    /// Returns the coverage of no points.
    #[must_use]
    pub fn new(space: &'a Space) -> Self {
        let mut order: Vec<_> = (0..space.dimensions.len()).collect();
        order.sort_by_key(|dimension| Reverse(space.dimensions[*dimension].values.len()));
        let tables_of = |third: usize| {
            let triples = (0..third).flat_map(|second| (0..second).map(move |first| [first, second, third]));
            triples.map(|triple| Table::new(space, triple.map(|rank| order[rank]))).collect()
        };
        Self { space, tables: (0..order.len()).map(tables_of).collect(), order }
    }

    /// Returns the number of missing triples.
    #[must_use]
    pub fn missing(&self) -> u32 {
        self.tables.iter().flatten().map(|table| table.count).sum()
    }

    /// Records the triples of `point`.
    pub fn add(&mut self, point: &Point) {
        for (third, tables) in self.order.iter().zip(&mut self.tables) {
            let bit = 1 << point[*third];
            tables.retain_mut(|table| {
                let cell = table.cell(point);
                if table.missing[cell] & bit != 0 {
                    table.missing[cell] ^= bit;
                    table.count -= 1;
                }
                table.count > 0
            });
        }
    }

    /// Returns valid points that contain all missing triples. Each `seed` gives other points.
    ///
    /// # Panics
    /// Panics if the constraints allow some values in pairs, but leave no value of another dimension for them.
    #[must_use]
    pub fn complete(mut self, seed: u64) -> Vec<Point> {
        let (mut random, mut points) = (ChaCha8Rng::seed_from_u64(seed), Vec::new());
        while let Some(triple) = self.missing_triple(&mut random) {
            let point = self.extend(triple, &mut random);
            self.add(&point);
            points.push(point);
        }
        points
    }

    fn missing_triple(&self, random: &mut ChaCha8Rng) -> Option<[Value; 3]> {
        let (third, table) = self.order.iter().zip(&self.tables).find_map(|(third, it)| Some((*third, it.first()?)))?;
        let start = random.random_range(0..table.missing.len());
        let cell = (start..table.missing.len()).chain(0..start).find(|cell| table.missing[*cell] != 0)?;
        let value = *members(table.missing[cell]).collect::<Vec<_>>().choose(random)?;
        Some([(table.first, cell / table.width), (table.second, cell % table.width), (third, value)])
    }

    fn extend(&self, triple: [Value; 3], random: &mut ChaCha8Rng) -> Point {
        let (mut point, mut chosen) = (vec![0; self.order.len()], triple.to_vec());
        for (&dimension, tables) in self.order.iter().zip(&self.tables) {
            if let Some((_, value)) = triple.iter().find(|(fixed, _)| *fixed == dimension) {
                point[dimension] = *value;
                continue;
            }
            let mut gains = [0; ValueSet::BITS as usize];
            for table in tables {
                members(table.missing[table.cell(&point)]).for_each(|value| gains[value] += 1);
            }
            let allowed = self.space.allowed(dimension, &chosen);
            let gain_max = members(allowed).map(|value| gains[value]).max().expect("the constraints leave a value");
            let best: Vec<_> = members(allowed).filter(|value| gains[*value] == gain_max).collect();
            // Most ties go to the default, which masks the other values least.
            let prefers_default = best[0] == 0 && random.random_bool(0.7);
            point[dimension] = if prefers_default { 0 } else { best[random.random_range(0..best.len())] };
            chosen.push((dimension, point[dimension]));
        }
        point
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::space::Dimension;

    fn triples(points: &[Point]) -> BTreeSet<[Value; 3]> {
        let dimensions = (0..6).flat_map(|z| (0..z).flat_map(move |y| (0..y).map(move |x| [x, y, z])));
        dimensions.flat_map(|triple| points.iter().map(move |point| triple.map(|at| (at, point[at])))).collect()
    }

    #[test]
    fn a_small_array_has_the_same_triples_as_all_valid_points() {
        let dimensions = [("a", 3), ("b", 5), ("c", 2), ("d", 4), ("e", 3), ("f", 4)].map(|(name, size)| Dimension {
            name: name.to_owned(),
            values: (0..size).map(|value| value.to_string()).collect(),
        });
        let space = Space::new(dimensions.into(), &[("a=1", "b=0,1"), ("d=2,3", "c=0")]);
        let all = space.product("a=* b=* c=* d=* e=* f=*").unwrap();
        assert_eq!(Coverage::new(&space).missing() as usize, triples(&all).len());
        for seed in 0..10 {
            let array = Coverage::new(&space).complete(seed);
            assert_eq!(triples(&array), triples(&all));
            assert!(array.len() < 2 * 5 * 4 * 4, "{} points", array.len());
        }
    }
}
