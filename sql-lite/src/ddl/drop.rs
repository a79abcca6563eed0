//! Drops objects together with what depends on them.
//!
//! Dependencies are not stored, but derived from the descriptors. As in PostgreSQL, an *automatic* dependent, such as
//! the index on a column, is dropped silently, while a *normal* one, such as a view, requires `CASCADE`.

use std::collections::BTreeSet;

use flotilla_sql_planner::introspection::find_relation;
use flotilla_sql_types::error::{Result, SqlError, SqlState, error};
use flotilla_sql_types::schema::{
    ColumnDefault, ColumnId, Descriptor, Oid, Relation, Snapshot, StoredExpr, Table, UserType, View, quote_identifier,
};
use pg_query::NodeEnum;
use pg_query::protobuf::{DropStmt, ObjectType};

use super::editor::Editor;
use super::tree::{self, required};
use super::{install, lock, names, publication, sequence, table, types};

/// Something that can be dropped. The first `Oid` of a part is its table. Objects are removed in the order of the
/// variants, so that the descriptors are valid when the loss of a primary key rewrites a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Object {
    /// A check or a foreign key. Its first `Oid` can also be a domain.
    Constraint(Oid, Oid),
    Default(Oid, ColumnId),
    SecondaryIndex(Oid, Oid),
    PrimaryKey(Oid, Oid),
    Column(Oid, ColumnId),
    Descriptor(Oid),
}

impl Object {
    /// Returns the index or constraint of `table` that has this id.
    pub(super) fn part_of(table: &Table, id: Oid) -> Self {
        match table.indexes.iter().position(|index| index.id == id) {
            Some(0) => Self::PrimaryKey(table.header.id, id),
            Some(_) => Self::SecondaryIndex(table.header.id, id),
            None => Self::Constraint(table.header.id, id),
        }
    }

    const fn descriptor(self) -> Oid {
        let (Self::Constraint(id, _)
        | Self::Default(id, _)
        | Self::SecondaryIndex(id, _)
        | Self::PrimaryKey(id, _)
        | Self::Column(id, _)
        | Self::Descriptor(id)) = self;
        id
    }

    /// Returns whether the object disappears anyway, as a part of one of `others`.
    fn is_inside(self, others: &BTreeSet<Self>) -> bool {
        match self {
            Self::Descriptor(_) => false,
            Self::Default(table, column) if others.contains(&Self::Column(table, column)) => true,
            part => others.contains(&Self::Descriptor(part.descriptor())),
        }
    }

    fn describe(self, editor: &Editor<'_>) -> String {
        let Some(descriptor) = editor.snapshot().get(self.descriptor()) else { return String::new() };
        let header = descriptor.header();
        let is_visible = !matches!(editor.snapshot().get(header.parent), Some(Descriptor::Schema(_)))
            || header.parent.is_temporary()
            || editor.env().search_path().contains(&header.parent);
        let schema = editor.env().schema_name(header.parent).filter(|_| !is_visible);
        let schema = schema.map(|schema| format!("{}.", quote_identifier(schema))).unwrap_or_default();
        if matches!(descriptor, Descriptor::Extension(_)) {
            return format!("extension {}", header.name);
        }
        let whole = format!("{} {schema}{}", descriptor.kind(), quote_identifier(&header.name));
        if let (Descriptor::Type(user_type), Self::Constraint(_, id)) = (descriptor, self) {
            let check = user_type.domain().and_then(|domain| domain.checks.iter().find(|check| check.id == id));
            return format!("constraint {}", check.map_or("", |check| &check.name));
        }
        let Descriptor::Table(table) = descriptor else { return whole };
        let column = |id| table.column(id).map_or("", |column| &column.name);
        match self {
            Self::Descriptor(_) => whole,
            Self::Column(_, id) => format!("column {} of {whole}", column(id)),
            Self::Default(_, id) => format!("default value for column {} of {whole}", column(id)),
            Self::Constraint(_, id) | Self::SecondaryIndex(_, id) | Self::PrimaryKey(_, id) => {
                match names::constraints(table).find(|(other, _)| *other == id) {
                    Some((_, name)) => format!("constraint {name} on {whole}"),
                    None => format!("index {schema}{}", table.index(id).map_or("", |index| &index.name)),
                }
            }
        }
    }
}

/// Runs a `DROP` statement, and returns its command tag.
pub(super) async fn execute(editor: &mut Editor<'_>, statement: &DropStmt) -> Result<String> {
    use ObjectType::{ObjectIndex, ObjectSchema, ObjectSequence, ObjectTable, ObjectView};
    let kind = statement.remove_type();
    let tag = format!("DROP {}", tree::object_keyword(kind));
    let is_other = matches!(
        kind,
        ObjectType::ObjectType | ObjectType::ObjectDomain | ObjectType::ObjectExtension | ObjectType::ObjectPublication
    );
    tree::reject(&[(
        !is_other && ![ObjectTable, ObjectView, ObjectSequence, ObjectIndex, ObjectSchema].contains(&kind),
        &tag,
    )])?;
    if statement.concurrent {
        editor.require_own_transaction("DROP INDEX CONCURRENTLY")?;
    }
    let mut roots = Vec::new();
    for name in &statement.objects {
        if kind == ObjectType::ObjectExtension
            && install::skips_language(editor, &tree::name_parts(required(&name.node)?)?.concat())
        {
            continue;
        }
        match resolve(editor, kind, required(&name.node)?) {
            Ok(object) => roots.push(object),
            Err(error) => {
                let missing = [SqlState::UNDEFINED_TABLE, SqlState::UNDEFINED_OBJECT, SqlState::INVALID_SCHEMA_NAME];
                editor.skip_or_fail(statement.missing_ok && missing.contains(&error.state), error)?;
            }
        }
    }
    if statement.concurrent {
        for root in &roots {
            lock::lock_without_blocking_users(editor, root.descriptor()).await?;
        }
    }
    objects(editor, roots, tree::cascades(statement.behavior())).await.map(|()| tag)
}

/// Resolves a name in a `DROP` statement, and checks that the object may be dropped by itself.
fn resolve(editor: &Editor<'_>, kind: ObjectType, name: &NodeEnum) -> Result<Object> {
    if matches!(kind, ObjectType::ObjectType | ObjectType::ObjectDomain) {
        return types::resolve_dropped(editor, name, kind).map(Object::Descriptor);
    }
    if kind == ObjectType::ObjectExtension {
        return install::owned(editor, &tree::name_parts(name)?.concat()).map(|it| Object::Descriptor(it.header.id));
    }
    if kind == ObjectType::ObjectPublication {
        return publication::owned(editor, &tree::name_parts(name)?.concat())
            .map(|it| Object::Descriptor(it.header.id));
    }
    let name = tree::relation_name(&tree::name_parts(name)?)?;
    if kind == ObjectType::ObjectSchema {
        let id = editor.schema(&name.relname)?;
        return editor.check_owner(id).map(|()| Object::Descriptor(id));
    }
    if find_relation(&name, editor.env())?.is_none() {
        if !name.schemaname.is_empty() {
            editor.schema(&name.schemaname)?;
        }
        let state =
            if kind == ObjectType::ObjectIndex { SqlState::UNDEFINED_OBJECT } else { SqlState::UNDEFINED_TABLE };
        let kind = tree::object_keyword(kind).to_lowercase();
        return Err(SqlError::new(state, format!("{kind} \"{}\" does not exist", name.relname)));
    }
    let relation = editor.relation(&name, Some(kind))?;
    editor.check_owner(relation.header().parent).or_else(|_| editor.check_owner(relation.id()))?;
    let (kind, whole) = match relation {
        Relation::Index(table, index) if index.constraint.is_none() => return Ok(Object::part_of(table, index.id)),
        Relation::Index(table, index) => ("index", Object::part_of(table, index.id)),
        Relation::Sequence(owned) if editor.snapshot().is_identity(owned) => {
            let owner = required(&owned.owned_by)?;
            ("sequence", Object::Column(owner.table, owner.column))
        }
        _ => return Ok(Object::Descriptor(relation.id())),
    };
    let whole = whole.describe(editor);
    Err(error!(DEPENDENT_OBJECTS_STILL_EXIST, "cannot drop {kind} {} because {whole} requires it", name.relname)
        .with_hint(format!("You can drop {whole} instead.")))
}

/// Drops `roots` and their dependents. Without `cascades`, fails with SQLSTATE 2BP01 if there is a normal dependent.
pub(super) async fn objects(editor: &mut Editor<'_>, roots: Vec<Object>, cascades: bool) -> Result<()> {
    let mut doomed: BTreeSet<Object> = roots.iter().copied().collect();
    // Each normal dependent, with the object through which it was found.
    let mut dependents = Vec::new();
    let (mut pending, mut automatic) = (roots.clone(), doomed.clone());
    while let Some(object) = pending.pop() {
        editor.env().check_canceled()?;
        let found = Dependents::of(editor.snapshot(), object);
        automatic.extend(&found.automatic);
        pending.extend(found.automatic.into_iter().filter(|dependent| doomed.insert(*dependent)));
        for dependent in found.normal {
            if doomed.insert(dependent) {
                dependents.push((dependent, object));
                pending.push(dependent);
            }
        }
        editor.env().work.yield_after_batch().await;
    }
    dependents.retain(|(dependent, _)| !automatic.contains(dependent) && !dependent.is_inside(&doomed));
    for object in doomed.iter().filter(|object| !object.is_inside(&doomed)) {
        if let Object::Column(id, column) = *object {
            table::homing::check_is_not_region_column(&*editor.table(id)?, column, "drop")?;
        }
    }
    report(editor, &roots, &dependents, cascades)?;
    for object in &doomed {
        if !object.is_inside(&doomed) {
            remove(editor, *object).await?;
            editor.env().work.yield_after_batch().await;
        }
    }
    Ok(())
}

/// Lists the normal dependents in a notice or, without `CASCADE`, in an error.
fn report(editor: &mut Editor<'_>, roots: &[Object], dependents: &[(Object, Object)], cascades: bool) -> Result<()> {
    const LINES_MAX: usize = 100;
    let line = |(dependent, object): &(Object, Object)| match cascades {
        true => format!("drop cascades to {}", dependent.describe(editor)),
        false => format!("{} depends on {}", dependent.describe(editor), object.describe(editor)),
    };
    let lines = dependents.iter().take(LINES_MAX).map(line).collect::<Vec<_>>().join("\n");
    match (dependents.len(), cascades) {
        (0, _) => {}
        (1, true) => editor.notice(error!(SUCCESSFUL_COMPLETION, "{lines}")),
        (count, true) => {
            editor.notice(error!(SUCCESSFUL_COMPLETION, "drop cascades to {count} other objects").with_detail(lines));
        }
        (_, false) => {
            let message = match roots {
                [root] => format!("cannot drop {} because other objects depend on it", root.describe(editor)),
                _ => "cannot drop desired object(s) because other objects depend on them".to_owned(),
            };
            let error = error!(DEPENDENT_OBJECTS_STILL_EXIST, "{message}").with_detail(lines);
            return Err(error.with_hint("Use DROP ... CASCADE to drop the dependent objects too."));
        }
    }
    Ok(())
}

async fn remove(editor: &mut Editor<'_>, object: Object) -> Result<()> {
    if let Object::Constraint(domain, id) = object
        && let Some(domain) = editor.snapshot().user_type(domain).cloned()
    {
        return types::remove_constraint(editor, &domain, id);
    }
    match object {
        Object::Descriptor(id) => editor.remove(id),
        Object::PrimaryKey(id, _) => table::drop_primary_key(editor, &editor.table(id)?).await?,
        part => {
            editor.edit_table(part.descriptor(), |table| remove_part(table, part))?;
        }
    }
    Ok(())
}

/// Removes a part that needs no rewrite. The values of a dropped column stay in the rows, and reads skip them.
fn remove_part(table: &mut Table, part: Object) {
    match part {
        Object::Constraint(_, id) => {
            table.checks.retain(|check| check.id != id);
            table.foreign_keys.retain(|key| key.id != id);
        }
        Object::Default(_, id) => {
            table.columns.iter_mut().filter(|column| column.id == id).for_each(|column| column.default = None);
        }
        Object::SecondaryIndex(_, id) => table.indexes.retain(|index| index.id != id),
        Object::Column(_, id) => table.columns.retain(|column| column.id != id),
        Object::PrimaryKey(..) | Object::Descriptor(_) => {}
    }
}

/// The direct dependents of an object.
#[derive(Default)]
struct Dependents {
    automatic: Vec<Object>,
    normal: Vec<Object>,
}

impl Dependents {
    fn of(snapshot: &Snapshot, object: Object) -> Self {
        let mut found = Self::default();
        match object {
            Object::Descriptor(id) => {
                // A constant can also name an index of a table, or the array of a type.
                let indexes = snapshot.table(id).into_iter().flat_map(|table| &table.indexes).map(|index| index.id);
                let array = snapshot.user_type(id).map(|user_type| user_type.array_id());
                [id].into_iter().chain(indexes).chain(array).for_each(|id| found.add_for_id(snapshot, id));
            }
            Object::Column(table, column) => found.add_for_column(snapshot, table, column),
            Object::PrimaryKey(table, index) | Object::SecondaryIndex(table, index) => {
                found.add_for_id(snapshot, index);
                let keys = snapshot.foreign_keys_to(table).filter(|(_, key)| key.referenced_index == index);
                found.normal.extend(keys.map(|(child, key)| Object::part_of(child, key.id)));
                let groups = |view: &View| view.sources.iter().any(|it| it.relation == table && it.needs_primary_key);
                let dependents = matches!(object, Object::PrimaryKey(..)).then(|| snapshot.dependents(table));
                let views =
                    dependents.into_iter().flatten().filter(|it| matches!(it, Descriptor::View(it) if groups(it)));
                found.normal.extend(views.map(|view| Object::Descriptor(view.header().id)));
            }
            Object::Constraint(..) | Object::Default(..) => {}
        }
        found
    }

    fn add_for_id(&mut self, snapshot: &Snapshot, id: Oid) {
        self.automatic.extend(sequence::owned_by(snapshot, id, None).into_iter().map(Object::Descriptor));
        self.normal.extend(snapshot.foreign_keys_to(id).map(|(child, key)| Object::part_of(child, key.id)));
        let mentions =
            |expr: &StoredExpr| expr.relations().chain(expr.types()).chain(expr.extensions()).any(|named| named == id);
        // An index is a child of its schema, but has no descriptor.
        let mut candidates: Vec<_> = snapshot.children(id).filter_map(|child| snapshot.get(child)).collect();
        candidates.extend(snapshot.dependents(id));
        candidates.sort_by_key(|descriptor| descriptor.header().id);
        for descriptor in candidates {
            match descriptor {
                _ if descriptor.header().parent == id => self.normal.push(Object::Descriptor(descriptor.header().id)),
                Descriptor::View(view) if view.sources.iter().any(|source| source.relation == id) => {
                    self.normal.push(Object::Descriptor(view.header.id));
                }
                Descriptor::View(view) if descriptor.used_types().contains(&id) || view.extensions.contains(&id) => {
                    self.normal.push(Object::Descriptor(view.header.id));
                }
                Descriptor::Extension(extension) => self.normal.push(Object::Descriptor(extension.header.id)),
                Descriptor::Type(user_type) => self.add_domain(user_type, id, mentions),
                Descriptor::Table(table) => {
                    let columns = table.columns.iter().filter(|column| column.declared().user_type() == Some(id));
                    self.normal.extend(columns.map(|column| Object::Column(table.header.id, column.id)));
                    self.add_computed_columns(table, mentions);
                    self.normal.extend(computed_parts(table, mentions));
                }
                _ => {}
            }
        }
    }

    /// Adds a domain if it is based on the type `id` or its default satisfies `mentions`, or else its checks that do.
    fn add_domain(&mut self, user_type: &UserType, id: Oid, mentions: impl Fn(&StoredExpr) -> bool) {
        let (Some(domain), own_id) = (user_type.domain(), user_type.header.id) else { return };
        if domain.base.user_type() == Some(id) || domain.default.as_ref().is_some_and(&mentions) {
            self.normal.push(Object::Descriptor(own_id));
        } else {
            let checks = domain.checks.iter().filter(|check| mentions(&check.expr));
            self.normal.extend(checks.map(|check| Object::Constraint(own_id, check.id)));
        }
    }

    fn add_for_column(&mut self, snapshot: &Snapshot, id: Oid, column: ColumnId) {
        let Some(table) = snapshot.table(id) else { return };
        let mentions = |expr: &StoredExpr| expr.columns().any(|used| used == column);
        let indexes = table.indexes.iter().filter(|index| table::uses_column(index, column)).map(|index| index.id);
        let keys = table.foreign_keys.iter().filter(|key| key.columns.contains(&column)).map(|key| key.id);
        self.automatic.extend(indexes.chain(keys).map(|part| Object::part_of(table, part)));
        self.automatic.extend(computed_parts(table, mentions));
        self.automatic.extend(sequence::owned_by(snapshot, id, Some(column)).into_iter().map(Object::Descriptor));
        self.add_computed_columns(table, mentions);
        let reads =
            |view: &View| view.sources.iter().any(|source| source.relation == id && source.used.contains(&column));
        for descriptor in snapshot.dependents(id) {
            if matches!(descriptor, Descriptor::View(view) if reads(view)) {
                self.normal.push(Object::Descriptor(descriptor.header().id));
            }
        }
    }

    /// Adds the defaults and generated columns whose expression satisfies `mentions`.
    fn add_computed_columns(&mut self, table: &Table, mentions: impl Fn(&StoredExpr) -> bool) {
        self.normal.extend(table.columns.iter().filter_map(|column| match column.default.as_ref()? {
            ColumnDefault::Expression(expr) if mentions(expr) => Some(Object::Default(table.header.id, column.id)),
            ColumnDefault::Generated(expr) if mentions(expr) => Some(Object::Column(table.header.id, column.id)),
            _ => None,
        }));
    }
}

/// Returns the checks and indexes that have an expression that satisfies `mentions`.
fn computed_parts(table: &Table, mentions: impl Fn(&StoredExpr) -> bool) -> Vec<Object> {
    let checks = table.checks.iter().filter(|check| mentions(&check.expr)).map(|check| check.id);
    let indexes = table.indexes.iter().filter(|index| index.expressions().any(&mentions)).map(|index| index.id);
    checks.chain(indexes).map(|part| Object::part_of(table, part)).collect()
}
