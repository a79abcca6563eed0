//! Checks that the expressions of a single restored table mean the same in its new database.

use std::collections::BTreeMap;

use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::schema::{CaseRules, ColumnDefault, Descriptor, Oid, Snapshot, Table};

use super::name::FullName;

/// What a table needs from its database.
#[derive(Default)]
pub(super) struct Requirements {
    /// The name of each extension that the table or one of its domains uses, by its id in the backup.
    extensions: BTreeMap<Oid, String>,
    /// The rules of the former database, if stored values or validated checks may depend on them.
    case_rules: Option<CaseRules>,
}

impl Requirements {
    /// Returns the requirements of `table`, which is restored with `descriptors`.
    pub(super) fn new(table: &Table, descriptors: &[Descriptor], backup: &Snapshot) -> Self {
        let used = descriptors.iter().flat_map(Descriptor::used_extensions);
        let extensions = used.filter_map(|id| Some((id, backup.extension(id)?.header.name.clone()))).collect();
        let defaults = table.columns.iter().filter(|it| matches!(it.default, Some(ColumnDefault::Expression(_))));
        let database = backup.database_of(table.header.id).filter(|_| table.expressions().count() > defaults.count());
        Self { extensions, case_rules: database.map(|database| database.locale.case_rules()) }
    }

    /// Fails unless the database of `name` meets the requirements. Returns its extension for each one of the backup.
    pub(super) fn check(&self, name: &FullName, cluster: &Snapshot) -> Result<BTreeMap<Oid, Oid>> {
        let Some(database) = cluster.database_of(super::target::schema_for(cluster, name)?) else {
            return Ok(BTreeMap::new());
        };
        if self.case_rules.is_some_and(|rules| rules != database.locale.case_rules()) {
            return Err(error!(
                INVALID_OBJECT_DEFINITION,
                "cannot restore table {name}: its indexes, checks or generated columns were computed with another \
                 LC_CTYPE than {}; restore it into a database that has the locale of its former one",
                database.locale.ctype
            ));
        }
        let find = |(id, extension): (&Oid, &String)| match cluster.lookup_extension(database.header.id, extension) {
            Some(installed) => Ok((*id, installed.header.id)),
            None => Err(error!(
                UNDEFINED_OBJECT,
                "cannot restore table {name}: it uses an extension that its database lacks; run CREATE EXTENSION \
                 \"{extension}\" there first"
            )),
        };
        self.extensions.iter().map(find).collect()
    }
}
