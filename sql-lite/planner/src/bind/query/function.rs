//! Functions in `FROM`, and the plan nodes for set-returning functions in the select list.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_sql_functions::functions::{ARRAY_MEMBER, SCALAR_MEMBER, needs_column_definitions};
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::value::{BaseType, Type};
use pg_query::protobuf::{FuncCall, RangeFunction};
use pg_query::{Node, NodeEnum};

use crate::bind::Binder;
use crate::bind::ast::{self, expect_node};
use crate::bind::columns::{Column, compute, free_vars};
use crate::bind::limits::check_list_length;
use crate::bind::scope::{Clause, Item};
use crate::introspection::check_collation;
use crate::plan::{Call, Expr, ExprKind, Plan, Var};

/// The functions of one `FROM` item, and the columns that they yield.
#[derive(Default)]
struct Functions {
    sets: Vec<(Var, Call)>,
    scalars: Vec<(Var, Expr)>,
    /// The fields of the results that are records.
    fields: Vec<(Var, Expr)>,
    columns: Vec<Column>,
}

/// One call of a `FROM` item. It borrows the syntax tree, of which nested items would otherwise each hold a copy.
#[derive(Clone, Copy)]
struct FromCall<'n> {
    node: &'n NodeEnum,
    /// The one argument that this call takes, if `node` is `unnest` with several.
    unnested: Option<&'n Node>,
    /// The column definition list, or none.
    definitions: &'n [Node],
}

impl Binder<'_> {
    pub(super) fn function_item(&mut self, node: &RangeFunction) -> Result<(Plan, Item)> {
        let calls = function_nodes(node)?;
        let first = calls.first().ok_or_else(ast::malformed)?.node;
        let alias = node.alias.as_ref().map(|alias| alias.aliasname.as_str());
        let mut functions = Functions::default();
        for call in &calls {
            let name = alias.filter(|_| calls.len() == 1).unwrap_or_else(|| ast::column_name(call.node));
            self.add_function(*call, name, &mut functions).map_err(|error| error.at(ast::location(call.node)))?;
        }
        let Functions { sets, mut scalars, fields, mut columns } = functions;
        let is_scalar = fields.is_empty() && columns.len() == 1 && !node.ordinality;
        columns.extend(node.ordinality.then(|| self.vars.add_column("ordinality", Type::INT8)));
        let ordinality = columns.last().filter(|_| node.ordinality).map(|column| column.var);
        let plan = if sets.is_empty() {
            scalars.extend(ordinality.map(|var| (var, Expr::constant(1, Type::INT8))));
            compute(Plan::one_row(), scalars)
        } else if scalars.is_empty() {
            Plan::ProjectSet { input: Box::new(Plan::one_row()), calls: sets, ordinality }
        } else {
            return Err(SqlError::unsupported("ROWS FROM with both scalar and set-returning functions"));
        };
        Ok((compute(plan, fields), Item { is_scalar, ..Item::new(ast::column_name(first), columns) }))
    }

    /// `name` is the name of the function's column, unless the function names its columns itself.
    fn add_function(&mut self, call: FromCall<'_>, mut name: &str, functions: &mut Functions) -> Result<()> {
        let outer = std::mem::replace(&mut self.scope.current().clause, Clause::FromFunction);
        let expr = match call.unnested {
            Some(argument) => self.unnest_call(argument)?,
            None => self.expr(call.node)?,
        };
        let case_rules = self.collations.last;
        self.scope.current().clause = outer;
        let mut sets = std::mem::take(&mut self.scope.current().deferred.sets);
        let own_call =
            if let ExprKind::Call(call) = &expr.kind { Some(call) } else { sets.last().map(|(_, call)| call) };
        let takes_definitions = own_call.is_some_and(|call| needs_column_definitions(call.function));
        let var = match sets.pop() {
            None => {
                let expr = self.known(expr)?;
                let var = self.vars.add_for(name, &expr);
                functions.scalars.push((var, expr));
                var
            }
            Some((var, call)) if sets.is_empty() && expr.kind == ExprKind::Var(var) => {
                name = call.function.columns.first().map_or(name, |(name, _)| name);
                functions.sets.push((var, call));
                var
            }
            Some(_) => {
                return Err(error!(FEATURE_NOT_SUPPORTED, "set-returning functions must appear at top level of FROM"));
            }
        };
        let result = self.vars.expr(var);
        match (call.definitions, result.ty == Type::RECORD) {
            ([], _) => {}
            (definitions, _) if takes_definitions => return self.add_defined_columns(&result, definitions, functions),
            (_, true) if self.vars.fields_of(&result).is_some() => {
                let message = "a column definition list is redundant for a function with OUT parameters";
                return Err(error!(SYNTAX_ERROR, "{message}"));
            }
            (_, true) => return Err(SqlError::unsupported("a column definition list for this function")),
            (_, false) => {
                let message = "a column definition list is only allowed for functions returning \"record\"";
                return Err(error!(SYNTAX_ERROR, "{message}"));
            }
        }
        if result.ty != Type::RECORD {
            self.inherit_collation(var, case_rules);
            functions.columns.push(Column { name: name.to_owned(), var });
            return Ok(());
        }
        if self.vars.fields_of(&result).is_none() {
            return Err(error!(
                SYNTAX_ERROR,
                "a column definition list is required for functions returning \"record\""
            ));
        }
        for (name, field) in self.expand_record(result)? {
            let column = self.vars.add_column(&name, field.ty);
            self.inherit_collation(column.var, case_rules);
            functions.fields.push((column.var, field));
            functions.columns.push(column);
        }
        Ok(())
    }

    /// Adds the columns that `definitions` declare for `object`, a result of `json_to_record` or one of its relatives.
    fn add_defined_columns(&mut self, object: &Expr, definitions: &[Node], functions: &mut Functions) -> Result<()> {
        check_list_length(definitions.len(), "column definition lists")?;
        let mut names = BTreeSet::new();
        for definition in definitions {
            let definition = expect_node!(definition, ColumnDef)?;
            let name = definition.colname.as_str();
            if !names.insert(name) {
                return Err(error!(DUPLICATE_COLUMN, "column name \"{name}\" specified more than once"));
            }
            let declared = self.type_name(definition.type_name.as_ref().ok_or_else(ast::malformed)?)?;
            let ty = declared.ty;
            if matches!(ty.base, BaseType::Record | BaseType::Void | BaseType::Unknown | BaseType::AnyArray) {
                return Err(error!(INVALID_TABLE_DEFINITION, "column \"{name}\" has pseudo-type {ty}"));
            }
            let keeps_quotes = Expr::constant(matches!(ty.base, BaseType::Json | BaseType::Jsonb), Type::BOOL);
            let args = vec![object.clone(), Expr::constant(name, Type::TEXT), keeps_quotes];
            let (member, text) =
                if ty.is_array { (ARRAY_MEMBER, Type::TEXT.array()) } else { (SCALAR_MEMBER, Type::TEXT) };
            let input = Box::new(Expr::new(ExprKind::Call(Call::new(member, args)), text));
            let value = self.with_domain(Expr::new(ExprKind::Cast { input, explicit: false }, ty), declared.domain)?;
            let var = self.vars.add_for(name, &value);
            let collation = definition.coll_clause.as_ref().map_or(&[][..], |clause| &clause.collname);
            check_collation(collation, self.env)?;
            self.vars.set_case_rules(var, self.declared_case_rules(ast::strings(collation).pop(), declared.domain));
            functions.fields.push((var, value));
            functions.columns.push(Column { name: name.to_owned(), var });
        }
        Ok(())
    }
}

/// Returns the calls of a `FROM` item. `unnest(a, b)` stands for `ROWS FROM (unnest(a), unnest(b))`.
fn function_nodes(node: &RangeFunction) -> Result<Vec<FromCall<'_>>> {
    let mut calls = Vec::new();
    for entry in &node.functions {
        let [call, definitions] = &expect_node!(entry, List)?.items[..] else { return Err(ast::malformed()) };
        let definitions = match (&definitions.node, &node.coldeflist[..]) {
            (Some(NodeEnum::List(own)), []) => &own.items[..],
            (None, shared) if shared.is_empty() || (node.functions.len() == 1 && !node.ordinality) => shared,
            _ => {
                return Err(error!(SYNTAX_ERROR, "a column definition list must follow its function here")
                    .with_hint("Put the column definition list inside ROWS FROM()."));
            }
        };
        let call = ast::content(call)?;
        match call {
            NodeEnum::FuncCall(unnest) if is_multiple_unnest(unnest) => {
                calls.extend(unnest.args.iter().map(|argument| FromCall {
                    node: call,
                    unnested: Some(argument),
                    definitions,
                }));
            }
            _ => calls.push(FromCall { node: call, unnested: None, definitions }),
        }
    }
    Ok(calls)
}

/// As in PostgreSQL, a call with any further syntax is an ordinary one.
pub(crate) fn is_multiple_unnest(call: &FuncCall) -> bool {
    let is_plain = call.agg_order.is_empty() && !call.agg_distinct && !call.func_variadic;
    call.args.len() > 1 && is_plain && ast::strings(&call.funcname) == ["unnest"]
}

/// Adds one `ProjectSet` for each level of nesting among `calls`.
pub(super) fn plan_sets(input: Plan, calls: Vec<(Var, Call)>) -> Plan {
    let mut depths = BTreeMap::new();
    let mut layers: BTreeMap<usize, Vec<_>> = BTreeMap::new();
    for (var, call) in calls {
        let depth = free_vars(&call.args).iter().filter_map(|var| depths.get(var)).max().map_or(0, |depth| depth + 1);
        depths.insert(var, depth);
        layers.entry(depth).or_default().push((var, call));
    }
    layers.into_values().fold(input, |input, calls| Plan::ProjectSet {
        input: Box::new(input),
        calls,
        ordinality: None,
    })
}

/// Removes and returns the calls on which the variables in `needed` depend.
pub(super) fn take_needed(calls: &mut Vec<(Var, Call)>, mut needed: BTreeSet<Var>) -> Vec<(Var, Call)> {
    for (var, call) in calls.iter().rev() {
        if needed.contains(var) {
            needed.extend(free_vars(&call.args));
        }
    }
    calls.extract_if(.., |(var, _)| needed.contains(var)).collect()
}
