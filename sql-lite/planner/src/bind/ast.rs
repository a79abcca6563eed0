//! Accessors for the expressions and queries of the parse tree, and the names of output columns.

pub(super) use flotilla_sql_functions::parse::{child, malformed, string, strings};
use flotilla_sql_types::error::Result;
use pg_query::NodeEnum;
use pg_query::protobuf::{AExprKind, MinMaxOp, Node, SelectStmt, SqlValueFunctionOp, SubLink, SubLinkType, a_const};

/// Returns the content of a node that the grammar guarantees to be of one kind.
macro_rules! expect_node {
    ($node:expr, $kind:ident) => {
        match &$node.node {
            Some(pg_query::NodeEnum::$kind(content)) => Ok(content),
            _ => Err($crate::bind::ast::malformed()),
        }
    };
}
pub(super) use expect_node;

pub(super) fn content(node: &Node) -> Result<&NodeEnum> {
    node.node.as_ref().ok_or_else(malformed)
}

pub(super) fn optional(node: &Option<Box<Node>>) -> Option<&NodeEnum> {
    node.as_ref()?.node.as_ref()
}

pub(super) fn ends_with_star(nodes: &[Node]) -> bool {
    matches!(nodes.last(), Some(Node { node: Some(NodeEnum::AStar(_)) }))
}

/// Returns the name in a column reference that has no qualifier.
pub(super) fn bare_name(node: &NodeEnum) -> Option<&str> {
    match node {
        NodeEnum::ColumnRef(column) if column.fields.len() == 1 => string(&column.fields[0]),
        _ => None,
    }
}

pub(super) fn integer(node: &NodeEnum) -> Option<i32> {
    let NodeEnum::AConst(constant) = node else { return None };
    if let Some(a_const::Val::Ival(integer)) = constant.val { Some(integer.ival) } else { None }
}

/// Returns the offset in the query text that errors about an expression point to, or -1.
pub(super) fn location(node: &NodeEnum) -> i32 {
    macro_rules! location_of {
        ($($kind:ident)*) => {
            match node {
                $(NodeEnum::$kind(node) => node.location,)*
                _ => -1,
            }
        };
    }
    location_of! {
        AArrayExpr AConst AExpr BoolExpr BooleanTest CaseExpr CoalesceExpr CollateClause ColumnRef FuncCall MinMaxExpr
        GroupingFunc NullTest ParamRef RowExpr SetToDefault SqlvalueFunction SubLink TypeCast
    }
}

/// Returns the name of an output column that has no alias.
pub fn column_name(node: &NodeEnum) -> &str {
    own_name(node).or_else(|| fallback_name(node)).unwrap_or("?column?")
}

/// Returns the name that an expression keeps through casts.
fn own_name(node: &NodeEnum) -> Option<&str> {
    match node {
        NodeEnum::ColumnRef(column) => column.fields.iter().rev().find_map(string),
        NodeEnum::AIndirection(path) => {
            path.indirection.iter().rev().find_map(string).or_else(|| own_name(optional(&path.arg)?))
        }
        NodeEnum::FuncCall(call) => call.funcname.last().and_then(string),
        NodeEnum::AExpr(expr) if expr.kind() == AExprKind::AexprNullif => Some("nullif"),
        NodeEnum::TypeCast(cast) => own_name(optional(&cast.arg)?),
        NodeEnum::CollateClause(collate) => own_name(optional(&collate.arg)?),
        NodeEnum::CaseExpr(case) => own_name(optional(&case.defresult)?),
        NodeEnum::SubLink(link) => subquery_name(link),
        NodeEnum::AArrayExpr(_) => Some("array"),
        NodeEnum::RowExpr(_) => Some("row"),
        NodeEnum::CoalesceExpr(_) => Some("coalesce"),
        NodeEnum::GroupingFunc(_) => Some("grouping"),
        NodeEnum::MinMaxExpr(expr) => Some(if expr.op() == MinMaxOp::IsGreatest { "greatest" } else { "least" }),
        NodeEnum::SqlvalueFunction(function) => Some(keyword(function.op())),
        _ => None,
    }
}

fn fallback_name(node: &NodeEnum) -> Option<&str> {
    match node {
        NodeEnum::TypeCast(cast) => cast.type_name.as_ref()?.names.last().and_then(string),
        NodeEnum::CaseExpr(_) => Some("case"),
        NodeEnum::CollateClause(collate) => fallback_name(optional(&collate.arg)?),
        NodeEnum::AIndirection(path) => fallback_name(optional(&path.arg)?),
        _ => None,
    }
}

fn subquery_name(link: &SubLink) -> Option<&str> {
    match (link.sub_link_type(), optional(&link.subselect)?) {
        (SubLinkType::ExistsSublink, _) => Some("exists"),
        (SubLinkType::ArraySublink, _) => Some("array"),
        (SubLinkType::ExprSublink, NodeEnum::SelectStmt(select)) => first_column_name(select),
        _ => None,
    }
}

/// Returns `None` for `*`, whose first column is only known after binding.
fn first_column_name(mut select: &SelectStmt) -> Option<&str> {
    while let Some(left) = &select.larg {
        select = left;
    }
    let Some(first) = select.target_list.first() else { return Some("column1") };
    let target = expect_node!(first, ResTarget).ok()?;
    match optional(&target.val)? {
        _ if !target.name.is_empty() => Some(&target.name),
        NodeEnum::ColumnRef(column) if ends_with_star(&column.fields) => None,
        value => Some(column_name(value)),
    }
}

/// Returns the keyword of a function that is called without parentheses.
pub(super) const fn keyword(op: SqlValueFunctionOp) -> &'static str {
    use SqlValueFunctionOp as Op;
    match op {
        Op::SvfopCurrentDate => "current_date",
        Op::SvfopCurrentTime | Op::SvfopCurrentTimeN => "current_time",
        Op::SvfopCurrentTimestamp | Op::SvfopCurrentTimestampN => "current_timestamp",
        Op::SvfopLocaltime | Op::SvfopLocaltimeN => "localtime",
        Op::SvfopLocaltimestamp | Op::SvfopLocaltimestampN => "localtimestamp",
        Op::SvfopCurrentRole => "current_role",
        Op::SvfopCurrentUser => "current_user",
        Op::SvfopUser => "user",
        Op::SvfopSessionUser => "session_user",
        Op::SvfopCurrentCatalog => "current_catalog",
        Op::SvfopCurrentSchema => "current_schema",
        Op::SqlvalueFunctionOpUndefined => "?column?",
    }
}
