//! The audit records of a transaction's changes to privileges, owners and databases.
//!
//! They are derived from the descriptors that the transaction commits. They therefore cover every statement that has
//! such an effect, and none that a savepoint has undone.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_system::auth::audit::{Action, Auditor};

use super::tree;
use crate::catalog::TxnCatalog;
use crate::schema::{Descriptor, Header, Regions, quote_identifier};

/// Starts the records of a transaction that is about to commit. The caller finishes them with the result.
pub(crate) fn audit_commit(auditor: &Auditor, catalog: &TxnCatalog) -> Vec<Action> {
    let mut actions = BTreeMap::new();
    let mut add = |action: &'static str, details: String| {
        actions.entry(action).or_insert_with(|| auditor.begin(action, None)).details().add(details);
    };
    for (before, after) in catalog.changes() {
        let old = before.as_ref().map(Descriptor::header);
        let Some(after) = after else {
            if let Some(Descriptor::Database(dropped)) = &before {
                add("DROP DATABASE", format!("object=database {}", quote_identifier(&dropped.header.name)));
            }
            continue;
        };
        let new = after.header();
        let object = format!("object={} {}", after.kind(), catalog.snapshot().qualified_name(new.id));
        if matches!(after, Descriptor::Database(_)) {
            match old {
                None => add("CREATE DATABASE", format!("{object} owner={}", new.owner)),
                Some(old) if old.name != new.name => add("RENAME DATABASE", format!("{object} old_name={}", old.name)),
                Some(_) => {}
            }
        }
        if let Descriptor::Database(database) = &after {
            let old_regions = if let Some(Descriptor::Database(old)) = &before { old.regions.as_ref() } else { None };
            if old_regions != database.regions.as_ref() {
                add("SET REGIONS", format!("{object} {}", describe(database.regions.as_ref())));
            }
        }
        if old.is_some_and(|old| old.owner != new.owner) {
            add("ALTER OWNER", format!("{object} owner={}", new.owner));
        }
        for (action, has, lacks) in [("GRANT", Some(new), old), ("REVOKE", old, Some(new))] {
            grants_only_in(has, lacks).into_iter().for_each(|grant| add(action, format!("{object} {grant}")));
        }
    }
    actions.into_values().collect()
}

fn describe(regions: Option<&Regions>) -> String {
    let Some(Regions { names, survive, is_confined }) = regions else { return "regions=none".to_owned() };
    format!("regions={} survive={} confined={is_confined}", names.join(","), survive.name())
}

/// Describes, for each grantee, the privileges that `has` gives and `lacks` does not.
fn grants_only_in(has: Option<&Header>, lacks: Option<&Header>) -> Vec<String> {
    let (mut grants, none) = (Vec::new(), BTreeSet::new());
    for (role, held) in has.into_iter().flat_map(|header| &header.grants) {
        let others = lacks.and_then(|header| header.grants.get(role)).unwrap_or(&none);
        let names: Vec<_> = held.difference(others).map(|privilege| tree::keywords(privilege, "")).collect();
        if !names.is_empty() {
            grants.push(format!("role={role} privileges={}", names.join(",")));
        }
    }
    grants
}
