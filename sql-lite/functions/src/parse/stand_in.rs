//! Simpler forms of a rejected statement, for `flotilla sql check`.
//!
//! A statement fails at its first unsupported feature, and the statements that use its object then fail too. To find
//! the remaining features, the check creates a *stand-in*: the same object with only those of its parts that the server
//! accepts. This module knows what the parts of a statement are, but not which of them are supported.
//!
//! The functions need a thread with [`STACK_BYTES`](super::STACK_BYTES).

use pg_query::protobuf::{
    AConst, AlterTableStmt, ColumnDef, CreateStmt, CreateTableAsStmt, ObjectType, RangeVar, SelectStmt,
    TableLikeClause, TypeName,
};
use pg_query::{Node, NodeEnum};

use super::{Ast, parse};

fn parse_one(sql: &str) -> Option<NodeEnum> {
    match parse(sql).ok()?.pop()?.ast {
        Ast::Postgres(statement) => Some(statement),
        Ast::Extension(_) => None,
    }
}

/// Returns the names, without their schemas, of the objects, columns and constraints that a statement creates. The
/// columns of a new relation are left out.
#[must_use]
pub fn created_names(sql: &str) -> Vec<String> {
    let relation = |name: Option<RangeVar>| name.map(|name| name.relname);
    let name = match parse_one(sql) {
        Some(NodeEnum::AlterTableStmt(alter)) => return added_names(alter),
        Some(NodeEnum::CreateStmt(create)) => relation(create.relation),
        Some(NodeEnum::CreateForeignTableStmt(create)) => create.base_stmt.and_then(|table| relation(table.relation)),
        Some(NodeEnum::CreateTableAsStmt(create)) => create.into.and_then(|into| relation(into.rel)),
        Some(NodeEnum::ViewStmt(create)) => relation(create.view),
        Some(NodeEnum::CreateSeqStmt(create)) => relation(create.sequence),
        Some(NodeEnum::CompositeTypeStmt(create)) => relation(create.typevar),
        Some(NodeEnum::CreateRangeStmt(create)) => last_name(&create.type_name),
        Some(NodeEnum::CreateEnumStmt(create)) => last_name(&create.type_name),
        Some(NodeEnum::CreateDomainStmt(create)) => last_name(&create.domainname),
        Some(NodeEnum::CreateFunctionStmt(create)) => last_name(&create.funcname),
        Some(NodeEnum::CreateStatsStmt(create)) => last_name(&create.defnames),
        Some(NodeEnum::DefineStmt(create)) => last_name(&create.defnames),
        Some(NodeEnum::IndexStmt(create)) => Some(create.idxname),
        Some(NodeEnum::CreateSchemaStmt(create)) => Some(create.schemaname),
        Some(NodeEnum::CreateExtensionStmt(create)) => Some(create.extname),
        Some(NodeEnum::CreateTrigStmt(create)) => Some(create.trigname),
        Some(NodeEnum::CreatePolicyStmt(create)) => Some(create.policy_name),
        Some(NodeEnum::RuleStmt(create)) => Some(create.rulename),
        Some(NodeEnum::CreatedbStmt(create)) => Some(create.dbname),
        Some(NodeEnum::CreatePublicationStmt(create)) => Some(create.pubname),
        Some(NodeEnum::CreateTableSpaceStmt(create)) => Some(create.tablespacename),
        _ => None,
    };
    name.into_iter().filter(|name| !name.is_empty()).collect()
}

fn added_names(alter: AlterTableStmt) -> Vec<String> {
    let name = |command: Node| {
        let NodeEnum::AlterTableCmd(command) = command.node? else { return None };
        match command.def?.node? {
            NodeEnum::ColumnDef(column) => Some(column.colname),
            NodeEnum::Constraint(constraint) => Some(constraint.conname),
            _ => None,
        }
    };
    alter.cmds.into_iter().filter_map(name).filter(|name| !name.is_empty()).collect()
}

fn last_name(parts: &[Node]) -> Option<String> {
    if let NodeEnum::String(name) = parts.last()?.node.as_ref()? { Some(name.sval.clone()) } else { None }
}

/// Returns `sql` with only some of its optional parts, and the number of these parts. `keeps` is called with the number
/// of each, from 0. A part needs only parts with lower numbers. A column without its type has the type `text`.
///
/// Returns `None` for a statement that has no such parts.
#[must_use]
pub fn stand_in(sql: &str, keeps: &dyn Fn(usize) -> bool) -> Option<(String, usize)> {
    let (mut statement, mut parts) = (parse_one(sql)?, Parts { keeps, count: 0 });
    if let NodeEnum::CreateForeignTableStmt(create) = &mut statement {
        statement = NodeEnum::CreateStmt(create.base_stmt.take()?);
    }
    match &mut statement {
        NodeEnum::CreateStmt(create) => parts.table(create),
        NodeEnum::CreateTableAsStmt(create) => parts.table_as(create)?,
        NodeEnum::ViewStmt(create) => {
            parts.query(create.query.as_mut()?)?;
            parts.list(&mut create.options);
            if !parts.keeps_next() {
                create.set_with_check_option(pg_query::protobuf::ViewCheckOption::NoCheckOption);
            }
        }
        NodeEnum::CreateDomainStmt(create) => {
            parts.column_type(&mut create.type_name);
            parts.optional(&mut create.coll_clause);
            parts.list(&mut create.constraints);
        }
        NodeEnum::AlterTableStmt(alter) if alter.cmds.len() > 1 => {
            parts.list(&mut alter.cmds);
            if alter.cmds.is_empty() {
                return Some((String::new(), parts.count));
            }
        }
        _ => return None,
    }
    Some((statement.deparse(pg_query::DeparseOptions::default()).ok()?, parts.count))
}

/// Numbers the parts of a statement, and removes those that are not kept. The numbers must not depend on which are.
struct Parts<'a> {
    keeps: &'a dyn Fn(usize) -> bool,
    count: usize,
}

impl Parts<'_> {
    fn keeps_next(&mut self) -> bool {
        self.count += 1;
        (self.keeps)(self.count - 1)
    }

    /// Treats a clause as one part, unless it is absent.
    fn optional<T: Default + PartialEq>(&mut self, clause: &mut T) {
        if *clause != T::default() && !self.keeps_next() {
            *clause = T::default();
        }
    }

    /// Treats each item as a part.
    fn list(&mut self, items: &mut Vec<Node>) {
        items.retain(|_| self.keeps_next());
    }

    fn column_type(&mut self, ty: &mut Option<TypeName>) {
        if ty.is_some() && !self.keeps_next() {
            let name = node(NodeEnum::String(pg_query::protobuf::String { sval: "text".to_owned() }));
            *ty = Some(TypeName { names: vec![name], typemod: -1, ..TypeName::default() });
        }
    }

    fn table(&mut self, create: &mut CreateStmt) {
        // The constraints of a column may refer to later columns.
        for column in columns(create) {
            self.column_type(&mut column.type_name);
        }
        self.parents(create);
        for column in columns(create) {
            self.optional(&mut column.coll_clause);
            self.optional(&mut column.compression);
            self.optional(&mut column.storage_name);
            self.list(&mut column.constraints);
            column.fdwoptions.clear();
        }
        let is_copied = |item: &Node| matches!(&item.node, Some(NodeEnum::TableLikeClause(it)) if it.options == COPIED);
        create
            .table_elts
            .retain(|item| matches!(item.node, Some(NodeEnum::ColumnDef(_))) || is_copied(item) || self.keeps_next());
        self.optional(&mut create.of_typename);
        self.optional(&mut create.partspec);
        self.list(&mut create.options);
        self.optional(&mut create.access_method);
        self.optional(&mut create.tablespacename);
        // A typed table or a partition lists columns without types, to give them constraints.
        if create.of_typename.is_none() && create.partbound.is_none() {
            create
                .table_elts
                .retain(|item| !matches!(&item.node, Some(NodeEnum::ColumnDef(it)) if it.type_name.is_none()));
        }
    }

    /// Without its parents, a table copies their columns with `LIKE`.
    fn parents(&mut self, create: &mut CreateStmt) {
        if create.inh_relations.is_empty() {
            return;
        }
        let (copies, inherits) = (self.keeps_next(), self.keeps_next());
        if !inherits {
            create.partbound = None;
            for parent in std::mem::take(&mut create.inh_relations) {
                if let (Some(NodeEnum::RangeVar(parent)), true) = (parent.node, copies) {
                    let like = TableLikeClause { relation: Some(parent), options: COPIED, relation_oid: 0 };
                    create.table_elts.insert(0, node(NodeEnum::TableLikeClause(like)));
                }
            }
        }
    }

    /// The stand-in of a materialized view is a table.
    fn table_as(&mut self, create: &mut CreateTableAsStmt) -> Option<()> {
        self.query(create.query.as_mut()?)?;
        self.list(&mut create.into.as_mut()?.options);
        if create.objtype() != ObjectType::ObjectTable && !self.keeps_next() {
            create.set_objtype(ObjectType::ObjectTable);
        }
        Some(())
    }

    fn query(&mut self, query: &mut Node) -> Option<()> {
        let Some(NodeEnum::SelectStmt(select)) = &mut query.node else { return None };
        self.optional(&mut select.with_clause);
        self.select(select);
        Some(())
    }

    /// An output column without its expression is NULL.
    fn select(&mut self, select: &mut SelectStmt) {
        if let (Some(left), Some(right)) = (&mut select.larg, &mut select.rarg) {
            // The types of the two sides must match, which NULL always does.
            self.select(left);
            self.select(right);
        }
        self.list(&mut select.from_clause);
        self.optional(&mut select.where_clause);
        self.optional(&mut select.group_clause);
        self.optional(&mut select.having_clause);
        self.optional(&mut select.window_clause);
        for item in &mut select.target_list {
            if let Some(NodeEnum::ResTarget(target)) = &mut item.node
                && !self.keeps_next()
            {
                if target.name.is_empty()
                    && let Some(NodeEnum::ColumnRef(column)) = target.val.as_ref().and_then(|it| it.node.as_ref())
                {
                    target.name = last_name(&column.fields).unwrap_or_default();
                }
                if target.name.is_empty() {
                    target.name = format!("column{}", self.count);
                }
                target.val = Some(Box::new(node(NodeEnum::AConst(AConst { isnull: true, ..AConst::default() }))));
            }
        }
        self.optional(&mut select.sort_clause);
        self.optional(&mut select.distinct_clause);
    }
}

/// The options of the `LIKE` clause that replaces a parent: `INCLUDING DEFAULTS`.
const COPIED: u32 = 1 << 3;

fn columns(create: &mut CreateStmt) -> impl Iterator<Item = &mut ColumnDef> {
    create.table_elts.iter_mut().filter_map(|item| match &mut item.node {
        Some(NodeEnum::ColumnDef(column)) => Some(&mut **column),
        _ => None,
    })
}

const fn node(content: NodeEnum) -> Node {
    Node { node: Some(content) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stand_in_keeps_the_names_and_the_chosen_parts() {
        let table = "CREATE TABLE s.t (a xml NOT NULL, b int DEFAULT f(), CHECK (b > 0)) PARTITION BY LIST (b)";
        assert_eq!(stand_in(table, &|_| false), Some(("CREATE TABLE s.t (a text, b text)".to_owned(), 6)));
        let kept = stand_in(table, &|part| [1, 2, 4].contains(&part)).unwrap().0;
        assert_eq!(kept, "CREATE TABLE s.t (a text NOT NULL, b int, CHECK (b > 0))");
        let view = "CREATE MATERIALIZED VIEW v AS SELECT t.a, f(b) AS c FROM t";
        assert_eq!(stand_in(view, &|part| part < 2).unwrap().0, "CREATE TABLE v AS SELECT t.a, NULL AS c FROM t");
        assert_eq!(stand_in("CREATE INDEX i ON t USING gin (a)", &|_| false), None);
        assert_eq!(created_names(table), ["t"]);
        assert_eq!(created_names("ALTER TABLE t ADD c xml, ADD CONSTRAINT k EXCLUDE (c WITH =)"), ["c", "k"]);
    }
}
