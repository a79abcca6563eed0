//! `GRANT` and `REVOKE` on objects and columns (PostgreSQL manual, section 5.7).
//!
//! A statement acts in the name of one *grantor*: the object's owner if the user has the owner's rights, and otherwise
//! the user's role that has the most of the needed grant options. `REVOKE` removes only what that grantor has given.

use std::collections::BTreeSet;

use flotilla_sql_types::error::{Notice, Result, Severity, SqlError, error};
use flotilla_sql_types::schema::{
    Acl, AclItem, AclKind, ColumnId, Descriptor, Header, Oid, PUBLIC_ROLE, Privilege, Privileges, Relation,
};
use pg_query::protobuf::{GrantStmt, GrantTargetType, ObjectType, RoleSpecType};

use crate::ddl::editor::Editor;
use crate::ddl::tree::{self, nodes};
use crate::ddl::{roles, types};

/// What a `GRANT` or `REVOKE` does to each list that it applies to.
pub(super) struct Request<'a> {
    statement: &'a GrantStmt,
    grantees: Vec<String>,
}

impl<'a> Request<'a> {
    pub(super) async fn new(editor: &mut Editor<'_>, statement: &'a GrantStmt) -> Result<Self> {
        if let Some(grantor) = &statement.grantor
            && roles::resolve(editor, grantor).await? != *editor.env().user
        {
            return Err(error!(FEATURE_NOT_SUPPORTED, "grantor must be current user"));
        }
        let mut grantees = Vec::new();
        for role in nodes!(statement.grantees, RoleSpec)? {
            let is_public = role.roletype() == RoleSpecType::RolespecPublic;
            if is_public && statement.is_grant && statement.grant_option {
                return Err(error!(INVALID_GRANT_OPERATION, "grant options can only be granted to roles"));
            }
            grantees.push(if is_public { PUBLIC_ROLE.to_owned() } else { roles::resolve_any(editor, role).await? });
        }
        Ok(Self { statement, grantees })
    }

    /// Returns the privileges that the statement names without a list of columns.
    pub(super) fn privileges(&self, kind: AclKind) -> Result<Privileges> {
        if self.statement.privileges.is_empty() {
            return Ok(kind.all());
        }
        let mut named = nodes!(self.statement.privileges, AccessPriv)?.into_iter().filter(|it| it.cols.is_empty());
        named.try_fold(Privileges::NONE, |all, it| Ok(all | parse_privilege(&it.priv_name, kind.all(), kind.name())?))
    }

    /// Changes what `grantor` has given in `acl`.
    pub(super) fn apply(&self, acl: &mut Acl, grantor: &str, privileges: Privileges) {
        let GrantStmt { is_grant, grant_option, .. } = *self.statement;
        let grantable = if grant_option { privileges } else { Privileges::NONE };
        let privileges = if grant_option && !is_grant { Privileges::NONE } else { privileges };
        for grantee in &self.grantees {
            let item = AclItem { grantable, ..AclItem::new(grantee, grantor, privileges) };
            if is_grant { acl.grant(&item) } else { acl.revoke(&item) }
        }
    }
}

/// Parses a privilege that must be among `possible`. An empty name stands for all of those.
fn parse_privilege(name: &str, possible: Privileges, object: &str) -> Result<Privileges> {
    match Privilege::parse(name) {
        None if name.is_empty() => Ok(possible),
        None => Err(error!(SYNTAX_ERROR, "unrecognized privilege type \"{name}\"")),
        Some(privilege) if possible.contains(privilege) => Ok(Privileges::of(&[privilege])),
        Some(privilege) => {
            Err(error!(INVALID_GRANT_OPERATION, "invalid privilege type {} for {object}", privilege.name()))
        }
    }
}

pub(in crate::ddl) async fn execute(editor: &mut Editor<'_>, statement: &GrantStmt) -> Result<String> {
    let targets = distinct(targets(editor, statement)?);
    let request = Request::new(editor, statement).await?;
    for id in targets {
        editor.env().check_canceled()?;
        let object = editor.descriptor(id)?;
        let kind = object.acl_kind().ok_or_else(tree::malformed)?;
        let (mut header, privileges) = (object.header().clone(), request.privileges(kind)?);
        let mut columns = named_columns(statement, &object)?;
        if !privileges.is_empty() {
            let mut acl = header.acl(kind).into_owned();
            Target { object: &object, kind, column: None }.change(editor, &request, &mut acl, privileges)?;
            header.grants.acl = Some(acl);
            // Revoking a privilege on a table also revokes it on each column.
            let implied =
                Some(privileges & Privileges::of_columns()).filter(|it| !it.is_empty() && !statement.is_grant);
            columns.extend(header.grants.columns.keys().filter_map(|id| Some((*id, None, implied?))));
        }
        for (id, name, privileges) in columns {
            editor.env().check_canceled()?;
            let target = Target { object: &object, kind, column: Some((id, name)) };
            target.change(editor, &request, header.grants.columns.entry(id).or_default(), privileges)?;
        }
        if header.grants.remove_unsupported(&header.owner) && !tree::cascades(statement.behavior()) {
            return Err(error!(DEPENDENT_OBJECTS_STILL_EXIST, "dependent privileges exist")
                .with_hint("Use CASCADE to revoke them too."));
        }
        // Revoking what nobody has must not write the descriptor, which would conflict with other changes.
        if header.acl(kind) != object.header().acl(kind) || header.grants.columns != object.header().grants.columns {
            editor.edit_header(id, |stored| stored.grants = header.grants)?;
        }
    }
    Ok(if statement.is_grant { "GRANT" } else { "REVOKE" }.to_owned())
}

/// The object or column to which a list belongs, as it was before the statement.
struct Target<'a> {
    object: &'a Descriptor,
    kind: AclKind,
    /// The column, with its name if the statement names it.
    column: Option<(ColumnId, Option<&'a str>)>,
}

impl Target<'_> {
    /// Grants or revokes as many of `wanted` as the user may, and warns about the rest.
    fn change(&self, editor: &mut Editor<'_>, request: &Request<'_>, acl: &mut Acl, wanted: Privileges) -> Result<()> {
        let (header, statement) = (self.object.header(), request.statement);
        let (grantor, options) = self.grantor(editor, header, acl, wanted);
        let is_implied = matches!(self.column, Some((_, None)));
        if options != wanted && !is_implied {
            self.report_missing(editor, statement, options)?;
        }
        if statement.is_grant && statement.grant_option && grantor != header.owner && self.column.is_none() {
            let mut without_grantees = acl.clone();
            without_grantees.retain(|item| !request.grantees.contains(&item.grantee));
            without_grantees.remove_unsupported(&header.owner, None);
            if !(options - without_grantees.grant_options(&grantor)).is_empty() {
                return Err(error!(
                    INVALID_GRANT_OPERATION,
                    "grant options cannot be granted back to your own grantor"
                ));
            }
        }
        request.apply(acl, &grantor, options);
        Ok(())
    }

    /// Returns the grantor, and the part of `wanted` for which it has the grant option.
    fn grantor(&self, editor: &Editor<'_>, header: &Header, acl: &Acl, wanted: Privileges) -> (String, Privileges) {
        let env = editor.env();
        if env.owns(&env.user, header) {
            return (header.owner.clone(), wanted);
        }
        let table = header.acl(self.kind);
        let holders = table.items().iter().chain(acl.items()).filter(|item| !(item.grantable & wanted).is_empty());
        let candidates = holders.map(|item| item.grantee.as_str()).filter(|role| editor.is_member(role));
        let options = |role: &str| (table.grant_options(role) | acl.grant_options(role)) & wanted;
        let best = candidates.max_by_key(|role| (options(role).iter().count(), **role == *env.user));
        best.map_or_else(|| (env.user.to_string(), Privileges::NONE), |role| (role.to_owned(), options(role)))
    }

    /// Warns that the user has only the grant `options`, or fails if the user has no privilege on the object at all.
    fn report_missing(&self, editor: &mut Editor<'_>, statement: &GrantStmt, options: Privileges) -> Result<()> {
        let (env, header, column) = (editor.env(), self.object.header(), self.column.map(|(id, _)| id));
        let is_held = |privilege| match column {
            Some(_) => env.has_column_privilege(&env.user, header, column, privilege),
            None => env.has_privilege(&env.user, header, privilege),
        };
        let (kind, name) = (self.object.kind(), &header.name);
        let described =
            self.column.and_then(|(_, name)| name).map(|it| format!("column \"{it}\" of relation \"{name}\""));
        if !self.kind.all().iter().any(is_held) {
            let described = described.unwrap_or_else(|| format!("{kind} {name}"));
            return Err(error!(INSUFFICIENT_PRIVILEGE, "permission denied for {described}"));
        }
        let amount = match options.is_empty() {
            true => "no",
            false if statement.privileges.is_empty() => return Ok(()),
            false => "not all",
        };
        let described = described.unwrap_or_else(|| format!("\"{name}\""));
        let content = match statement.is_grant {
            true => error!(PRIVILEGE_NOT_GRANTED, "{amount} privileges were granted for {described}"),
            false => error!(PRIVILEGE_NOT_REVOKED, "{amount} privileges could be revoked for {described}"),
        };
        editor.result.notices.push(Notice { severity: Severity::Warning, content });
        Ok(())
    }
}

/// Returns the id and the name of each column that the statement names, with its privileges.
fn named_columns<'a>(
    statement: &'a GrantStmt,
    object: &Descriptor,
) -> Result<Vec<(ColumnId, Option<&'a str>, Privileges)>> {
    let mut columns = Vec::new();
    for privilege in nodes!(statement.privileges, AccessPriv)? {
        for name in tree::strings(&privilege.cols) {
            let id = match object {
                Descriptor::Table(table) => {
                    table.visible_columns().find(|(_, it)| it.name == name).map(|(_, it)| it.id)
                }
                Descriptor::View(view) => {
                    view.columns.iter().zip(1..).find(|(it, _)| it.name == name).map(|(_, number)| ColumnId(number))
                }
                _ => return Err(error!(INVALID_GRANT_OPERATION, "column privileges are only valid for relations")),
            };
            let relation = &object.header().name;
            let missing = || error!(UNDEFINED_COLUMN, "column \"{name}\" of relation \"{relation}\" does not exist");
            let privileges = parse_privilege(&privilege.priv_name, Privileges::of_columns(), "column")?;
            let column = (id.ok_or_else(missing)?, Some(name), privileges);
            if !columns.contains(&column) {
                columns.push(column);
            }
        }
    }
    Ok(columns)
}

/// Removes repeated ids, each of which would repeat the work and the warnings for all of its tables or columns.
fn distinct(mut ids: Vec<Oid>) -> Vec<Oid> {
    let mut seen = BTreeSet::new();
    ids.retain(|id| seen.insert(*id));
    ids
}

/// Returns the descriptors that a statement applies to.
fn targets(editor: &Editor<'_>, statement: &GrantStmt) -> Result<Vec<Oid>> {
    let (kind, names) = (statement.objtype(), || tree::strings(&statement.objects));
    match kind {
        // A schema has no functions that could be granted, so a statement about all of them does nothing.
        _ if statement.targtype() == GrantTargetType::AclTargetAllInSchema => {
            let schemas = distinct(names().into_iter().map(|name| editor.schema(name)).collect::<Result<_>>()?);
            schemas.iter().try_for_each(|schema| editor.check_privilege(*schema, Privilege::Usage))?;
            let is_selected = |id: &Oid| match editor.snapshot().get(*id) {
                Some(Descriptor::Sequence(_)) => kind == ObjectType::ObjectSequence,
                Some(Descriptor::Table(_) | Descriptor::View(_)) => kind == ObjectType::ObjectTable,
                _ => false,
            };
            Ok(schemas.into_iter().flat_map(|schema| editor.snapshot().children(schema)).filter(is_selected).collect())
        }
        ObjectType::ObjectDatabase => names().into_iter().map(|name| editor.database(name)).collect(),
        ObjectType::ObjectSchema => names().into_iter().map(|name| editor.schema(name)).collect(),
        ObjectType::ObjectTable | ObjectType::ObjectSequence => {
            let expected = Some(kind).filter(|kind| *kind == ObjectType::ObjectSequence);
            let resolve = |name| match editor.relation(name, expected)? {
                Relation::Index(_, index) => Err(error!(WRONG_OBJECT_TYPE, "\"{}\" is an index", index.name)),
                relation => Ok(relation.id()),
            };
            nodes!(statement.objects, RangeVar)?.into_iter().map(resolve).collect()
        }
        ObjectType::ObjectType | ObjectType::ObjectDomain => {
            let resolve =
                |name: &pg_query::Node| types::resolve(editor, name.node.as_ref().ok_or_else(tree::malformed)?, kind);
            statement.objects.iter().map(resolve).collect()
        }
        _ => Err(SqlError::unsupported(format!("a privilege on {}", tree::object_keyword(kind)))),
    }
}
