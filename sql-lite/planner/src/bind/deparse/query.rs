//! `SELECT`, `VALUES` and set operations.

use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{ViewColumn, quote_identifier};
use flotilla_sql_types::value::Type;
use pg_query::NodeEnum;
use pg_query::protobuf::{
    AConst, CoercionForm, CteMaterialize, GroupingSetKind, LimitOption, LockClauseStrength, LockWaitPolicy, Node,
    SelectStmt, SetOperation, WithClause,
};

use super::expr::{Term, child};
use super::text::QUERY_INDENT;
use super::{Casts, Columns, Deparser, Form};
use crate::bind::ast::{self, expect_node};
use crate::bind::columns::Column;
use crate::bind::expr::is_star;
use crate::plan::Var;

/// How the output columns of a query are named.
#[derive(Clone, Copy)]
pub(super) struct OutputNames<'a> {
    /// The columns of the view, if the query yields them. Their names replace those of the select list.
    pub(super) of_view: &'a [ViewColumn],
    /// Whether anything can refer to the names. If not, `?column?` is left out.
    pub(super) are_visible: bool,
}

/// An entry of a select list, with its name.
type Target<'a> = (&'a str, Term<'a>);

const UNNAMED: &str = "?column?";

/// Returns whether a query has clauses that need parentheses in a set operation.
fn has_own_clauses(select: &SelectStmt) -> bool {
    let has_limit = select.limit_count.is_some() || select.limit_offset.is_some();
    has_limit || select.with_clause.is_some() || !select.sort_clause.is_empty() || !select.locking_clause.is_empty()
}

/// Returns the entries of a list in `GROUP BY`, with those of the lists in parentheses in their place.
fn flattened(nodes: &[Node]) -> Result<Vec<&NodeEnum>> {
    let mut entries = Vec::new();
    for node in nodes {
        match ast::content(node)? {
            NodeEnum::RowExpr(row) if row.row_format() == CoercionForm::CoerceImplicitCast => {
                entries.extend(flattened(&row.args)?);
            }
            node => entries.push(node),
        }
    }
    Ok(entries)
}

impl<'a> Deparser<'a, '_> {
    pub(super) fn nested_query(&mut self, node: &'a Option<Box<Node>>, names: OutputNames<'a>) -> Result<()> {
        let NodeEnum::SelectStmt(select) = ast::child(node)? else { return Err(ast::malformed()) };
        self.query(select, names, &[])
    }

    /// Writes a query. If it is the input of a set operation, `result` has the columns whose types its literals take.
    pub(super) fn query(&mut self, select: &'a SelectStmt, names: OutputNames<'a>, result: &[Column]) -> Result<()> {
        let indent = self.out.indent;
        self.enter_level(select)?;
        select.with_clause.iter().try_for_each(|clause| self.with_clause(clause))?;
        let targets = self.targets(select)?;
        if select.larg.is_some() {
            self.set_operation(select, names)?;
        } else {
            self.out.indent += QUERY_INDENT;
            self.text(" ")?;
            self.select(select, &targets, names, result)?;
        }
        if !select.sort_clause.is_empty() {
            self.out.clause("  ORDER BY ")?;
            self.separated(&select.sort_clause, ", ", |this, key| this.sort_key(key, select, &targets))?;
        }
        self.limit(select)?;
        self.locking_clauses(select)?;
        self.levels.pop();
        self.out.indent = indent;
        Ok(())
    }

    fn with_clause(&mut self, clause: &'a WithClause) -> Result<()> {
        self.out.indent += QUERY_INDENT;
        self.text(if clause.recursive { " WITH RECURSIVE " } else { " WITH " })?;
        self.separated(&clause.ctes, ", ", |this, cte| {
            let cte = expect_node!(cte, CommonTableExpr)?;
            this.text(&quote_identifier(&cte.ctename))?;
            if !cte.aliascolnames.is_empty() {
                this.name_list(ast::strings(&cte.aliascolnames))?;
            }
            this.text(match cte.ctematerialized() {
                CteMaterialize::Always => " AS MATERIALIZED (",
                CteMaterialize::Never => " AS NOT MATERIALIZED (",
                _ => " AS (",
            })?;
            this.out.line("")?;
            this.nested_query(&cte.ctequery, OutputNames { of_view: &[], are_visible: true })?;
            this.out.line(")")
        })?;
        self.out.indent -= QUERY_INDENT;
        self.out.line("")
    }

    pub(super) fn name_list<'n>(&mut self, names: impl IntoIterator<Item = &'n str>) -> Result<()> {
        self.enclosed("(", ")", |this| this.separated(names, ", ", |this, name| this.text(&quote_identifier(name))))
    }

    /// Returns the output columns of a query, with `*` expanded.
    fn targets(&self, select: &'a SelectStmt) -> Result<Vec<Target<'a>>> {
        if select.larg.is_some() || !select.values_lists.is_empty() {
            let target = |column: &'a Column| {
                (column.name.as_str(), Term::Column(column.var, self.binder.vars.ty(column.var).into()))
            };
            return Ok(self.trace.columns(select, Columns::Result)?.iter().map(target).collect());
        }
        let mut targets = Vec::new();
        for node in &select.target_list {
            let target = expect_node!(node, ResTarget)?;
            match (ast::child(&target.val)?, target.name.as_str()) {
                (value, _) if is_star(value) => targets.extend(self.star(value)?),
                (value, "") => targets.push((self.implicit_name(value)?, value.into())),
                (value, name) => targets.push((name, value.into())),
            }
        }
        Ok(targets)
    }

    /// Returns the name of an output column that has no `AS`.
    fn implicit_name(&self, value: &'a NodeEnum) -> Result<&'a str> {
        match (ast::column_name(value), value) {
            (UNNAMED, NodeEnum::SubLink(link)) if link.testexpr.is_none() => {
                let columns = self.trace.columns(ast::child(&link.subselect)?, Columns::Subquery)?;
                Ok(columns.first().map_or(UNNAMED, |column| &column.name))
            }
            (name, _) => Ok(name),
        }
    }

    fn select(
        &mut self,
        select: &'a SelectStmt,
        targets: &[Target<'a>],
        names: OutputNames<'a>,
        result: &[Column],
    ) -> Result<()> {
        let is_values = !select.values_lists.is_empty();
        if is_values && names.of_view.iter().zip(targets).all(|(column, (name, _))| column.name == *name) {
            return self.values(select, targets);
        }
        self.text("SELECT")?;
        match &select.distinct_clause[..] {
            [] => {}
            [Node { node: None }] => self.text(" DISTINCT")?,
            keys => self.enclosed(" DISTINCT ON (", ")", |this| {
                this.separated(keys, ", ", |this, key| this.output_key(ast::content(key)?, targets))
            })?,
        }
        for (position, (name, term)) in targets.iter().enumerate() {
            self.text(if position == 0 { " " } else { ", " })?;
            if position > 0 {
                self.out.next_entry();
            }
            let name = names.of_view.get(position).map_or(*name, |column| &column.name);
            // A literal by which the query sorts or groups has already become `text`.
            let column = result.get(position).filter(|_| self.trace.is_untyped(select, position));
            let literal_type = column.map_or(Type::TEXT, |column| self.binder.vars.ty(column.var));
            self.target(*term, name, names.are_visible, literal_type)?;
        }
        if is_values {
            self.out.clause("   FROM (")?;
            self.values(select, targets)?;
            return self.enclosed(") ", "", Self::values_name);
        }
        self.write_from_clause(&select.from_clause)?;
        self.filter("  WHERE ", &select.where_clause)?;
        if !select.group_clause.is_empty() {
            self.out.clause(if select.group_distinct { "  GROUP BY DISTINCT " } else { "  GROUP BY " })?;
            let entries = flattened(&select.group_clause)?;
            self.separated(entries, ", ", |this, entry| this.grouping_entry(entry, targets, false))?;
        }
        self.filter(" HAVING ", &select.having_clause)?;
        if !select.window_clause.is_empty() {
            self.out.clause("  WINDOW ")?;
        }
        self.separated(&select.window_clause, ", ", |this, window| {
            let window = expect_node!(window, WindowDef)?;
            this.enclosed(&format!("{} AS ", quote_identifier(&window.name)), "", |this| this.window(window))
        })
    }

    /// Writes an output column, with `AS` unless `name` is implied. An untyped literal gets `literal_type`.
    fn target(&mut self, term: Term<'a>, name: &str, is_visible: bool, literal_type: Type) -> Result<()> {
        if self.type_of(term)?.ty == Type::UNKNOWN {
            self.converted(term, literal_type, Casts::Shown)?;
        } else {
            self.term(term, Casts::Shown)?;
            self.keep_row_whole(term)?;
        }
        let has_name = match self.as_column(term)? {
            Some(var) => self.find_column(var)?.1 == name,
            None => !is_visible && name == UNNAMED,
        };
        if has_name { Ok(()) } else { self.text(&format!(" AS {}", quote_identifier(name))) }
    }

    /// Returns the variable if an expression is written as a column.
    fn as_column(&self, term: Term<'a>) -> Result<Option<Var>> {
        Ok(match term {
            Term::Column(var, _) => Some(var),
            Term::Node(node @ NodeEnum::ColumnRef(_)) => self.trace.value(node)?.var,
            Term::Node(node @ NodeEnum::AIndirection(path)) => match ast::child(&path.arg)? {
                NodeEnum::ColumnRef(_) => self.trace.value(node)?.var,
                _ => None,
            },
            Term::Node(NodeEnum::TypeCast(cast)) => match ast::child(&cast.arg)? {
                input if self.trace.find(input).map(|it| it.ty) == Some(self.type_of(term)?) => {
                    self.as_column(input.into())?
                }
                _ => None,
            },
            _ => None,
        })
    }

    fn filter(&mut self, keyword: &str, condition: &'a Option<Box<Node>>) -> Result<()> {
        let Some(condition) = ast::optional(condition) else { return Ok(()) };
        self.out.clause(keyword)?;
        self.condition(condition.into())
    }

    fn values(&mut self, select: &'a SelectStmt, columns: &[Target<'a>]) -> Result<()> {
        self.text("VALUES ")?;
        self.separated(&select.values_lists, ", ", |this, row| {
            let entries = this.expanded(&expect_node!(row, List)?.items)?.into_iter().zip(columns);
            this.enclosed("(", ")", |this| {
                this.separated(entries, ",", |this, (entry, (_, column))| {
                    this.converted(entry, this.type_of(*column)?, Casts::Hidden)?;
                    this.keep_row_whole(entry)
                })
            })
        })
    }

    /// Returns the position of the output column that a key names, or `None` if it is an expression of its own.
    fn output_position(&self, key: &NodeEnum, targets: &[Target<'a>]) -> Option<usize> {
        if self.trace.find(key).is_some() {
            return None;
        }
        let numbered = || usize::try_from(ast::integer(key)?).ok()?.checked_sub(1);
        numbered().or_else(|| targets.iter().position(|(name, _)| Some(*name) == ast::bare_name(key)))
    }

    fn output_key(&mut self, key: &'a NodeEnum, targets: &[Target<'a>]) -> Result<()> {
        match self.output_position(key, targets).and_then(|position| Some((position, targets.get(position)?.1))) {
            Some((position, _)) if self.form == Form::Original => self.text(&(position + 1).to_string()),
            // The binder would not recognize a copy of a subquery as the same expression.
            Some((position, Term::Node(node))) if self.trace.has_subquery(node) => {
                self.text(&(position + 1).to_string())
            }
            Some((_, term)) => self.key_expr(term),
            None => self.key_expr(key.into()),
        }
    }

    fn sort_key(&mut self, key: &'a Node, select: &SelectStmt, targets: &[Target<'a>]) -> Result<()> {
        let key = expect_node!(key, SortBy)?;
        let node = ast::child(&key.node)?;
        if select.larg.is_some() {
            let var = self.trace.find(node).and_then(|value| value.var);
            let by_var =
                || targets.iter().position(|(_, term)| matches!(term, Term::Column(it, _) if Some(*it) == var));
            let position = self.output_position(node, targets).or_else(by_var).ok_or_else(ast::malformed)?;
            self.text(&(position + 1).to_string())?;
        } else {
            self.output_key(node, targets)?;
        }
        self.sort_options(key)
    }

    /// Writes an entry of `GROUP BY`. Directly within `GROUPING SETS`, a single key has parentheses too.
    fn grouping_entry(&mut self, entry: &'a NodeEnum, targets: &[Target<'a>], is_in_sets: bool) -> Result<()> {
        let keys = match entry {
            NodeEnum::GroupingSet(set) => {
                let (open, close) = match set.kind() {
                    GroupingSetKind::GroupingSetRollup => ("ROLLUP(", ")"),
                    GroupingSetKind::GroupingSetCube => ("CUBE(", ")"),
                    GroupingSetKind::GroupingSetSets if is_in_sets => ("", ""),
                    GroupingSetKind::GroupingSetSets => ("GROUPING SETS (", ")"),
                    _ => ("(", ")"),
                };
                let is_sets = set.kind() == GroupingSetKind::GroupingSetSets;
                return self.enclosed(open, close, |this| {
                    this.separated(&set.content, ", ", |this, entry| {
                        this.grouping_entry(ast::content(entry)?, targets, is_sets)
                    })
                });
            }
            NodeEnum::RowExpr(row) if row.row_format() == CoercionForm::CoerceImplicitCast => flattened(&row.args)?,
            key => vec![key],
        };
        self.parenthesized_if(is_in_sets || keys.len() > 1, |this| {
            this.separated(keys, ", ", |this, key| this.output_key(key, targets))
        })
    }

    fn set_operation(&mut self, select: &'a SelectStmt, names: OutputNames<'a>) -> Result<()> {
        let (Some(left), Some(right)) = (&select.larg, &select.rarg) else { return Err(ast::malformed()) };
        let result = self.trace.columns(select, Columns::Result)?;
        // An input that is a set operation without clauses of its own belongs to the same query level.
        let is_bare_operation = |input: &SelectStmt| input.larg.is_some() && !has_own_clauses(input);
        let input = |this: &mut Self, input: &'a SelectStmt, names| match is_bare_operation(input) {
            true => this.set_operation(input, names),
            false => this.parenthesized_if(has_own_clauses(input), |this| this.query(input, names, result)),
        };

        // A chain of one operator needs no parentheses.
        if is_bare_operation(left) && (left.op, left.all) != (select.op, select.all) {
            self.indented_input(|this| input(this, left, names))?;
            self.out.line(") ")?;
        } else {
            input(self, left, names)?;
            self.out.line("")?;
        }
        self.text(match select.op() {
            SetOperation::SetopIntersect => "INTERSECT ",
            SetOperation::SetopExcept => "EXCEPT ",
            _ => "UNION ",
        })?;
        self.text(if select.all { "ALL " } else { "" })?;
        let names = OutputNames { are_visible: false, ..names };
        if is_bare_operation(right) {
            self.indented_input(|this| input(this, right, names))?;
            self.out.line(")")
        } else {
            self.out.line("")?;
            input(self, right, names)
        }
    }

    fn indented_input(&mut self, write: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        self.text("(")?;
        self.out.indent += QUERY_INDENT;
        self.out.line("")?;
        write(self)?;
        self.out.indent -= QUERY_INDENT;
        Ok(())
    }

    fn limit(&mut self, select: &'a SelectStmt) -> Result<()> {
        if let Some(offset) = ast::optional(&select.limit_offset) {
            self.out.clause(" OFFSET ")?;
            self.converted(offset.into(), Type::INT8, Casts::Hidden)?;
        }
        let count = |this: &mut Self| this.converted(child(&select.limit_count)?, Type::INT8, Casts::Hidden);
        match ast::optional(&select.limit_count) {
            None => Ok(()),
            Some(_) if select.limit_option() == LimitOption::WithTies => {
                self.out.clause(" FETCH FIRST ")?;
                self.enclosed("(", ") ROWS WITH TIES", count)
            }
            Some(NodeEnum::AConst(AConst { val: None, .. })) => self.out.clause(" LIMIT ALL"),
            Some(_) => self.out.clause(" LIMIT ").and_then(|()| count(self)),
        }
    }

    /// Writes a locking clause for each entry of `FROM` that is locked.
    fn locking_clauses(&mut self, select: &SelectStmt) -> Result<()> {
        for clause in &select.locking_clause {
            let clause = expect_node!(clause, LockingClause)?;
            let strength = match clause.strength() {
                LockClauseStrength::LcsForkeyshare => "KEY SHARE",
                LockClauseStrength::LcsForshare => "SHARE",
                LockClauseStrength::LcsFornokeyupdate => "NO KEY UPDATE",
                _ => "UPDATE",
            };
            let policy = match clause.wait_policy() {
                LockWaitPolicy::LockWaitSkip => " SKIP LOCKED",
                LockWaitPolicy::LockWaitError => " NOWAIT",
                _ => "",
            };
            let named = clause.locked_rels.iter().map(|name| Ok(expect_node!(name, RangeVar)?.relname.as_str()));
            for name in self.locked_names(&named.collect::<Result<Vec<_>>>()?) {
                self.out.clause(&format!(" FOR {strength} OF {}{policy}", quote_identifier(&name)))?;
            }
        }
        Ok(())
    }
}
