//! The description of a pipeline that a gateway sends with each request.
//!
//! It is a list of values in the format of `codec::write_datum`. Nodes are written in preorder, each as a tag and its
//! fields. The gateway replaces everything that is the same for all rows by its value, such as parameters and `now()`.
//! What remains depends only on the row and the header, so the receiver needs no session and no catalog. It declines a
//! program whose version or functions it does not know.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_sql_functions::context::Reservation;
use flotilla_sql_functions::functions::{Function, function_by_id, function_id};
use flotilla_sql_planner::plan::{Call, Comparison, Expr, ExprKind, Plan, QuantifiedOp, SortKey, Var};
use flotilla_sql_types::codec::{IndexCodec, RowDecoder, check_size, read_datum, write_datum};
use flotilla_sql_types::error::{Result, SqlError};
use flotilla_sql_types::value::{BaseType, Datum, DefaultFormat, Limited, TextStyle, TimeZone, Type};
use rustc_hash::{FxHashMap, FxHashSet};

use super::super::Runtime;
use super::Pipeline;

/// Change this with the format of programs, of their output, or of the states of aggregates.
const VERSION: usize = 1;
/// Maximum size of a program, in bytes.
const PROGRAM_BYTES_MAX: usize = 256 << 10;
/// Maximum nesting of an expression.
const DEPTH_MAX: usize = 256;
/// The highest limit for which a node sorts its rows. Above it, it returns all of them.
const TOP_ROWS_MAX: usize = 1 << 16;

const COMPARISONS: [Comparison; 6] = {
    use Comparison::{Equal, Greater, GreaterOrEqual, Less, LessOrEqual, NotEqual};
    [Equal, NotEqual, Less, LessOrEqual, Greater, GreaterOrEqual]
};

/// The kinds of expression.
mod tag {
    pub(super) const CONSTANT: usize = 0;
    pub(super) const VAR: usize = 1;
    pub(super) const CALL: usize = 2;
    pub(super) const CAST: usize = 3;
    pub(super) const COMPARE: usize = 4;
    pub(super) const IS_DISTINCT: usize = 5;
    pub(super) const IS_NULL: usize = 6;
    pub(super) const NOT: usize = 7;
    pub(super) const AND: usize = 8;
    pub(super) const OR: usize = 9;
    pub(super) const QUANTIFIED_COMPARE: usize = 10;
    pub(super) const QUANTIFIED_CALL: usize = 11;
    pub(super) const CASE: usize = 12;
    pub(super) const COALESCE: usize = 13;
    pub(super) const LET: usize = 14;
    pub(super) const EXTREME: usize = 15;
    pub(super) const ARRAY: usize = 16;
    pub(super) const SUBSCRIPT: usize = 17;
    pub(super) const SLICE: usize = 18;
    pub(super) const RECORD: usize = 19;
    pub(super) const FIELD: usize = 20;
}

/// The kinds of step, and those of sink.
const FILTER: usize = 0;
const COMPUTE: usize = 1;
const ROWS: usize = 0;
const GROUPS: usize = 1;
const TOP: usize = 2;
const ENTRIES: usize = 3;

/// The start of a program: for whom it runs, and the settings that matter.
pub struct ProgramHeader {
    pub user: Arc<str>,
    pub statement_memory: usize,
    /// Casts of floats to text count as immutable, as in PostgreSQL, but depend on this.
    pub extra_float_digits: i32,
    pub time_zone: TimeZone,
    pub style: TextStyle,
    /// The value of `now()`, which conversions such as `'today'::date` use.
    pub transaction_time: i64,
}

/// A decoded program. Its variables are numbered from 0.
pub(super) struct Program {
    pub(super) slots: usize,
    /// The columns that the first step reads, and the others, which only the rows that pass it need.
    pub(super) columns: [Columns; 2],
    pub(super) steps: Vec<Step>,
    pub(super) sink: Sink,
    pub(super) output: Vec<Var>,
}

pub(super) struct Columns {
    pub(super) vars: Vec<Var>,
    pub(super) decoder: RowDecoder,
}

pub(super) enum Step {
    Filter(Expr),
    Compute(Vec<(Var, Expr)>),
}

/// What happens to the rows that pass all steps.
pub(super) enum Sink {
    Rows,
    Groups {
        group_by: Vec<Var>,
        aggregates: Vec<PartialAggregate>,
    },
    Top {
        keys: Vec<SortKey>,
        count: usize,
    },
    /// The output is their stored entries, as `PackedRows`, with a few that have not passed.
    Entries,
}

pub(super) struct PartialAggregate {
    pub(super) var: Var,
    pub(super) call: Call,
    pub(super) filter: Option<Expr>,
}

/// Returns the program for `pipeline` with the current slots, or `None` if it is too large or a constant fails.
pub(super) fn encode(pipeline: &Pipeline<'_>, runtime: &Runtime<'_>) -> Option<Bytes> {
    let own = pipeline.nodes.iter().flat_map(|node| node.produced_vars()).collect();
    let mut writer = Writer { out: Vec::new(), is_too_large: false, own, slots: FxHashMap::default(), runtime };
    let env = runtime.current_env();
    writer.number(VERSION);
    writer.value(&Datum::Text(Arc::clone(&env.session_user)));
    writer.number(env.settings.statement_memory);
    writer.value(&env.settings.extra_float_digits.into());
    writer.value(&env.settings.time_zone.name().into());
    writer.number(env.settings.style.to_number());
    writer.value(&Datum::Int(env.transaction_time));

    // Slots are numbered by their first use, so the first step's variables are those below this number.
    let mut early_slots = None;
    writer.number(pipeline.steps().count());
    for step in pipeline.steps() {
        writer.step(step, pipeline)?;
        early_slots.get_or_insert(writer.slots.len());
    }
    if pipeline.scan.is_merged() {
        writer.number(ENTRIES);
        writer.vars(&[]);
    } else {
        writer.sink(&pipeline.nodes)?;
        writer.vars(pipeline.columns);
    }

    let (table, index) = (&pipeline.scan.table, pipeline.scan.index);
    for is_early in [true, false] {
        let is_wanted = |var: &Var| writer.slots.get(var).is_some_and(|slot| (Some(*slot) < early_slots) == is_early);
        let columns = pipeline.scan.columns.iter().filter(|(_, var)| is_wanted(var));
        let (positions, vars): (Vec<usize>, Vec<Var>) = columns.copied().unzip();
        writer.vars(&vars);
        writer.value(
            &IndexCodec::new(table, &table.indexes[index]).decoder(&positions, runtime.memory()).ok()?.to_datum(),
        );
    }
    (!writer.is_too_large).then(|| writer.out.into())
}

struct Writer<'a, 'p> {
    out: Vec<u8>,
    is_too_large: bool,
    /// The variables that the pipeline produces. The others belong to enclosing plans.
    own: FxHashSet<Var>,
    slots: FxHashMap<Var, usize>,
    runtime: &'a Runtime<'p>,
}

impl Writer<'_, '_> {
    fn value(&mut self, value: &Datum) {
        let mut out = Limited::new(&mut self.out, |bytes| check_size("program", bytes, PROGRAM_BYTES_MAX));
        self.is_too_large =
            self.is_too_large || write_datum(value, &mut out).is_err() || self.out.len() > PROGRAM_BYTES_MAX;
    }

    fn number(&mut self, number: usize) {
        self.value(&Datum::Int(number as i64));
    }

    fn flag(&mut self, flag: bool) {
        self.number(flag.into());
    }

    fn var(&mut self, var: Var) {
        let next = self.slots.len();
        let slot = *self.slots.entry(var).or_insert(next);
        self.number(slot);
    }

    fn vars(&mut self, vars: &[Var]) {
        self.number(vars.len());
        vars.iter().for_each(|var| self.var(*var));
    }

    fn ty(&mut self, ty: Type) {
        self.number(ty.base.id() as usize);
        self.flag(ty.is_array);
        self.value(&ty.modifier.into());
    }

    fn function(&mut self, function: &Function) -> Option<()> {
        self.value(&function_id(function)?.cast_signed().into());
        Some(())
    }

    fn step(&mut self, step: &Plan, pipeline: &Pipeline<'_>) -> Option<()> {
        match step {
            Plan::Filter { predicate, .. } => {
                self.number(FILTER);
                let always = Expr::constant(true, Type::BOOL);
                self.expr(if pipeline.scan.implies(predicate) { &always } else { predicate }, 0)
            }
            Plan::Compute { exprs, .. } => {
                self.number(COMPUTE);
                self.number(exprs.len());
                exprs.iter().try_for_each(|(var, expr)| {
                    self.var(*var);
                    self.expr(expr, 0)
                })
            }
            _ => None,
        }
    }

    fn sink(&mut self, nodes: &[&Plan]) -> Option<()> {
        match nodes {
            [Plan::Aggregate { group_by, aggregates, .. }, ..] => {
                if !group_by.iter().all(|var| self.own.contains(var)) {
                    return None;
                }
                self.number(GROUPS);
                self.vars(group_by);
                self.number(aggregates.len());
                for (var, aggregate) in aggregates {
                    self.var(*var);
                    self.call(&aggregate.call, 0)?;
                    self.optional(aggregate.filter.as_ref(), 0)?;
                }
            }
            [Plan::Limit { count: Some(count), .. }, Plan::Sort { keys, .. }, ..] => {
                let count = self.runtime.eval_now(count).ok()?.as_int().ok().and_then(|it| usize::try_from(it).ok());
                let Some(count @ 1..=TOP_ROWS_MAX) = count else {
                    self.number(ROWS);
                    return Some(());
                };
                // A variable of an enclosing plan is the same for all rows.
                let keys: Vec<_> = keys.iter().filter(|key| self.own.contains(&key.var)).collect();
                self.number(TOP);
                self.number(count);
                self.number(keys.len());
                for key in keys {
                    self.var(key.var);
                    self.flag(key.descending);
                    self.flag(key.nulls_first);
                }
            }
            _ => self.number(ROWS),
        }
        Some(())
    }

    fn call(&mut self, call: &Call, depth: usize) -> Option<()> {
        self.function(call.function)?;
        self.number(call.types.len());
        call.types.iter().for_each(|ty| self.ty(*ty));
        self.exprs(&call.args, depth)
    }

    fn exprs(&mut self, exprs: &[Expr], depth: usize) -> Option<()> {
        self.number(exprs.len());
        exprs.iter().try_for_each(|expr| self.expr(expr, depth))
    }

    fn optional(&mut self, expr: Option<&Expr>, depth: usize) -> Option<()> {
        self.flag(expr.is_some());
        expr.map_or(Some(()), |expr| self.expr(expr, depth))
    }

    /// Writes a tag, some numbers and some operands.
    fn node(&mut self, numbers: &[usize], operands: &[&Expr], depth: usize) -> Option<()> {
        numbers.iter().for_each(|number| self.number(*number));
        operands.iter().try_for_each(|operand| self.expr(operand, depth))
    }

    fn list(&mut self, numbers: &[usize], operands: &[Expr], depth: usize) -> Option<()> {
        self.node(numbers, &[], depth)?;
        self.exprs(operands, depth)
    }

    fn expr(&mut self, expr: &Expr, depth: usize) -> Option<()> {
        if depth >= DEPTH_MAX || self.is_too_large {
            return None;
        }
        let (depth, position) = (depth + 1, |op: &Comparison| COMPARISONS.iter().position(|other| other == op));
        self.ty(expr.ty);
        match &expr.kind {
            ExprKind::Var(var) if self.own.contains(var) => {
                self.number(tag::VAR);
                self.var(*var);
                Some(())
            }
            ExprKind::Var(_)
            | ExprKind::Constant(_)
            | ExprKind::Literal(_)
            | ExprKind::Parameter(_)
            | ExprKind::Folded { .. } => {
                let value = self.runtime.eval_now(expr).ok()?;
                self.number(tag::CONSTANT);
                self.value(&value);
                Some(())
            }
            ExprKind::Call(call) => {
                self.number(tag::CALL);
                self.call(call, depth)
            }
            ExprKind::Cast { input, explicit } => self.node(&[tag::CAST, (*explicit).into()], &[input], depth),
            ExprKind::Compare { op, left, right } => self.node(&[tag::COMPARE, position(op)?], &[left, right], depth),
            ExprKind::IsDistinct { left, right } => self.node(&[tag::IS_DISTINCT], &[left, right], depth),
            ExprKind::IsNull(input) => self.node(&[tag::IS_NULL], &[input], depth),
            ExprKind::Not(input) => self.node(&[tag::NOT], &[input], depth),
            ExprKind::And(args) => self.list(&[tag::AND], args, depth),
            ExprKind::Or(args) => self.list(&[tag::OR], args, depth),
            ExprKind::Quantified { op: QuantifiedOp::Compare(op), all, left, array } => {
                self.node(&[tag::QUANTIFIED_COMPARE, position(op)?, (*all).into()], &[left, array], depth)
            }
            ExprKind::Quantified { op: QuantifiedOp::Call(function), all, left, array } => {
                self.number(tag::QUANTIFIED_CALL);
                self.function(function)?;
                self.node(&[(*all).into()], &[left, array], depth)
            }
            ExprKind::Case { branches, otherwise } => {
                self.node(&[tag::CASE, branches.len()], &[], depth)?;
                branches.iter().try_for_each(|(condition, result)| self.node(&[], &[condition, result], depth))?;
                self.expr(otherwise, depth)
            }
            ExprKind::Coalesce(args) => self.list(&[tag::COALESCE], args, depth),
            ExprKind::Let { var, value, body } => {
                self.own.insert(*var);
                self.number(tag::LET);
                self.var(*var);
                self.node(&[], &[value, body], depth)
            }
            ExprKind::Extreme { greatest, args } => self.list(&[tag::EXTREME, (*greatest).into()], args, depth),
            ExprKind::Array(elements) => self.list(&[tag::ARRAY], elements, depth),
            ExprKind::Subscript { array, index } => self.node(&[tag::SUBSCRIPT], &[array, index], depth),
            ExprKind::Slice { array, lower, upper } => {
                self.node(&[tag::SLICE], &[array], depth)?;
                self.optional(lower.as_deref(), depth)?;
                self.optional(upper.as_deref(), depth)
            }
            ExprKind::Record(fields) => {
                self.node(&[tag::RECORD, fields.len()], &[], depth)?;
                fields.iter().try_for_each(|(name, value)| {
                    self.value(&name.as_str().into());
                    self.expr(value, depth)
                })
            }
            ExprKind::Field { record, position } => self.node(&[tag::FIELD, *position], &[record], depth),
            ExprKind::Subquery(_) | ExprKind::Decorrelated { .. } | ExprKind::Domain { .. } => None,
        }
    }
}

fn invalid() -> SqlError {
    SqlError::internal("a program is malformed, or comes from another release")
}

impl ProgramHeader {
    pub fn decode(program: &[u8]) -> Result<Self> {
        Reader::new(program).header()
    }
}

impl Program {
    /// Decodes a program, and charges it to `memory`.
    pub(super) fn decode(program: &[u8], memory: &mut Reservation) -> Result<Self> {
        let mut reader = Reader::new(program);
        reader.header()?;
        let steps = reader.list(|reader| match reader.number()? {
            FILTER => reader.expr(0).map(Step::Filter),
            COMPUTE => reader.list(|reader| Ok((reader.var()?, reader.expr(0)?))).map(Step::Compute),
            _ => Err(invalid()),
        })?;
        let (sink, output) = (reader.sink()?, reader.list(Reader::var)?);
        let columns = [reader.columns()?, reader.columns()?];
        memory.grow(reader.bytes)?;
        Ok(Self { slots: reader.slots, columns, steps, sink, output })
    }
}

struct Reader<'a> {
    rest: &'a [u8],
    /// The number of variables so far.
    slots: usize,
    /// An estimate of the memory of what has been decoded.
    bytes: usize,
}

impl<'a> Reader<'a> {
    const fn new(program: &'a [u8]) -> Self {
        Self { rest: program, slots: 0, bytes: 0 }
    }

    fn value(&mut self) -> Result<Datum> {
        let value = read_datum(&mut self.rest, &DefaultFormat)?;
        self.bytes += value.size_bytes() - size_of::<Datum>();
        Ok(value)
    }

    fn number(&mut self) -> Result<usize> {
        self.value()?.as_int()?.try_into().map_err(|_| invalid())
    }

    fn int32(&mut self) -> Result<i32> {
        self.value()?.as_int()?.try_into().map_err(|_| invalid())
    }

    fn flag(&mut self) -> Result<bool> {
        Ok(self.number()? != 0)
    }

    fn list<T>(&mut self, mut element: impl FnMut(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        (0..self.number()?).map(|_| element(self)).collect()
    }

    fn var(&mut self) -> Result<Var> {
        let slot = Some(self.number()?).filter(|slot| *slot <= self.slots).ok_or_else(invalid)?;
        self.slots = self.slots.max(slot + 1);
        Ok(Var(slot))
    }

    fn ty(&mut self) -> Result<Type> {
        let base = u32::try_from(self.number()?).ok().and_then(BaseType::from_id).ok_or_else(invalid)?;
        Ok(Type { base, is_array: self.flag()?, modifier: self.int32()? })
    }

    fn function(&mut self) -> Result<&'static Function> {
        function_by_id(self.value()?.as_int()?.cast_unsigned()).ok_or_else(invalid)
    }

    fn comparison(&mut self) -> Result<Comparison> {
        COMPARISONS.get(self.number()?).copied().ok_or_else(invalid)
    }

    fn header(&mut self) -> Result<ProgramHeader> {
        if self.number()? != VERSION {
            return Err(invalid());
        }
        let user = self.value()?.as_str()?.into();
        let (statement_memory, extra_float_digits) = (self.number()?, self.int32()?);
        let time_zone = TimeZone::parse(self.value()?.as_str()?)?;
        let style = TextStyle::from_number(self.number()?).ok_or_else(invalid)?;
        let transaction_time = self.value()?.as_int()?;
        Ok(ProgramHeader { user, statement_memory, extra_float_digits, time_zone, style, transaction_time })
    }

    fn columns(&mut self) -> Result<Columns> {
        let vars = self.list(Self::var)?;
        Ok(Columns { decoder: RowDecoder::from_datum(&self.value()?, vars.len())?, vars })
    }

    fn sink(&mut self) -> Result<Sink> {
        let aggregate =
            |it: &mut Self| Ok(PartialAggregate { var: it.var()?, call: it.call(0)?, filter: it.optional(0)? });
        let key = |it: &mut Self| Ok(SortKey { var: it.var()?, descending: it.flag()?, nulls_first: it.flag()? });
        Ok(match self.number()? {
            ROWS => Sink::Rows,
            ENTRIES => Sink::Entries,
            GROUPS => Sink::Groups { group_by: self.list(Self::var)?, aggregates: self.list(aggregate)? },
            TOP => Sink::Top { count: self.number()?.max(1), keys: self.list(key)? },
            _ => return Err(invalid()),
        })
    }

    fn call(&mut self, depth: usize) -> Result<Call> {
        Ok(Call { function: self.function()?, types: self.list(Self::ty)?, args: self.exprs(depth)? })
    }

    fn exprs(&mut self, depth: usize) -> Result<Vec<Expr>> {
        self.list(|reader| reader.expr(depth))
    }

    fn optional(&mut self, depth: usize) -> Result<Option<Expr>> {
        self.flag()?.then(|| self.expr(depth)).transpose()
    }

    fn boxed(&mut self, depth: usize) -> Result<Box<Expr>> {
        self.expr(depth).map(Box::new)
    }

    fn expr(&mut self, depth: usize) -> Result<Expr> {
        if depth >= DEPTH_MAX {
            return Err(invalid());
        }
        let (depth, ty) = (depth + 1, self.ty()?);
        self.bytes += size_of::<Expr>();
        let kind = match self.number()? {
            tag::CONSTANT => ExprKind::Constant(self.value()?),
            tag::VAR => ExprKind::Var(self.var()?),
            tag::CALL => ExprKind::Call(self.call(depth)?),
            tag::CAST => ExprKind::Cast { explicit: self.flag()?, input: self.boxed(depth)? },
            tag::COMPARE => {
                ExprKind::Compare { op: self.comparison()?, left: self.boxed(depth)?, right: self.boxed(depth)? }
            }
            tag::IS_DISTINCT => ExprKind::IsDistinct { left: self.boxed(depth)?, right: self.boxed(depth)? },
            tag::IS_NULL => ExprKind::IsNull(self.boxed(depth)?),
            tag::NOT => ExprKind::Not(self.boxed(depth)?),
            tag::AND => ExprKind::And(self.exprs(depth)?),
            tag::OR => ExprKind::Or(self.exprs(depth)?),
            kind @ (tag::QUANTIFIED_COMPARE | tag::QUANTIFIED_CALL) => {
                let op = match kind {
                    tag::QUANTIFIED_CALL => QuantifiedOp::Call(self.function()?),
                    _ => QuantifiedOp::Compare(self.comparison()?),
                };
                ExprKind::Quantified { op, all: self.flag()?, left: self.boxed(depth)?, array: self.boxed(depth)? }
            }
            tag::CASE => {
                let branches = self.list(|reader| Ok((reader.expr(depth)?, reader.expr(depth)?)))?;
                ExprKind::Case { branches, otherwise: self.boxed(depth)? }
            }
            tag::COALESCE => ExprKind::Coalesce(self.exprs(depth)?),
            tag::LET => ExprKind::Let { var: self.var()?, value: self.boxed(depth)?, body: self.boxed(depth)? },
            tag::EXTREME => ExprKind::Extreme { greatest: self.flag()?, args: self.exprs(depth)? },
            tag::ARRAY => ExprKind::Array(self.exprs(depth)?),
            tag::SUBSCRIPT => ExprKind::Subscript { array: self.boxed(depth)?, index: self.boxed(depth)? },
            tag::SLICE => ExprKind::Slice {
                array: self.boxed(depth)?,
                lower: self.optional(depth)?.map(Box::new),
                upper: self.optional(depth)?.map(Box::new),
            },
            tag::RECORD => {
                ExprKind::Record(self.list(|reader| Ok((reader.value()?.as_str()?.to_owned(), reader.expr(depth)?)))?)
            }
            tag::FIELD => ExprKind::Field { position: self.number()?, record: self.boxed(depth)? },
            _ => return Err(invalid()),
        };
        Ok(Expr::new(kind, ty))
    }
}
