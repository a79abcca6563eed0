//! How a model declares its rules, each of which can be removed, and the properties that they protect.

/// Declares the enum `Rule`, its set `Rules`, and the list `RULES`. The caller imports `Configuration` and `Property`.
macro_rules! rules {
    ($(#[doc = $description:literal] $rule:ident $name:literal: $configuration:ident violates $property:ident,)*) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Rule {
            $(#[doc = $description] $rule,)*
        }

        pub type Rules = $crate::rules::Rules<Rule>;

        /// A rule, and where its removal must be noticed.
        #[derive(Debug)]
        pub struct Removal {
            pub rule: Rule,
            pub name: &'static str,
            pub description: &'static str,
            pub configuration: &'static Configuration,
            pub violates: Property,
        }

        pub const RULES: &[Removal] = &[$(Removal {
            rule: Rule::$rule,
            name: $name,
            description: $description,
            configuration: &$configuration,
            violates: Property::$property,
        },)*];
    };
}

/// Declares the enum `Property` of a model's invariants. Each condition takes a state and the rules.
macro_rules! properties {
    ($model:ident: $($property:ident $name:literal $condition:ident,)*) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Property {
            $($property,)*
        }

        impl Property {
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$property => $name,)*
                }
            }
        }

        /// Returns all properties, or the given one.
        pub fn all(only: Option<Property>) -> Vec<stateright::Property<$model>> {
            let mut all = vec![$(
                stateright::Property::always($name, |model: &$model, cluster| $condition(cluster, model.rules)),
            )*];
            all.retain(|property| only.is_none_or(|only| only.name() == property.name));
            all
        }
    };
}

pub(crate) use {properties, rules};

/// The rules that are in force.
#[derive(Debug, Clone, Copy)]
pub struct Rules<R> {
    removed: Option<R>,
}

impl<R: Copy + PartialEq> Rules<R> {
    pub const ALL: Self = Self { removed: None };

    pub const fn without(rule: R) -> Self {
        Self { removed: Some(rule) }
    }

    pub fn has(self, rule: R) -> bool {
        self.removed != Some(rule)
    }

    /// Returns whether `rule` permits a step: either its `condition` is met, or the rule is removed.
    pub fn allow(self, rule: R, condition: bool) -> bool {
        condition || !self.has(rule)
    }
}

/// Disables a step unless `condition` is met.
pub fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}

/// Takes one event from `budget`, or disables the step if none is left.
pub fn spend(budget: &mut u8) -> Option<()> {
    *budget = budget.checked_sub(1)?;
    Some(())
}
