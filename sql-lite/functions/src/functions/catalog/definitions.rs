//! Writes the definitions of indexes, constraints and views as SQL.
//!
//! Clients parse this text with regular expressions, so keywords, spaces and parentheses are where PostgreSQL has them.

use std::sync::Arc;

use flotilla_sql_types::error::{Result, SqlError};
use flotilla_sql_types::schema::{
    Check, ColumnId, Deferral, Descriptor, Domain, ForeignKey, Fragment, Index, IndexKey, KeyPart, Oid,
    ReferentialAction, Relation, StoredExpr, Table, View, quote_identifier, quote_literal,
};
use flotilla_sql_types::value::{BaseType, FormatContext};

use super::pretty::{is_infix_call, simplify};
use crate::context::Environment;

/// The OIDs of the catalogs that list objects with comments.
pub const PG_CLASS: Oid = Oid(1259);
pub const PG_DATABASE: Oid = Oid(1262);
pub const PG_NAMESPACE: Oid = Oid(2615);
pub const PG_TYPE: Oid = Oid(1247);
pub const PG_CONSTRAINT: Oid = Oid(2606);
pub const PG_EXTENSION: Oid = Oid(3079);
pub const PG_PUBLICATION: Oid = Oid(6104);

/// In PostgreSQL, the system views have this OID or a higher one, and the system catalogs lower ones.
pub const FIRST_SYSTEM_VIEW: Oid = Oid(12_000);

/// The number of bits of a column's number in the OID of its default, whose other bits are those of its table's OID.
pub const COLUMN_BITS: u32 = 11;

/// The OID of the only access method of indexes.
pub const BTREE: u32 = 403;
/// The OIDs and names of the rows of `pg_language` and `pg_tablespace`. The default comes first.
pub const LANGUAGES: [(u32, &str); 3] = [(12, "internal"), (13, "c"), (14, "sql")];
pub const TABLESPACES: [(u32, &str); 2] = [(1663, "pg_default"), (1664, "pg_global")];

/// PostgreSQL's number for the only encoding.
pub const UTF8: i32 = 6;

/// A row of `pg_constraint`.
#[derive(Clone, Copy)]
pub enum Constraint<'a> {
    PrimaryKey(&'a Index),
    Unique(&'a Index),
    Check(&'a Check),
    ForeignKey(&'a ForeignKey),
}

impl<'a> Constraint<'a> {
    pub fn all(table: &'a Table) -> impl Iterator<Item = Self> {
        let indexes = table.indexes.iter().enumerate().filter(|(_, index)| index.constraint.is_some());
        let keys = indexes.map(|(at, index)| if at == 0 { Self::PrimaryKey(index) } else { Self::Unique(index) });
        keys.chain(table.checks.iter().map(Self::Check)).chain(table.foreign_keys.iter().map(Self::ForeignKey))
    }

    pub fn id(self) -> Oid {
        match self {
            Self::PrimaryKey(index) | Self::Unique(index) => index.constraint.unwrap_or(Oid::NONE),
            Self::Check(check) => check.id,
            Self::ForeignKey(key) => key.id,
        }
    }

    pub fn name(self) -> &'a str {
        match self {
            Self::PrimaryKey(index) | Self::Unique(index) => &index.name,
            Self::Check(check) => &check.name,
            Self::ForeignKey(key) => &key.name,
        }
    }

    pub fn comment(self) -> Option<&'a str> {
        match self {
            Self::PrimaryKey(index) | Self::Unique(index) => index.annotations.constraint_comment.as_deref(),
            Self::Check(check) => check.comment.as_deref(),
            Self::ForeignKey(key) => key.comment.as_deref(),
        }
    }

    pub const fn keyword(self) -> &'static str {
        match self {
            Self::PrimaryKey(_) => "PRIMARY KEY",
            Self::Unique(_) => "UNIQUE",
            Self::Check(_) => "CHECK",
            Self::ForeignKey(_) => "FOREIGN KEY",
        }
    }

    /// Returns the constrained columns, in the order in which the definition first mentions them.
    pub fn columns(self) -> Vec<ColumnId> {
        match self {
            Self::PrimaryKey(index) | Self::Unique(index) => index.key_columns().collect(),
            Self::Check(check) => {
                let mut seen = std::collections::BTreeSet::new();
                check.expr.columns().filter(|column| seen.insert(*column)).collect()
            }
            Self::ForeignKey(key) => key.columns.clone(),
        }
    }

    pub const fn deferral(self) -> Deferral {
        if let Self::ForeignKey(key) = self { key.deferral } else { Deferral::NotDeferrable }
    }

    pub const fn is_validated(self) -> bool {
        match self {
            Self::PrimaryKey(_) | Self::Unique(_) => true,
            Self::Check(check) => check.validated,
            Self::ForeignKey(key) => key.validated,
        }
    }

    /// Returns the result of `pg_get_constraintdef`.
    pub(super) fn definition(self, table: &Table, pretty: bool, env: &Environment) -> Result<String> {
        let body = match self {
            Self::PrimaryKey(index) | Self::Unique(index) => {
                let nulls = if index.nulls_not_distinct { "NULLS NOT DISTINCT " } else { "" };
                format!("{nulls}({}){}", column_list(table, &self.columns())?, include_clause(table, index)?)
            }
            Self::Check(check) => {
                let inheritance = if check.no_inherit { " NO INHERIT" } else { "" };
                format!("({}){inheritance}", styled(&check.expr, table, pretty, env)?)
            }
            Self::ForeignKey(key) => {
                foreign_key_clause(table, key, referenced_table(key, env)?, &relation_name(key.referenced_table, env))?
            }
        };
        Ok(format!("{} {body}{}", self.keyword(), if self.is_validated() { "" } else { " NOT VALID" }))
    }
}

/// Returns the result of `pg_get_constraintdef` for a check of `domain`.
pub fn domain_constraint(domain: &Domain, check: &Check, pretty: bool, env: &Environment) -> Result<String> {
    Constraint::Check(check).definition(&domain.as_table(), pretty, env)
}

/// Returns the check of a domain of the current database that has the OID `id`, with that domain.
pub(super) fn find_domain_constraint(id: Oid, env: &Environment) -> Option<(&Domain, &Check)> {
    let found = env.snapshot.domain_of_constraint(id)?;
    let domain = found.domain().filter(|_| is_in_database(found.header.id, env))?;
    Some((domain, domain.checks.iter().find(|check| check.id == id)?))
}

fn is_in_database(id: Oid, env: &Environment) -> bool {
    env.snapshot.database_of(id).is_some_and(|database| database.header.id == env.database)
}

/// Returns the text that follows `FOREIGN KEY` in the definition of `key`. `name` is the quoted name of `referenced`.
pub fn foreign_key_clause(table: &Table, key: &ForeignKey, referenced: &Table, name: &str) -> Result<String> {
    let mut sql = format!(
        "({}) REFERENCES {name}({}){}",
        column_list(table, &key.columns)?,
        column_list(referenced, &key.referenced_columns)?,
        if key.match_full { " MATCH FULL" } else { "" },
    );
    for (event, reaction) in [(" ON UPDATE ", key.on_update), (" ON DELETE ", key.on_delete)] {
        if reaction != ReferentialAction::NoAction {
            sql.extend([event, action(reaction)]);
        }
    }
    sql.push_str(match key.deferral {
        Deferral::NotDeferrable => "",
        Deferral::InitiallyImmediate => " DEFERRABLE",
        Deferral::InitiallyDeferred => " DEFERRABLE INITIALLY DEFERRED",
    });
    Ok(sql)
}

pub fn referenced_table<'a>(key: &ForeignKey, env: &'a Environment) -> Result<&'a Table> {
    let missing = || SqlError::internal(format!("foreign key {} refers to a missing table", key.name));
    Ok(env.snapshot.table(key.referenced_table).ok_or_else(missing)?)
}

pub const fn action(action: ReferentialAction) -> &'static str {
    match action {
        ReferentialAction::NoAction => "NO ACTION",
        ReferentialAction::Restrict => "RESTRICT",
        ReferentialAction::Cascade => "CASCADE",
        ReferentialAction::SetNull => "SET NULL",
        ReferentialAction::SetDefault => "SET DEFAULT",
    }
}

/// Returns the `CREATE INDEX` statement. If it is `pretty`, the table is qualified only where necessary.
pub fn index(table: &Table, index: &Index, pretty: bool, env: &Environment) -> Result<String> {
    let keys = index.keys.iter().map(|key| Ok(index_part(table, &key.part, pretty, env)? + &key_options(key)));
    let mut sql = format!(
        "CREATE {}INDEX {} ON {} USING btree ({}){}{}",
        if index.unique { "UNIQUE " } else { "" },
        quote_identifier(&index.name),
        if pretty {
            relation_name(table.header.id, env)
        } else {
            qualified(table.header.parent, &table.header.name, env)
        },
        keys.collect::<Result<Vec<_>>>()?.join(", "),
        include_clause(table, index)?,
        if index.nulls_not_distinct { " NULLS NOT DISTINCT" } else { "" },
    );
    let parameter = |(name, value): &(String, String)| match quote_identifier(value) {
        plain if plain == *value => format!("{name}={plain}"),
        _ => format!("{name}={}", quote_literal(value)),
    };
    let parameters: Vec<_> = index.annotations.parameters.own().map(parameter).collect();
    if !parameters.is_empty() {
        sql.extend([" WITH (", &parameters.join(", "), ")"]);
    }
    if let Some(predicate) = &index.predicate {
        sql.extend([" WHERE ", &styled(predicate, table, pretty, env)?]);
    }
    Ok(sql)
}

/// Returns the columns of an index: its keys, followed by those of the `INCLUDE` clause.
pub fn index_parts(index: &Index) -> impl Iterator<Item = KeyPart> {
    index.keys.iter().map(|key| key.part.clone()).chain(index.include.iter().copied().map(KeyPart::Column))
}

pub(super) fn index_part(table: &Table, part: &KeyPart, pretty: bool, env: &Environment) -> Result<String> {
    match part {
        KeyPart::Column(id) => column_list(table, &[*id]),
        KeyPart::Expression(expr, _) => {
            let full = expression(expr, table, env)?;
            let is_call = called_function(&full).is_some() || is_infix_call(&full);
            let sql = styled(expr, table, pretty, env)?;
            Ok(if is_call { sql } else { format!("({sql})") })
        }
    }
}

/// Returns the name of the function if `sql`, which has all its parentheses, is a call.
pub fn called_function(sql: &str) -> Option<&str> {
    // A constant such as `'a.b('::character(4)` also ends with a parenthesis.
    let call = sql.strip_suffix(')').filter(|call| !call.starts_with('\''))?;
    let name = call.split_once('(')?.0.rsplit('.').next()?.trim_matches('"');
    (!name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')).then_some(name)
}

fn key_options(key: &IndexKey) -> String {
    let order = match (key.descending, key.nulls_first) {
        (false, false) => "",
        (false, true) => " NULLS FIRST",
        (true, false) => " DESC NULLS LAST",
        (true, true) => " DESC",
    };
    let collation = key.annotations.collation.as_ref().map(|name| format!(" COLLATE {}", quote_identifier(name)));
    let class = key.operator_class.as_ref().map(|class| format!(" {class}"));
    format!("{}{}{order}", collation.unwrap_or_default(), class.unwrap_or_default())
}

fn include_clause(table: &Table, index: &Index) -> Result<String> {
    Ok(if index.include.is_empty() {
        String::new()
    } else {
        format!(" INCLUDE ({})", column_list(table, &index.include)?)
    })
}

/// Returns the numbers and the names of the columns of a table or a view.
pub fn column_names(relation: Relation<'_>) -> Vec<(ColumnId, &str)> {
    match relation {
        Relation::Table(table) => {
            table.visible_columns().map(|(_, column)| (column.id, column.name.as_str())).collect()
        }
        Relation::View(view) => (1..).zip(&view.columns).map(|(at, it)| (ColumnId(at), it.name.as_str())).collect(),
        Relation::Index(..) | Relation::Sequence(_) => Vec::new(),
    }
}

fn column_list(table: &Table, columns: &[ColumnId]) -> Result<String> {
    let names = columns.iter().map(|id| Ok(quote_identifier(&table.column(*id)?.name)));
    Ok(names.collect::<Result<Vec<_>>>()?.join(", "))
}

/// Returns the result of `pg_get_ruledef` for the only rule of a view.
pub(super) fn rule(view: &Arc<View>, env: &Environment) -> Result<String> {
    let name = qualified(view.header.parent, &view.header.name, env);
    Ok(format!(
        "CREATE RULE \"_RETURN\" AS
    ON SELECT TO {name} DO INSTEAD {}",
        env.session()?.view_definition(view, env)?
    ))
}

/// Returns the text of a stored expression, with the current names of its columns and relations.
pub fn expression(expr: &StoredExpr, table: &Table, env: &Environment) -> Result<String> {
    let qualified = env.may_hide_types().then(|| with_qualified_types(expr, env)).transpose()?;
    qualified.as_ref().unwrap_or(expr).to_sql(table, &env.snapshot, env, |kind, id| match env.snapshot.get(id) {
        Some(Descriptor::Extension(extension)) if env.is_in_search_path(extension) => String::new(),
        Some(Descriptor::Extension(extension)) => extension.header.name.clone(),
        _ => env.object_name(kind, id.0).unwrap_or_else(|| id.to_string()),
    })
}

/// Returns a copy of `expr` whose built-in types have their schema where the search path hides them.
fn with_qualified_types(expr: &StoredExpr, env: &Environment) -> Result<StoredExpr> {
    let qualify =
        |text: &str| env.add_work(env.settings.search_path.len()).map(|()| env.qualify_types(text.to_owned()));
    let mut fragments = Vec::new();
    for fragment in &expr.0 {
        let mut fragment = fragment.clone();
        match &mut fragment {
            Fragment::Sql(text) => {
                // Every second part lies within a string constant.
                let (mut parts, mut qualified) = (text.split('\'').enumerate().peekable(), String::new());
                while let Some((position, part)) = parts.next() {
                    let next = parts.peek().map(|(_, next)| *next);
                    let casts = ["::regtype", "::regprocedure", "::regoperator"];
                    let has_types = position % 2 == 0 || casts.iter().any(|it| next.unwrap_or("").starts_with(it));
                    qualified.push_str(&if has_types { qualify(part)? } else { part.to_owned() });
                    qualified.extend(next.map(|_| '\''));
                }
                *text = qualified;
            }
            Fragment::Routines { names, .. } => {
                for (_, name) in names.iter_mut().flatten() {
                    *name = qualify(name)?;
                }
            }
            &mut Fragment::Relation(id) => {
                fragments.push(Fragment::Objects { kind: BaseType::Regclass, ids: vec![Some(id)], lower_bound: None });
                fragment = Fragment::Sql(qualify("::regclass")?);
            }
            _ => {}
        }
        fragments.push(fragment);
    }
    Ok(StoredExpr(fragments))
}

fn styled(expr: &StoredExpr, table: &Table, pretty: bool, env: &Environment) -> Result<String> {
    expression(expr, table, env).map(|sql| if pretty { simplify(&sql) } else { sql })
}

/// Returns the name of the trigger that stands for the disabled foreign keys of `table`, if it has any.
pub fn disabled_trigger(table: &Table, env: &Environment) -> Option<String> {
    let disabled = &table.disabled_keys;
    let exists = !disabled.is_empty() && !env.snapshot.foreign_keys_around(table).is_disjoint(disabled);
    exists.then(|| format!("RI_ConstraintTrigger_{}", table.header.id))
}

/// Returns the result of `pg_get_triggerdef` for the trigger of [`disabled_trigger`], which has its table's OID `id`.
pub(super) fn trigger(id: Oid, env: &Environment) -> Option<String> {
    let table = env.snapshot.table(id).filter(|_| is_in_database(id, env))?;
    let (name, table) = (disabled_trigger(table, env)?, relation_name(id, env));
    Some(format!("CREATE CONSTRAINT TRIGGER \"{name}\" AFTER INSERT OR DELETE OR UPDATE ON {table} FOR EACH ROW"))
}

fn relation_name(id: Oid, env: &Environment) -> String {
    env.object_name(BaseType::Regclass, id.0).unwrap_or_else(|| id.to_string())
}

pub(super) fn qualified(schema: Oid, name: &str, env: &Environment) -> String {
    format!("{}.{}", quote_identifier(env.schema_name(schema).unwrap_or_default()), quote_identifier(name))
}

/// Returns the OID of the catalog that lists an object, and the object's comment.
pub fn comment(id: Oid, env: &Environment) -> Option<(Oid, &str)> {
    if let Some((_, check)) = find_domain_constraint(id, env) {
        return Some((PG_CONSTRAINT, check.comment.as_deref()?));
    }
    let (catalog, comment) = match (env.snapshot.get(id), env.snapshot.relation(id)) {
        (Some(Descriptor::Database(database)), _) => (PG_DATABASE, &database.header.comment),
        (Some(Descriptor::Type(found)), _) if is_in_database(id, env) => (PG_TYPE, &found.header.comment),
        (Some(Descriptor::Schema(schema)), _) => (PG_NAMESPACE, &schema.header.comment),
        (Some(Descriptor::Extension(extension)), _) => (PG_EXTENSION, &extension.header.comment),
        (Some(Descriptor::Publication(publication)), _) => (PG_PUBLICATION, &publication.header.comment),
        (None, None) if env.snapshot.table_of_part(id).is_some() => {
            let table = env.snapshot.table_of_part(id).filter(|table| env.relation(table.header.id).is_some())?;
            return Some((PG_CONSTRAINT, Constraint::all(table).find(|it| it.id() == id)?.comment()?));
        }
        (_, Some(Relation::Index(_, index))) => (PG_CLASS, &index.comment),
        (_, relation) => (PG_CLASS, &relation?.header().comment),
    };
    Some((catalog, comment.as_deref()?))
}

/// Returns the number and the comment of each column of a table or a view that has one.
pub fn column_comments(relation: Relation<'_>) -> Vec<(i32, &str)> {
    let comments: Vec<_> = match relation {
        Relation::Table(table) => table.columns.iter().map(|column| (column.id.0.into(), &column.comment)).collect(),
        Relation::View(view) => (1..).zip(view.columns.iter().map(|column| &column.comment)).collect(),
        Relation::Index(..) | Relation::Sequence(_) => Vec::new(),
    };
    comments.into_iter().filter_map(|(number, comment)| Some((number, comment.as_deref()?))).collect()
}
