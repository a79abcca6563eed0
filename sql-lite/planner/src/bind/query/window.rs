//! Window definitions and window function calls (PostgreSQL manual, section 4.2.8).
//!
//! The calls that have equal definitions share one `Window` node.

use flotilla_sql_functions::functions::{Body, Volatility};
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::value::{CastContext, Category, Type};
use pg_query::NodeEnum;
use pg_query::protobuf::{FuncCall, Node, WindowDef};

use super::function::{plan_sets, take_needed};
use super::ordering::Direction;
use crate::bind::Binder;
use crate::bind::ast::{self, expect_node};
use crate::bind::columns::{Projection, free_vars};
use crate::bind::expr::is_repeatable;
use crate::bind::limits::check_list_length;
use crate::bind::scope::Clause;
use crate::plan::{AggregateCall, Call, Expr, Frame, FrameBound, FrameUnit, Plan, Var, Window};

const RANGE: &str = "RANGE with offset PRECEDING/FOLLOWING";

/// The bits of `WindowDef::frame_options`. Each bit for a frame's end is the one for its start shifted left by one.
pub(crate) mod option {
    pub(crate) const NON_DEFAULT: i32 = 0x1;
    pub(crate) const ROWS: i32 = 0x4;
    pub(crate) const GROUPS: i32 = 0x8;
    pub(crate) const BETWEEN: i32 = 0x10;
    pub(crate) const START_CURRENT_ROW: i32 = 0x200;
    pub(crate) const START_OFFSET_PRECEDING: i32 = 0x800;
    pub(crate) const START_OFFSET_FOLLOWING: i32 = 0x2000;
    pub(crate) const EXCLUDE: i32 = 0x3_8000;
}

#[derive(PartialEq)]
struct Definition {
    partition_by: Vec<Expr>,
    order_by: Vec<(Expr, Direction)>,
    frame: Frame,
    has_frame_clause: bool,
}

/// A window and the calls over it.
pub(super) struct WindowGroup {
    /// Empty unless the `WINDOW` clause defines it.
    name: String,
    definition: Definition,
    pub(super) calls: Vec<(Var, AggregateCall)>,
}

impl WindowGroup {
    /// Returns the expressions that are evaluated for each input row.
    pub(super) fn exprs_mut(&mut self) -> impl Iterator<Item = &mut Expr> {
        let arguments = self.calls.iter_mut().flat_map(|(_, call)| call.call.args.iter_mut().chain(&mut call.filter));
        let order = self.definition.order_by.iter_mut().map(|(key, _)| key);
        self.definition.partition_by.iter_mut().chain(order).chain(arguments)
    }
}

impl Binder<'_> {
    /// Binds the `WINDOW` clause.
    pub(super) fn define_windows(&mut self, nodes: &[Node]) -> Result<()> {
        for node in nodes {
            let node = expect_node!(node, WindowDef)?;
            if self.named_window(&node.name).is_ok() {
                return Err(error!(WINDOWING_ERROR, "window \"{}\" is already defined", node.name).at(node.location));
            }
            let definition = self.definition(node).map_err(|error| error.at(node.location))?;
            self.add_window(node.name.clone(), definition)?;
        }
        Ok(())
    }

    fn add_window(&mut self, name: String, definition: Definition) -> Result<usize> {
        self.limits.add_operator()?;
        let windows = &mut self.scope.current().deferred.windows;
        windows.push(WindowGroup { name, definition, calls: Vec::new() });
        Ok(windows.len() - 1)
    }

    fn named_window(&mut self, name: &str) -> Result<usize> {
        let position = self.scope.current().deferred.windows.iter().position(|window| window.name == name);
        position.ok_or_else(|| error!(UNDEFINED_OBJECT, "window \"{name}\" does not exist"))
    }

    /// Returns the position of the window that `OVER` names or defines.
    fn window(&mut self, over: &WindowDef) -> Result<usize> {
        if !over.name.is_empty() {
            return self.named_window(&over.name);
        }
        let definition = self.definition(over)?;
        match self.scope.current().deferred.windows.iter().position(|window| window.definition == definition) {
            Some(position) => Ok(position),
            None => self.add_window(String::new(), definition),
        }
    }

    pub(crate) fn window_call(&mut self, call: Call, ty: Type, node: &FuncCall, over: &WindowDef) -> Result<Expr> {
        check_window_syntax(&call, node)?;
        let filter = self.condition(Clause::Scalar("FILTER"), &node.agg_filter)?;
        let (level, used) = (self.scope.current(), free_vars(&call.args));
        if !level.clause.allows_windows() {
            return Err(error!(WINDOWING_ERROR, "window functions are not allowed in {}", level.clause.name()));
        }
        if level.deferred.has_window(&used) {
            return Err(error!(WINDOWING_ERROR, "window function calls cannot be nested"));
        }
        if level.deferred.has_set(&used) {
            return Err(error!(
                FEATURE_NOT_SUPPORTED,
                "window function calls cannot contain set-returning function calls"
            ));
        }
        let position = self.window(over).map_err(|error| error.at(over.location))?;
        let calls = &mut self.scope.current().deferred.windows[position].calls;
        if let Some((var, _)) = calls.iter().find(|(_, other)| other.call == call && other.filter == filter)
            && call.args.iter().all(is_repeatable)
        {
            return Ok(Expr::var(*var, ty));
        }
        check_list_length(calls.len() + 1, "lists of window functions")?;
        let var = self.vars.add(call.function.name, ty);
        self.vars.set_domain(var, self.vars.result_domain(&call));
        calls.push((var, AggregateCall { call, distinct: false, order_by: Vec::new(), filter }));
        Ok(Expr::var(var, ty))
    }

    fn definition(&mut self, node: &WindowDef) -> Result<Definition> {
        let outer = std::mem::replace(&mut self.scope.current().clause, Clause::WindowDefinition);
        let partition_by = node.partition_clause.iter().map(|key| self.key_expr(ast::content(key)?, "equality"));
        let mut partition_by: Vec<_> = partition_by.collect::<Result<_>>()?;
        let mut order_by = self.sort_exprs(&node.order_clause)?;
        self.scope.current().clause = outer;
        if !node.refname.is_empty() {
            let position = self.named_window(&node.refname)?;
            let base = &self.scope.current().deferred.windows[position].definition;
            check_inheritance(node, base)?;
            partition_by = base.partition_by.iter().map(|key| key.try_clone(self.env)).collect::<Result<_>>()?;
            for (key, direction) in &base.order_by {
                order_by.push((key.try_clone(self.env)?, *direction));
            }
            let keys = partition_by.iter().chain(order_by.iter().map(|(key, _)| key));
            self.limits.add_columns(keys.map(|key| crate::plan::Node::Expr(key).descendants().count()).sum())?;
        }
        let frame = self.frame(node, &mut order_by)?;
        Ok(Definition {
            partition_by,
            order_by,
            frame,
            has_frame_clause: node.frame_options & option::NON_DEFAULT != 0,
        })
    }

    fn frame(&mut self, node: &WindowDef, order_by: &mut [(Expr, Direction)]) -> Result<Frame> {
        let options = node.frame_options;
        if options & option::EXCLUDE != 0 {
            return Err(SqlError::unsupported("EXCLUDE in a window frame"));
        }
        let (unit, keyword) = match (options & option::ROWS != 0, options & option::GROUPS != 0) {
            (true, _) => (FrameUnit::Rows, "ROWS"),
            (_, true) => (FrameUnit::Groups, "GROUPS"),
            _ => (FrameUnit::Range, "RANGE"),
        };
        if unit == FrameUnit::Groups && order_by.is_empty() {
            return Err(error!(WINDOWING_ERROR, "GROUPS mode requires an ORDER BY clause"));
        }
        let has_offset = node.start_offset.is_some() || node.end_offset.is_some();
        let key_type = (unit == FrameUnit::Range && has_offset).then(|| self.range_key(order_by)).transpose()?;
        let mut bound = |options: i32, offset| -> Result<FrameBound> {
            Ok(if options & (option::START_OFFSET_PRECEDING | option::START_OFFSET_FOLLOWING) != 0 {
                let count = match key_type {
                    Some(key_type) => self.range_offset(ast::child(offset)?, key_type)?,
                    None => self.row_count(ast::child(offset)?, keyword)?,
                };
                FrameBound::Offset { preceding: options & option::START_OFFSET_PRECEDING != 0, count }
            } else if options & option::START_CURRENT_ROW != 0 {
                FrameBound::CurrentRow
            } else {
                FrameBound::Unbounded
            })
        };
        Ok(Frame { unit, start: bound(options, &node.start_offset)?, end: bound(options >> 1, &node.end_offset)? })
    }

    /// Returns the type of the sort key of a `RANGE` frame with an offset. A date becomes a timestamp.
    fn range_key(&mut self, order_by: &mut [(Expr, Direction)]) -> Result<Type> {
        let [(key, _)] = order_by else {
            return Err(error!(WINDOWING_ERROR, "{RANGE} requires exactly one ORDER BY column"));
        };
        let ty = key.ty.without_modifier();
        if ty == Type::DATE {
            *key = self.coerce(key.clone(), Type::TIMESTAMP, CastContext::Implicit)?;
        }
        Ok(ty)
    }

    fn range_offset(&mut self, node: &NodeEnum, key_type: Type) -> Result<Expr> {
        let mut offset = self.row_independent(node, "RANGE")?;
        if key_type.is_integer() && offset.ty == Type::UNKNOWN {
            offset = self.coerce(offset, key_type, CastContext::Implicit)?;
        }
        let (from, column) = (offset.ty.without_modifier(), key_type.name(self.env));
        let unsupported = format!("{RANGE} is not supported for column type {column}");
        let to = match key_type.category() {
            _ if key_type.is_integer() => Type::INT8,
            _ if key_type == Type::NUMERIC => Type::NUMERIC,
            _ if matches!(key_type, Type::FLOAT4 | Type::FLOAT8) => Type::FLOAT8,
            Category::DateTime | Category::Timespan => Type::INTERVAL,
            _ => return Err(error!(FEATURE_NOT_SUPPORTED, "{unsupported}")),
        };
        self.try_coerce(offset, to, CastContext::Implicit)?.ok_or_else(|| {
            error!(FEATURE_NOT_SUPPORTED, "{unsupported} and offset type {}", from.name(self.env))
                .with_hint("Cast the offset value to an appropriate type.")
        })
    }

    /// Adds the nodes for the windows, and below them those for the `sets` that their keys use.
    pub(super) fn plan_windows(
        &mut self,
        mut plan: Plan,
        windows: Vec<WindowGroup>,
        sets: &mut Vec<(Var, Call)>,
    ) -> Result<Plan> {
        let keys = windows.iter().flat_map(|WindowGroup { definition, .. }| {
            definition.partition_by.iter().chain(definition.order_by.iter().map(|(key, _)| key))
        });
        plan = plan_sets(plan, take_needed(sets, free_vars(keys)));
        for WindowGroup { definition, calls, .. } in windows.into_iter().filter(|window| !window.calls.is_empty()) {
            self.env.check_canceled()?;
            let mut projection = Projection::new(plan);
            let mut var_for = |key| projection.var_for("key", key, &mut self.vars);
            let partition_by = definition.partition_by.into_iter().map(&mut var_for).collect();
            let order_by: Vec<_> =
                definition.order_by.into_iter().map(|(key, order)| order.key(var_for(key))).collect();
            let frame = definition.frame;
            plan =
                Plan::Window(Box::new(Window { input: projection.into_plan(), partition_by, order_by, frame, calls }));
        }
        Ok(plan)
    }
}

fn check_window_syntax(call: &Call, node: &FuncCall) -> Result<()> {
    let is_volatile = |arg: &Expr| crate::plan::Node::Expr(arg).volatility() == Volatility::Volatile;
    let message = if node.agg_distinct {
        "DISTINCT is not implemented for window functions"
    } else if !node.agg_order.is_empty() {
        "aggregate ORDER BY is not implemented for window functions"
    } else if node.agg_filter.is_some() && matches!(call.function.body, Body::Window(_)) {
        "FILTER is not implemented for non-aggregate window functions"
    } else if matches!(call.function.body, Body::Window(_)) && call.args.iter().any(is_volatile) {
        // PostgreSQL evaluates the argument each time that it is returned, and not once for each row.
        "volatile arguments are not implemented for non-aggregate window functions"
    } else {
        return Ok(());
    };
    Err(error!(FEATURE_NOT_SUPPORTED, "{message}"))
}

/// Checks that `node` may extend the window `base`.
fn check_inheritance(node: &WindowDef, base: &Definition) -> Result<()> {
    let name = &node.refname;
    if !node.partition_clause.is_empty() {
        Err(error!(WINDOWING_ERROR, "cannot override PARTITION BY clause of window \"{name}\""))
    } else if !node.order_clause.is_empty() && !base.order_by.is_empty() {
        Err(error!(WINDOWING_ERROR, "cannot override ORDER BY clause of window \"{name}\""))
    } else if base.has_frame_clause {
        Err(error!(WINDOWING_ERROR, "cannot copy window \"{name}\" because it has a frame clause"))
    } else if !base.partition_by.iter().chain(base.order_by.iter().map(|(key, _)| key)).all(is_repeatable) {
        Err(SqlError::unsupported("copying a window that contains a subquery or a volatile function"))
    } else {
        Ok(())
    }
}
