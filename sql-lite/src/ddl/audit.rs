//! The audit records of a transaction's changes to privileges, owners, databases and stored settings.
//!
//! They are derived from the descriptors that the transaction commits. They therefore cover every statement that has
//! such an effect, and none that a savepoint has undone.

use std::collections::BTreeMap;

use flotilla_sql_exec::catalog::TxnCatalog;
use flotilla_sql_types::schema::{
    AclKind, ColumnId, DefaultsKind, Descriptor, Header, Privilege, Privileges, Regions, quote_identifier,
};
use flotilla_system::auth::audit::{Action, Auditor};

/// Starts the records of a transaction that is about to commit. The caller finishes them with the result.
pub(crate) fn audit_commit(auditor: &Auditor, catalog: &TxnCatalog) -> Vec<Action> {
    let mut actions = BTreeMap::new();
    let mut add = |action: &'static str, details: String| {
        actions.entry(action).or_insert_with(|| auditor.begin(action, None)).details().add(details);
    };
    for (before, after) in catalog.changes() {
        let old = before.as_ref().map(Descriptor::header);
        if let Some(Descriptor::Defaults(row)) = after.as_ref().or(before.as_ref()) {
            let (object, new) = (row.describe(&catalog.snapshot()), after.as_ref().map(|_| row));
            if let DefaultsKind::Privileges(_) = row.kind {
                let items = new.into_iter().flat_map(|row| row.header.grants.items()).map(ToString::to_string);
                add("ALTER DEFAULT PRIVILEGES", format!("object={object} acl={}", Vec::from_iter(items).join(",")));
            } else {
                // A value can be a secret of the application.
                let names = new.into_iter().flat_map(|row| &row.settings).map(|(name, _)| name.as_str());
                add("ALTER SETTINGS", format!("object={object} names={}", Vec::from_iter(names).join(",")));
            }
            continue;
        }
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
        let Some(kind) = after.acl_kind() else { continue };
        let (has, had) = (held(new, kind), old.map(|old| held(old, kind)).unwrap_or_default());
        for (action, has, lacks) in [("GRANT", &has, &had), ("REVOKE", &had, &has)] {
            grants_only_in(has, lacks).into_iter().for_each(|grant| add(action, format!("{object} {grant}")));
        }
    }
    actions.into_values().collect()
}

fn describe(regions: Option<&Regions>) -> String {
    let Some(Regions { names, survive, is_confined }) = regions else { return "regions=none".to_owned() };
    format!("regions={} survive={} confined={is_confined}", names.join(","), survive.name())
}

/// The privileges and the grant options, by grantee and column.
type Held = BTreeMap<(String, Option<ColumnId>), (Privileges, Privileges)>;

/// Returns what the roles other than the owner have on an object, from any grantor.
fn held(header: &Header, kind: AclKind) -> Held {
    let (own, mut held) = (header.acl(kind), Held::new());
    let columns = header.grants.columns.iter().map(|(id, acl)| (Some(*id), acl));
    for (column, acl) in columns.chain([(None, &*own)]) {
        for item in acl.items().iter().filter(|item| item.grantee != header.owner) {
            let (privileges, options) = held.entry((item.grantee.clone(), column)).or_default();
            (*privileges, *options) = (*privileges | item.privileges, *options | item.grantable);
        }
    }
    held
}

/// Describes, for each grantee, the privileges that `has` gives and `lacks` does not. An asterisk marks a grant option.
fn grants_only_in(has: &Held, lacks: &Held) -> Vec<String> {
    let mut grants = Vec::new();
    for (key @ (role, column), (privileges, options)) in has {
        let (other_privileges, other_options) = lacks.get(key).copied().unwrap_or_default();
        let options = *options - other_options;
        let name = |it: Privilege| format!("{}{}", it.name(), if options.contains(it) { "*" } else { "" });
        let names: Vec<_> = ((*privileges - other_privileges) | options).iter().map(name).collect();
        if !names.is_empty() {
            let column = column.map(|id| format!(" column={}", id.0)).unwrap_or_default();
            grants.push(format!("role={role}{column} privileges={}", names.join(",")));
        }
    }
    grants
}
