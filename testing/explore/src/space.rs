//! A space of named dimensions, and the notation `dimension=value,value` for parts of it.

/// The position of one value in each dimension.
pub type Point = Vec<usize>;

/// The position of a dimension, and that of one of its values.
pub(crate) type Value = (usize, usize);

/// A set of the values of one dimension, with a bit for each.
pub(crate) type ValueSet = u64;

#[derive(Debug)]
pub(crate) struct Dimension {
    pub(crate) name: String,
    /// The first value is the default.
    pub(crate) values: Vec<String>,
}

/// Some values of one dimension.
#[derive(Debug, Clone, Copy)]
pub struct Selector {
    dimension: usize,
    values: ValueSet,
}

impl Selector {
    /// Returns whether `point` has one of the values.
    #[must_use]
    pub fn matches(&self, point: &Point) -> bool {
        self.values & 1 << point[self.dimension] != 0
    }
}

/// Dimensions, and constraints between pairs of their values.
#[derive(Debug)]
pub struct Space {
    pub(crate) dimensions: Vec<Dimension>,
    /// No valid point matches both selectors of a pair.
    exclusions: Vec<(Selector, Selector)>,
}

/// Returns the positions of the values in `set`, in ascending order.
pub(crate) fn members(mut set: ValueSet) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let first = (set != 0).then_some(set.trailing_zeros() as usize)?;
        set &= set - 1;
        Some(first)
    })
}

impl Space {
    /// Creates a space in which a point that matches the first selector of a constraint must match the second.
    pub(crate) fn new(dimensions: Vec<Dimension>, constraints: &[(&str, &str)]) -> Self {
        assert!(dimensions.iter().all(|it| it.values.len() < ValueSet::BITS as usize), "a dimension is too large");
        let mut space = Self { dimensions, exclusions: Vec::new() };
        for (condition, required) in constraints {
            let [condition, required] = [condition, required].map(|it| space.selector(it).expect("a valid constraint"));
            let excluded = Selector { values: !required.values, ..required };
            space.exclusions.extend([(condition, excluded), (excluded, condition)]);
        }
        space
    }

    /// Parses `dimension=value,value`. A value may contain one `*`, which matches any text.
    ///
    /// # Errors
    /// Fails with the possible names if the dimension or a value does not exist.
    pub fn selector(&self, text: &str) -> Result<Selector, String> {
        let (name, patterns) = text.split_once('=').unwrap_or((text, ""));
        let Some(dimension) = self.dimensions.iter().position(|it| it.name == name) else {
            let names: Vec<_> = self.dimensions.iter().map(|it| it.name.as_str()).collect();
            return Err(format!("there is no dimension {name:?}: use one of {}", names.join(", ")));
        };
        let (names, mut values) = (&self.dimensions[dimension].values, 0);
        for pattern in patterns.split(',') {
            let matches = |value: &usize| match pattern.split_once('*') {
                Some((prefix, suffix)) => names[*value].starts_with(prefix) && names[*value].ends_with(suffix),
                None => names[*value] == pattern,
            };
            match (0..names.len()).filter(matches).fold(0, |set: ValueSet, value| set | 1 << value) {
                0 => return Err(format!("{name} has no value {pattern:?}: use one of {}", names.join(", "))),
                matched => values |= matched,
            }
        }
        Ok(Selector { dimension, values })
    }

    /// Returns all valid combinations of `selectors`, which spaces separate. Other dimensions have their defaults.
    ///
    /// # Errors
    /// See [`Self::selector`].
    pub fn product(&self, selectors: &str) -> Result<Vec<Point>, String> {
        let mut points = vec![vec![0; self.dimensions.len()]];
        for text in selectors.split_whitespace() {
            let Selector { dimension, values } = self.selector(text)?;
            for mut point in std::mem::take(&mut points) {
                for value in members(values) {
                    point[dimension] = value;
                    points.push(point.clone());
                }
            }
        }
        points.retain(|point| self.is_valid(point));
        Ok(points)
    }

    /// Returns `dimension=value` for each value of `point` that is not a default. Their product is `point`.
    #[must_use]
    pub fn describe(&self, point: &Point) -> Vec<String> {
        let values = self.dimensions.iter().zip(point).filter(|(_, value)| **value != 0);
        values.map(|(dimension, value)| format!("{}={}", dimension.name, dimension.values[*value])).collect()
    }

    /// Returns whether `point` satisfies the constraints.
    #[must_use]
    pub fn is_valid(&self, point: &Point) -> bool {
        !self.exclusions.iter().any(|(first, second)| first.matches(point) && second.matches(point))
    }

    /// Returns the values of `dimension` that may be combined with all of `chosen`.
    pub(crate) fn allowed(&self, dimension: usize, chosen: &[Value]) -> ValueSet {
        let mut allowed = (1 << self.dimensions[dimension].values.len()) - 1;
        for (excluded, cause) in &self.exclusions {
            let is_cause = |(other, value): &Value| *other == cause.dimension && cause.values & 1 << value != 0;
            if excluded.dimension == dimension && chosen.iter().any(is_cause) {
                allowed &= !excluded.values;
            }
        }
        allowed
    }
}
