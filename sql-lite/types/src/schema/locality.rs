//! Where the data of a multi-region database belongs (docs/design/sql.md, "Localities").

use serde::{Deserialize, Serialize};

/// The regions of a database, and the failure that its tables survive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Regions {
    /// Values of the locality tier `region`. There is at least one, and the first is the default home.
    pub names: Vec<String>,
    pub survive: SurvivalGoal,
    /// Whether all replicas of a row are in its home region. Global tables are exempt.
    pub is_confined: bool,
}

impl Regions {
    /// Returns the home of the tables that name none.
    pub fn default_home(&self) -> &str {
        &self.names[0]
    }

    pub fn contains(&self, region: &str) -> bool {
        self.names.iter().any(|name| name == region)
    }
}

/// The largest failure domain whose loss leaves every range of a database with a quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SurvivalGoal {
    Node,
    Datacenter,
    Region,
}

impl SurvivalGoal {
    /// Returns the value of the option `survive`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Datacenter => "datacenter",
            Self::Region => "region",
        }
    }
}

/// Where a table is kept as a whole. A table that is homed row by row has the default value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableLocality {
    /// The region of the table's leaders, or `None` for the default home of the database.
    pub home: Option<String>,
    /// Whether every region of the database serves consistent reads of the table.
    pub is_global: bool,
}

impl TableLocality {
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}
