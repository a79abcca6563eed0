//! The rows of a `VALUES` list.
//!
//! A constant takes about a hundred bytes as an expression, and an `INSERT` can have millions. So only the first rows
//! of a list are expressions. The constants of the others are encoded, and take about as much memory as their text.

use flotilla_sql_functions::context::Environment;
use flotilla_sql_types::codec::{read_datum, write_datum};
use flotilla_sql_types::error::{Result, SqlError};
use flotilla_sql_types::value::{Datum, DefaultFormat, Type, cast, is_stable_cast, reserve_items};

use super::{Expr, ExprKind, Node};

/// The number of values after which further rows are packed.
const PLAIN_VALUES_MAX: usize = 1024;
/// Set in the code of a cell that is a constant.
const CONSTANT: u32 = 1 << 31;

/// Rows of equal width: first those that are expressions, and then the packed ones.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ValueRows {
    pub(super) plain: Vec<Vec<Expr>>,
    pub(super) packed: Option<Box<PackedRows>>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct PackedRows {
    /// For each value of each row, a position in `exprs`, or [`CONSTANT`] and a position in `types`.
    codes: Vec<u32>,
    /// The values that are not constants. Consecutive rows share equal ones, such as a column's default.
    pub(super) exprs: Vec<Expr>,
    types: Vec<Type>,
    /// The encoded constants, and the offset at which those of each row end.
    constants: Vec<u8>,
    ends: Vec<usize>,
}

/// A value of a packed row.
pub enum Cell<'a> {
    Constant(Datum, Type),
    Expr(&'a Expr),
}

impl From<Vec<Vec<Expr>>> for ValueRows {
    fn from(plain: Vec<Vec<Expr>>) -> Self {
        Self { plain, packed: None }
    }
}

impl ValueRows {
    pub fn len(&self) -> usize {
        self.plain.len() + self.packed.as_ref().map_or(0, |packed| packed.ends.len())
    }

    pub const fn is_empty(&self) -> bool {
        self.plain.is_empty()
    }

    /// Returns the number of values in each row, or 0 if there is no row.
    pub(crate) fn width(&self) -> usize {
        self.plain.first().map_or(0, Vec::len)
    }

    /// Returns the first rows, which are not packed.
    pub fn plain(&self) -> &[Vec<Expr>] {
        &self.plain
    }

    /// Returns the memory of the packed rows without their expressions, in bytes.
    pub(super) fn packed_bytes(&self) -> usize {
        self.packed.as_ref().map_or(0, |packed| packed.size_bytes())
    }

    /// Returns the type of each row's value in a column.
    pub(crate) fn types(&self, column: usize) -> Vec<Type> {
        let mut types: Vec<Type> = self.plain.iter().map(|row| row[column].ty).collect();
        if let Some(packed) = &self.packed {
            let type_of = |code: &u32| packed.constant_type(*code).unwrap_or_else(|| packed.exprs[*code as usize].ty);
            types.extend(packed.codes[column..].iter().step_by(self.width()).map(type_of));
        }
        types
    }

    /// Returns whether each row has an expression that satisfies `test` in a column. A packed constant does not.
    pub(crate) fn has_only(&self, column: usize, test: fn(&Expr) -> bool) -> bool {
        self.plain.iter().all(|row| test(&row[column]))
            && self.packed.as_ref().is_none_or(|packed| {
                let mut codes = packed.codes[column..].iter().step_by(self.width());
                codes.all(|code| code & CONSTANT == 0 && test(&packed.exprs[*code as usize]))
            })
    }

    /// Appends a row. If it is packed, returns the memory that it then takes, in bytes.
    pub(crate) fn push(&mut self, row: Vec<Expr>, env: &Environment) -> Option<usize> {
        let width = row.len();
        assert!(self.is_empty() || width == self.width(), "a row has {width} values instead of {}", self.width());
        if self.plain.len() * width < PLAIN_VALUES_MAX {
            self.plain.push(row);
            return None;
        }
        let packed = self.packed.get_or_insert_default();
        let (bytes_before, mut expr_bytes) = (packed.size_bytes(), 0);
        for expr in row {
            let start = packed.constants.len();
            let code = if let Some(value) = constant_value(&expr, env)
                && reserve_items(&mut packed.constants, value.size_bytes(), env).is_ok()
                && write_datum(&value, &mut packed.constants).inspect_err(|_| packed.constants.truncate(start)).is_ok()
            {
                let position = packed.types.iter().position(|ty| *ty == expr.ty).unwrap_or(packed.types.len());
                if position == packed.types.len() {
                    packed.types.push(expr.ty);
                }
                CONSTANT | position as u32
            } else if let Some(code) = packed.shared_code(&expr, width) {
                code
            } else {
                expr_bytes += Node::Expr(&expr).size_bytes();
                packed.exprs.push(expr);
                packed.exprs.len() as u32 - 1
            };
            packed.codes.push(code);
        }
        packed.ends.push(packed.constants.len());
        Some(packed.size_bytes() - bytes_before + expr_bytes)
    }

    /// Releases the unused capacity, after the last [`Self::push`].
    pub(crate) fn shrink_to_fit(&mut self) {
        if let Some(packed) = &mut self.packed {
            packed.codes.shrink_to_fit();
            packed.constants.shrink_to_fit();
            packed.ends.shrink_to_fit();
        }
    }

    /// Returns the row at `position`, which must be a packed one.
    pub fn unpack(&self, position: usize) -> Result<Vec<Cell<'_>>> {
        let packed = self.packed.as_ref().ok_or_else(|| SqlError::internal("a row of VALUES is not packed"))?;
        packed.row(position - self.plain.len())
    }

    /// Returns all rows as expressions.
    pub(crate) fn into_rows(self) -> impl Iterator<Item = Result<Vec<Expr>>> {
        let packed = self.packed.map_or_else(PackedRows::default, |packed| *packed);
        let to_expr = |cell: Cell<'_>| match cell {
            Cell::Constant(value, ty) => Expr::constant(value, ty),
            Cell::Expr(expr) => expr.clone(),
        };
        let positions = 0..packed.ends.len();
        let unpacked = positions.map(move |at| packed.row(at).map(|row| row.into_iter().map(to_expr).collect()));
        self.plain.into_iter().map(Ok).chain(unpacked)
    }
}

impl PackedRows {
    fn size_bytes(&self) -> usize {
        size_of_val(&self.codes[..]) + self.constants.len() + size_of_val(&self.ends[..])
    }

    fn constant_type(&self, code: u32) -> Option<Type> {
        code.checked_sub(CONSTANT).map(|position| self.types[position as usize])
    }

    /// Returns the code of the next column's value in the previous row, if that can stand for `expr`.
    fn shared_code(&self, expr: &Expr, width: usize) -> Option<u32> {
        let code = self.codes[self.codes.len().checked_sub(width)?];
        let other = self.exprs.get(code as usize)?;
        (other == expr && !Node::Expr(other).has_subquery()).then_some(code)
    }

    fn row(&self, position: usize) -> Result<Vec<Cell<'_>>> {
        let width = self.codes.len() / self.ends.len();
        let start = position.checked_sub(1).map_or(0, |previous| self.ends[previous]);
        let mut constants = &self.constants[start..self.ends[position]];
        let cell = |code: &u32| match self.constant_type(*code) {
            Some(ty) => read_datum(&mut constants, &DefaultFormat).map(|value| Cell::Constant(value, ty)),
            None => Ok(Cell::Expr(&self.exprs[*code as usize])),
        };
        self.codes[position * width..][..width].iter().map(cell).collect()
    }
}

/// Returns the value of a constant after its casts. Returns `None` if a cast depends on the session or fails, which is
/// then left to the execution.
fn constant_value(expr: &Expr, env: &Environment) -> Option<Datum> {
    match &expr.kind {
        ExprKind::Constant(value) => Some(value.clone()),
        ExprKind::Cast { input, explicit } if !is_stable_cast(input.ty, expr.ty) => {
            let value = cast(constant_value(input, env)?, input.ty, expr.ty, *explicit, env).ok()?;
            env.add_work(value.work_steps()).ok().map(|()| value)
        }
        _ => None,
    }
}
