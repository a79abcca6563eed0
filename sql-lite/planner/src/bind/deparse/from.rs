//! Writes the `FROM` clause. It visits the entries in the order in which `range_table` has added and named them.

use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::quote_identifier;
use flotilla_sql_types::value::{BaseType, FormatContext};
use pg_query::NodeEnum;
use pg_query::protobuf::{JoinExpr, JoinType, Node, RangeFunction, RangeVar};

use super::query::OutputNames;
use super::range_table::{RangeEntry, alias_of};
use super::{Casts, Deparser};
use crate::bind::ast::{self, expect_node};
use crate::bind::query::is_multiple_unnest;

/// Returns the number of ranges of an entry.
fn range_count(node: &NodeEnum) -> Result<usize> {
    let NodeEnum::JoinExpr(join) = node else { return Ok(1) };
    Ok(1 + range_count(ast::child(&join.larg)?)? + range_count(ast::child(&join.rarg)?)?)
}

impl<'a> Deparser<'a, '_> {
    pub(super) fn write_from_clause(&mut self, entries: &'a [Node]) -> Result<()> {
        for (position, entry) in entries.iter().enumerate() {
            if position == 0 {
                self.out.clause("   FROM ")?;
            } else {
                self.text(",")?;
                self.out.next_entry();
            }
            self.entry(ast::content(entry)?)?;
        }
        Ok(())
    }

    /// Returns the range of the entry that has just been written.
    fn take_range(&mut self) -> Result<&RangeEntry> {
        let level = self.level();
        level.next += 1;
        level.ranges.get(level.next - 1).ok_or_else(ast::malformed)
    }

    fn entry(&mut self, node: &'a NodeEnum) -> Result<()> {
        let own_name = match node {
            NodeEnum::JoinExpr(join) => return self.join(join, range_count(node)? - 1),
            NodeEnum::RangeVar(name) => Some(self.relation(name)?),
            NodeEnum::RangeSubselect(subquery) => {
                self.enclosed(if subquery.lateral { "LATERAL (" } else { "(" }, ")", |this| {
                    this.nested_query(&subquery.subquery, OutputNames { of_view: &[], are_visible: true })
                })?;
                None
            }
            NodeEnum::RangeFunction(function) => {
                let used = &self.trace.item(node)?.used;
                let is_lateral = function.lateral || used.iter().any(|var| self.level().has_var(*var));
                self.enclosed(if is_lateral { "LATERAL " } else { "" }, "", |this| this.functions(function))?;
                if !function.coldeflist.is_empty() {
                    return self.alias_with_types();
                }
                None
            }
            _ => return Err(ast::malformed()),
        };
        let range = self.take_range()?;
        let needs_alias = alias_of(node).is_some() || range.lists_columns || range.name != own_name;
        let alias = if needs_alias { alias_text(range) } else { String::new() };
        self.text(&alias)
    }

    /// Writes the name of a relation or a CTE, and returns it without its schema.
    fn relation(&mut self, node: &RangeVar) -> Result<String> {
        let (env, Some(id)) = (self.binder.env, self.trace.relation(node)) else {
            return self.text(&quote_identifier(&node.relname)).map(|()| node.relname.clone());
        };
        let relation = env.snapshot.relation(id);
        let name = relation.map_or(node.relname.as_str(), |relation| relation.name());
        let mut text = env.object_name(BaseType::Regclass, id.0).unwrap_or_else(|| quote_identifier(name).into_owned());
        // A CTE of the same name would hide the relation.
        if text == quote_identifier(name) && self.levels.iter().any(|level| level.ctes.iter().any(|cte| cte == name)) {
            let schema = relation.and_then(|relation| env.schema_name(relation.header().parent));
            text = format!("{}.{text}", quote_identifier(schema.unwrap_or("pg_catalog")));
        }
        self.text(if node.inh { "" } else { "ONLY " })?;
        self.text(&text).map(|()| name.to_owned())
    }

    fn functions(&mut self, node: &'a RangeFunction) -> Result<()> {
        let calls = node.functions.iter().map(|entry| match &expect_node!(entry, List)?.items[..] {
            [call, definitions] => Ok((ast::content(call)?, definitions)),
            _ => Err(ast::malformed()),
        });
        let calls = calls.collect::<Result<Vec<_>>>()?;
        let unnested = |(call, _): &(&'a NodeEnum, _)| match call {
            NodeEnum::FuncCall(call) if ast::strings(&call.funcname).last() == Some(&"unnest") => Some(&call.args),
            _ => None,
        };
        match (&calls[..], calls.iter().map(unnested).collect::<Option<Vec<_>>>()) {
            (_, Some(lists)) if lists.iter().map(|list| list.len()).sum::<usize>() > 1 => {
                self.enclosed("UNNEST(", ")", |this| {
                    this.separated(lists.into_iter().flatten(), ", ", |this, array| {
                        this.term(ast::content(array)?.into(), Casts::Shown)
                    })
                })?;
            }
            ([(call, Node { node: None })], _) => self.function(call)?,
            _ => self.enclosed("ROWS FROM(", ")", |this| {
                this.separated(&calls, ", ", |this, (call, definitions)| {
                    this.function(call)?;
                    this.definition_list(definitions)
                })
            })?,
        }
        self.text(if node.ordinality { " WITH ORDINALITY" } else { "" })
    }

    fn function(&mut self, node: &'a NodeEnum) -> Result<()> {
        match node {
            NodeEnum::FuncCall(call) if is_multiple_unnest(call) => self.separated(&call.args, ", ", |this, array| {
                this.enclosed("unnest(", ")", |this| this.term(ast::content(array)?.into(), Casts::Shown))
            }),
            NodeEnum::FuncCall(call) if self.trace.call(call).is_some() => self.term(node.into(), Casts::Shown),
            NodeEnum::CoalesceExpr(_) | NodeEnum::MinMaxExpr(_) | NodeEnum::SqlvalueFunction(_) => {
                self.term(node.into(), Casts::Shown)
            }
            // The grammar allows only function syntax in `FROM`, which includes `CAST` but not `::`.
            _ => {
                self.enclosed("CAST(", " AS ", |this| this.term(node.into(), Casts::Hidden))?;
                self.type_name(self.type_of(node.into())?)?;
                self.text(")")
            }
        }
    }

    /// Writes the column definition list of one function in `ROWS FROM`, if it has one.
    fn definition_list(&mut self, definitions: &Node) -> Result<()> {
        let Some(NodeEnum::List(list)) = &definitions.node else { return Ok(()) };
        self.enclosed(" AS (", ")", |this| {
            this.separated(&list.items, ", ", |this, definition| {
                let definition = expect_node!(definition, ColumnDef)?;
                let ty = this.binder.type_name(definition.type_name.as_ref().ok_or_else(ast::malformed)?)?;
                this.text(&format!("{} ", quote_identifier(&definition.colname)))?;
                this.type_name(ty)
            })
        })
    }

    /// Writes the alias of a function whose columns are listed with their types.
    fn alias_with_types(&mut self) -> Result<()> {
        let range = self.take_range()?;
        let (name, columns) = (range.name.clone().unwrap_or_default(), range.columns.clone());
        self.enclosed(&format!(" {}(", quote_identifier(&name)), ")", |this| {
            this.separated(columns, ", ", |this, column| {
                let value = this.binder.vars.expr(column.var.ok_or_else(ast::malformed)?);
                this.text(&format!("{} ", quote_identifier(&column.name)))?;
                this.type_name(this.binder.vars.declared(&value))
            })
        })
    }

    /// Writes the name of the range of a `VALUES` query.
    pub(super) fn values_name(&mut self) -> Result<()> {
        let name = self.take_range()?.name.clone().unwrap_or_default();
        self.text(&quote_identifier(&name))
    }

    /// Writes a join whose inputs have `inputs` ranges.
    fn join(&mut self, join: &'a JoinExpr, inputs: usize) -> Result<()> {
        let start = self.level().next;
        let hidden_before = self.unhide_inputs(join, start);
        self.text("(")?;
        self.entry(ast::child(&join.larg)?)?;
        let using = self.level().ranges.get(start + inputs).ok_or_else(ast::malformed)?.using.clone();
        self.out.next_entry();
        self.text(match join.jointype() {
            JoinType::JoinLeft => " LEFT JOIN ",
            JoinType::JoinRight => " RIGHT JOIN ",
            JoinType::JoinFull => " FULL JOIN ",
            _ if using.is_empty() && join.quals.is_none() => " CROSS JOIN ",
            _ => " JOIN ",
        })?;
        self.entry(ast::child(&join.rarg)?)?;
        if let Some(condition) = ast::optional(&join.quals) {
            self.enclosed(" ON (", ")", |this| this.condition(condition.into()))?;
        } else if !using.is_empty() {
            self.enclosed(" USING ", "", |this| this.name_list(using.iter().map(String::as_str)))?;
        } else if join.jointype() != JoinType::JoinInner {
            self.text(" ON TRUE")?;
        }
        for position in hidden_before {
            self.level().ranges[position].is_hidden = true;
        }
        let range = self.take_range()?;
        let rest = match &range.name {
            Some(_) if join.alias.is_some() => format!("){}", alias_text(range)),
            Some(name) => format!(" AS {})", quote_identifier(name)),
            None => ")".to_owned(),
        };
        self.text(&rest)
    }

    /// Makes the inputs of a join visible, except those that a nested join's alias hides. Returns their positions.
    fn unhide_inputs(&mut self, join: &JoinExpr, start: usize) -> Vec<usize> {
        let mut positions = Vec::new();
        if join.alias.is_some() {
            visible_inputs(join, &mut { start }, &mut positions, true);
        }
        positions.iter().for_each(|position| self.level().ranges[*position].is_hidden = false);
        positions
    }
}

/// Adds the positions of the ranges inside `join` that no further alias hides, if `is_visible`. Advances `next` past
/// all ranges inside it.
fn visible_inputs(join: &JoinExpr, next: &mut usize, positions: &mut Vec<usize>, is_visible: bool) {
    for input in [&join.larg, &join.rarg] {
        if let Some(NodeEnum::JoinExpr(inner)) = ast::optional(input) {
            visible_inputs(inner, next, positions, is_visible && inner.alias.is_none());
        }
        positions.extend(is_visible.then_some(*next));
        *next += 1;
    }
}

/// Returns the alias of a range with a space before it, and with the names of its columns if they are needed.
fn alias_text(range: &RangeEntry) -> String {
    let name = quote_identifier(range.name.as_deref().unwrap_or_default());
    if !range.lists_columns || range.columns.is_empty() {
        return format!(" {name}");
    }
    let columns: Vec<_> = range.columns.iter().map(|column| quote_identifier(&column.name)).collect();
    format!(" {name}({})", columns.join(", "))
}
