//! References to columns, whole rows, the fields of records and the elements of arrays.

use flotilla_sql_functions::functions::NAME_SUBSCRIPT;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::CaseRules;
use flotilla_sql_types::value::{CastContext, Category, Type};
use pg_query::NodeEnum;
use pg_query::protobuf::{AIndices, ColumnRef, Node, RowExpr, TypeName};

use super::{is_null, is_repeatable, null_if};
use crate::bind::columns::Column;
use crate::bind::limits::check_list_length;
use crate::bind::scope::{Item, unique_column, unqualified_columns};
use crate::bind::{Binder, ast};
use crate::introspection::relation_of_row_type;
use crate::plan::{Call, Expr, ExprKind, Var};

/// Returns whether a list entry stands for several columns, as `t.*` and `(f(x)).*` do.
pub(crate) fn is_star(node: &NodeEnum) -> bool {
    match node {
        NodeEnum::ColumnRef(column) => ast::ends_with_star(&column.fields),
        NodeEnum::AIndirection(path) => ast::ends_with_star(&path.indirection),
        _ => false,
    }
}

pub(crate) fn field(record: Expr, position: usize, ty: Type) -> Expr {
    Expr::new(ExprKind::Field { record: Box::new(record), position }, ty)
}

impl Binder<'_> {
    pub(super) fn column(&mut self, node: &ColumnRef) -> Result<Expr> {
        let path = ast::strings(&node.fields);
        if ast::ends_with_star(&node.fields) {
            return self.whole_row(&path, node.location);
        }
        let (name, qualifier) = path.split_last().ok_or_else(ast::malformed)?;
        let found = if qualifier.is_empty() {
            self.scope.find_column(name)?
        } else {
            let (level, item) = self.item(qualifier)?;
            unique_column(item.columns.iter().chain(&item.system_columns), name)?.map(|var| (level, var))
        };
        match (found, qualifier.last()) {
            (Some((level, var)), _) => Ok(self.column_use(var, level, node.location)),
            (None, None) if self.scope.find_item(None, name)?.is_some() => self.whole_row(&path, node.location),
            _ if ["ctid", "xmin", "xmax", "cmin", "cmax", "tableoid"].contains(name) => {
                Err(SqlError::unsupported(format_args!("system column \"{name}\"")))
            }
            (None, None) => Err(error!(UNDEFINED_COLUMN, "column \"{name}\" does not exist")),
            (None, Some(table)) => Err(error!(UNDEFINED_COLUMN, "column {table}.{name} does not exist")),
        }
    }

    /// Like [`Self::reference`], for a column that the text names.
    fn column_use(&mut self, var: Var, level: usize, location: i32) -> Expr {
        self.scope.levels[level].column_uses += 1;
        self.reference(var, level, location)
    }

    /// Returns the expression for a use of `var`, which belongs to the query at `level`.
    pub(crate) fn reference(&mut self, var: Var, level: usize, location: i32) -> Expr {
        self.scope.add_reference(var, level, location);
        self.trace_reference(var);
        self.vars.expr(var)
    }

    /// Returns the level and the item that `[[database.]schema.]table` refers to.
    fn item(&self, qualifier: &[&str]) -> Result<(usize, &Item)> {
        let (schema, name) = match *qualifier {
            [name] => (None, name),
            [schema, name] => (Some(schema), name),
            [database, schema, name] if self.is_own_database(database) => (Some(schema), name),
            [_, _, _] => return Err(SqlError::unsupported("a cross-database reference")),
            _ => return Err(error!(SYNTAX_ERROR, "improper qualified name: {}", qualifier.join("."))),
        };
        let found = match schema.map(|schema| self.qualifying_schema(schema, name)) {
            Some(None) => None,
            schema => self.scope.find_item(schema.flatten(), name)?,
        };
        found.ok_or_else(|| self.scope.missing_item(name))
    }

    fn references(&mut self, columns: Vec<Column>, level: usize, location: i32) -> Result<Vec<(String, Expr)>> {
        self.limits.add_columns(columns.len())?;
        Ok(columns.into_iter().map(|column| (column.name, self.column_use(column.var, level, location))).collect())
    }

    /// Returns whether `node` is `t.*` for a relation whose row type is `name`. Such a cast changes nothing, and the
    /// definition of a view has it where `t.*` would otherwise be expanded.
    pub(super) fn is_own_row_type(&self, node: &NodeEnum, name: &TypeName) -> bool {
        let NodeEnum::ColumnRef(reference) = node else { return false };
        let relation = self.item(&ast::strings(&reference.fields)).ok().and_then(|(_, item)| item.relation);
        // The name was checked when the view was created, and the relation may have been renamed since.
        let is_in_view = self.relations.current_view().is_some();
        is_star(node) && relation.is_some() && (is_in_view || relation == relation_of_row_type(name, self.env))
    }

    fn whole_row(&mut self, qualifier: &[&str], location: i32) -> Result<Expr> {
        let (level, item) = self.item(qualifier)?;
        if item.is_scalar {
            return Ok(self.column_use(item.columns[0].var, level, location));
        }
        let marker = item.marker.or(item.key.first().copied()).filter(|_| item.is_nullable);
        let relation = item.relation.filter(|_| self.relations.current_view().is_some());
        let fields = self.references(item.whole_row.as_ref().unwrap_or(&item.columns).clone(), level, location)?;
        self.vars.add_whole_row(&fields, relation);
        let Some(marker) = marker else { return Ok(Expr::new(ExprKind::Record(fields), Type::RECORD)) };
        // The row is NULL if an outer join found no match, but not if it found one whose columns are all NULL.
        let is_missing = is_null(self.reference(marker, level, location));
        Ok(null_if(is_missing, Expr::new(ExprKind::Record(fields), Type::RECORD)))
    }

    /// Returns the names and values that a node for which [`is_star`] holds stands for.
    pub(crate) fn expand_star(&mut self, node: &NodeEnum) -> Result<Vec<(String, Expr)>> {
        let mut old_names = None;
        let mut entries = match node {
            NodeEnum::ColumnRef(column) => self.star_columns(column).map_err(|error| error.at(column.location)),
            NodeEnum::AIndirection(path) => {
                let steps = &path.indirection[..path.indirection.len() - 1];
                let record = self.indirection(ast::child(&path.arg)?, steps)?;
                old_names = self.fields_at_creation(&record, None)?;
                self.expand_record(record)
            }
            _ => Err(ast::malformed()),
        }?;
        self.trace_fields(node, entries.iter().map(|(name, _)| name));
        if let Some(names) = old_names {
            entries = names.into_iter().zip(entries).map(|(name, (_, value))| (name, value)).collect();
        }
        self.trace_star(node, &entries);
        Ok(entries)
    }

    fn star_columns(&mut self, node: &ColumnRef) -> Result<Vec<(String, Expr)>> {
        let qualifier = ast::strings(&node.fields);
        if !qualifier.is_empty() {
            let (level, item) = self.item(&qualifier)?;
            return self.references(item.columns.clone(), level, node.location);
        }
        let items = &self.scope.current().items;
        if items.is_empty() {
            return Err(error!(SYNTAX_ERROR, "SELECT * with no tables specified is not valid"));
        }
        let columns = unqualified_columns(items).cloned().collect();
        self.references(columns, self.scope.depth(), node.location)
    }

    pub(crate) fn expand_record(&mut self, record: Expr) -> Result<Vec<(String, Expr)>> {
        if let ExprKind::Record(fields) = record.kind {
            return Ok(fields);
        }
        let Some(fields) = self.vars.fields_of(&record) else {
            return Err(match record.ty {
                Type::RECORD => error!(WRONG_OBJECT_TYPE, "record type has not been registered"),
                ty => error!(WRONG_OBJECT_TYPE, "type {ty} is not composite"),
            });
        };
        if !is_repeatable(&record) {
            return Err(SqlError::unsupported("expanding a record that contains a subquery or a volatile function"));
        }
        let size = crate::plan::Node::Expr(&record).descendants().count();
        self.limits.add_columns(fields.len().saturating_mul(size))?;
        let fields = fields.iter().enumerate();
        fields
            .map(|(position, (name, ty))| Ok((name.clone(), field(record.try_clone(self.env)?, position, *ty))))
            .collect()
    }

    /// Binds the entries of a row constructor or of `VALUES`, which may still be unknown.
    pub(crate) fn expr_list(&mut self, nodes: &[Node], what: &str) -> Result<Vec<Expr>> {
        self.collated_list(nodes, what, &mut |_, _| ())
    }

    /// Like [`Self::expr_list`], and passes the position and the collation of each value to `note`.
    pub(crate) fn collated_list(
        &mut self,
        nodes: &[Node],
        what: &str,
        note: &mut dyn FnMut(usize, CaseRules),
    ) -> Result<Vec<Expr>> {
        let mut values = Vec::with_capacity(nodes.len());
        for node in nodes {
            match ast::content(node)? {
                node if is_star(node) => {
                    for (_, value) in self.expand_star(node)? {
                        note(values.len(), self.vars.inherited_case_rules(&value));
                        values.push(value);
                    }
                }
                node => {
                    values.push(self.expr(node)?);
                    note(values.len() - 1, self.collations.last);
                }
            }
            check_list_length(values.len(), what)?;
        }
        Ok(values)
    }

    pub(super) fn row_fields(&mut self, row: &RowExpr) -> Result<Vec<Expr>> {
        self.expr_list(&row.args, "ROW expressions")
    }

    /// Returns an anonymous record, whose fields are called `f1`, `f2` and so on.
    pub(super) fn record(&mut self, values: Vec<Expr>) -> Result<Expr> {
        self.limits.add_columns(values.len())?;
        let fields = values.into_iter().zip(1..).map(|(value, number)| Ok((format!("f{number}"), self.known(value)?)));
        Ok(Expr::new(ExprKind::Record(fields.collect::<Result<_>>()?), Type::RECORD))
    }

    /// Binds `base` followed by field selections and subscripts.
    pub(super) fn indirection(&mut self, base: &NodeEnum, steps: &[Node]) -> Result<Expr> {
        let value = self.expr(base)?;
        let value = self.follow(value, steps).map_err(|error| error.at(ast::location(base)))?;
        self.limits.checked(value)
    }

    fn follow(&mut self, value: Expr, steps: &[Node]) -> Result<Expr> {
        let Some((step, rest)) = steps.split_first() else { return Ok(value) };
        let value = match ast::content(step)? {
            node @ NodeEnum::String(name) => self.select_field(value, &name.sval, node)?,
            NodeEnum::AIndices(indices) if value.ty == Type::JSONB => self.jsonb_subscript(value, indices)?,
            NodeEnum::AIndices(_) if matches!(rest.first(), Some(Node { node: Some(NodeEnum::AIndices(_)) })) => {
                return Err(SqlError::unsupported("a multidimensional array"));
            }
            NodeEnum::AIndices(indices) => self.array_subscript(value, indices)?,
            _ => return Err(SqlError::unsupported("row expansion via \"*\" in this place")),
        };
        self.nested(|binder| binder.follow(value, rest))
    }

    fn select_field(&mut self, record: Expr, name: &str, node: &NodeEnum) -> Result<Expr> {
        if record.ty != Type::RECORD {
            let ty = record.ty.without_modifier();
            let message = format!("column notation .{name} applied to type {ty}, which is not a composite type");
            return Err(error!(WRONG_OBJECT_TYPE, "{message}"));
        }
        let fields = self.vars.fields_of(&record).unwrap_or_default();
        let old_names = self.fields_at_creation(&record, Some(name))?;
        let position = old_names.and_then(|names| names.iter().position(|old| old == name));
        let position = position
            .or_else(|| fields.iter().position(|(field, _)| field == name))
            .ok_or_else(|| error!(UNDEFINED_COLUMN, "could not identify column \"{name}\" in record data type"))?;
        self.trace_fields(node, std::iter::once(&fields[position].0));
        Ok(match record.kind {
            ExprKind::Record(mut values) => values.swap_remove(position).1,
            _ => field(record, position, fields[position].1),
        })
    }

    fn array_subscript(&mut self, array: Expr, indices: &AIndices) -> Result<Expr> {
        if array.ty == Type::NAME && !indices.is_slice {
            let index = self.array_index(&indices.uidx)?.ok_or_else(ast::malformed)?;
            return Ok(Expr::new(ExprKind::Call(Call::new(NAME_SUBSCRIPT, vec![array, *index])), Type::CHAR));
        }
        let Some(element) = array.ty.element() else {
            let ty = self.name_of(array.ty);
            return Err(error!(
                DATATYPE_MISMATCH,
                "cannot subscript type {ty} because it does not support subscripting"
            ));
        };
        let (lower, upper) = (self.array_index(&indices.lidx)?, self.array_index(&indices.uidx)?);
        let array = Box::new(array);
        Ok(match upper {
            Some(index) if !indices.is_slice => Expr::new(ExprKind::Subscript { array, index }, element),
            upper => Expr::new(ExprKind::Slice { array, lower, upper }, element.array()),
        })
    }

    fn array_index(&mut self, node: &Option<Box<Node>>) -> Result<Option<Box<Expr>>> {
        let Some(node) = ast::optional(node) else { return Ok(None) };
        let index = self.expr(node)?;
        match self.try_coerce(index, Type::INT4, CastContext::Assignment)? {
            Some(index) => Ok(Some(Box::new(index))),
            None => Err(error!(DATATYPE_MISMATCH, "array subscript must have type integer").at(ast::location(node))),
        }
    }

    /// A subscript is a path of one step, which selects a key of an object or a position of an array.
    fn jsonb_subscript(&mut self, document: Expr, indices: &AIndices) -> Result<Expr> {
        if indices.is_slice {
            return Err(error!(DATATYPE_MISMATCH, "jsonb subscript does not support slices"));
        }
        let step = self.expr(ast::child(&indices.uidx)?)?;
        if !matches!(step.ty, Type::INT2 | Type::INT4 | Type::UNKNOWN) && step.ty.category() != Category::String {
            return Err(error!(DATATYPE_MISMATCH, "subscript type {} is not supported", step.ty));
        }
        let step = self.coerce(step, Type::TEXT, CastContext::Assignment)?;
        self.binary("#>", document, Expr::new(ExprKind::Array(vec![step]), Type::TEXT.array()))
    }
}
