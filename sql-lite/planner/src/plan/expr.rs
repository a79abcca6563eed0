//! Scalar expressions after name and type resolution. All casts are explicit.

use std::cmp::Ordering;
use std::sync::Arc;

use flotilla_sql_functions::functions::Function;
use flotilla_sql_types::value::{BaseType, Datum, Type};

use super::{BoundDomain, Literal, Plan, Var};

#[derive(Debug, Clone)]
pub struct Expr {
    pub kind: ExprKind,
    pub ty: Type,
}

/// Equal expressions are interchangeable, so their constants must be [identical](Datum::is_identical).
impl PartialEq for Expr {
    fn eq(&self, other: &Self) -> bool {
        self.ty == other.ty && self.kind.equals(&other.kind)
    }
}

/// Compare whole expressions. The derived `==` only serves theirs, and would take 1.0 for 1.00.
#[derive(Debug, Clone, PartialEq)]
pub enum ExprKind {
    Constant(Datum),
    /// A constant whose value each execution supplies. Planning must treat it like `Constant`.
    Literal(Literal),
    /// A parameter, numbered from 0.
    Parameter(usize),
    Var(Var),
    /// A scalar function, an operator, or a function with an `Effect`.
    Call(Call),
    /// A conversion to `ty`. A cast that was not written by the user fails instead of truncating a string.
    Cast {
        input: Box<Expr>,
        explicit: bool,
    },
    /// A cast to a domain, or to an array of one. It checks `input`, which already has the underlying type.
    Domain {
        input: Box<Expr>,
        domain: Arc<BoundDomain>,
    },
    /// Both sides have the same `Datum` variant. Their types may differ, as `integer` and `bigint` do.
    Compare {
        op: Comparison,
        left: Box<Expr>,
        right: Box<Expr>,
    },
    /// `IS DISTINCT FROM`, with operands as for `Compare`. `x IS TRUE` is `NOT (x IS DISTINCT FROM true)`.
    IsDistinct {
        left: Box<Expr>,
        right: Box<Expr>,
    },
    IsNull(Box<Expr>),
    Not(Box<Expr>),
    And(Vec<Expr>),
    Or(Vec<Expr>),
    /// `left op ANY (array)` or `left op ALL (array)`. `x IN (1, 2)` is `x = ANY (ARRAY[1, 2])`.
    Quantified {
        op: QuantifiedOp,
        all: bool,
        left: Box<Expr>,
        array: Box<Expr>,
    },
    /// Yields the result of the first condition that is true, and evaluates no other result.
    Case {
        branches: Vec<(Expr, Expr)>,
        otherwise: Box<Expr>,
    },
    Coalesce(Vec<Expr>),
    /// Evaluates `value` once, and then `body`, in which `var` has that value. It keeps `CASE x WHEN`, `NULLIF` and
    /// `BETWEEN` from evaluating an expensive or volatile operand twice.
    Let {
        var: Var,
        value: Box<Expr>,
        body: Box<Expr>,
    },
    /// `GREATEST` or `LEAST`, which ignore NULLs.
    Extreme {
        greatest: bool,
        args: Vec<Expr>,
    },
    Array(Vec<Expr>),
    /// `array[index]`.
    Subscript {
        array: Box<Expr>,
        index: Box<Expr>,
    },
    /// `array[lower:upper]`.
    Slice {
        array: Box<Expr>,
        lower: Option<Box<Expr>>,
        upper: Option<Box<Expr>>,
    },
    /// A record with named fields.
    Record(Vec<(String, Expr)>),
    /// The field of a record at a position.
    Field {
        record: Box<Expr>,
        position: usize,
    },
    Subquery(Box<Subquery>),
    /// Has the value of `value`, which is the same throughout an execution. It is computed when it is first needed, so
    /// an error in it occurs only if it is. `slot` is unique in the statement, and less than `InLists::FOLDED_MAX`.
    Folded {
        slot: usize,
        value: Box<Expr>,
    },
    /// The whole predicate of a filter below a `Lock`, whose subqueries have become joins. It means `value`. A recheck
    /// evaluates `original` instead, because the joins have found their rows for the old version of the row.
    Decorrelated {
        value: Box<Expr>,
        original: Box<Expr>,
    },
}

impl ExprKind {
    /// Like `==`, but constants must be identical, and a literal can equal a constant.
    fn equals(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Constant(a), Self::Constant(b)) => a.is_identical(b),
            (Self::Literal(literal), Self::Constant(value)) | (Self::Constant(value), Self::Literal(literal)) => {
                literal.equals_constant(value)
            }
            _ => self == other,
        }
    }
}

/// A call of any kind of function.
#[derive(Debug, Clone, PartialEq)]
pub struct Call {
    pub function: &'static Function,
    pub args: Vec<Expr>,
    /// The types of `args`, as a slice that a call can borrow.
    pub types: Vec<Type>,
}

impl Call {
    pub(crate) fn new(function: &'static Function, args: Vec<Expr>) -> Self {
        Self { function, types: args.iter().map(|arg| arg.ty).collect(), args }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Comparison {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

impl Comparison {
    /// Returns whether the comparison holds for two values in this order.
    pub(crate) const fn holds(self, order: Ordering) -> bool {
        match self {
            Self::Equal => order.is_eq(),
            Self::NotEqual => order.is_ne(),
            Self::Less => order.is_lt(),
            Self::LessOrEqual => order.is_le(),
            Self::Greater => order.is_gt(),
            Self::GreaterOrEqual => order.is_ge(),
        }
    }

    pub(crate) const fn symbol(self) -> &'static str {
        match self {
            Self::Equal => "=",
            Self::NotEqual => "<>",
            Self::Less => "<",
            Self::LessOrEqual => "<=",
            Self::Greater => ">",
            Self::GreaterOrEqual => ">=",
        }
    }
}

/// The operator of `ANY` or `ALL` on an array.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum QuantifiedOp {
    Compare(Comparison),
    /// A scalar operator that returns a boolean, such as `LIKE`.
    Call(&'static Function),
}

/// A subquery in an expression. It is correlated if it uses variables that it does not produce.
#[derive(Debug, Clone, PartialEq)]
pub struct Subquery {
    pub kind: SubqueryKind,
    pub plan: Plan,
}

#[derive(Debug, Clone, PartialEq)]
pub enum SubqueryKind {
    Exists,
    /// The value of the variable in the only row. It is NULL for no row, and an error for several.
    Scalar(Var),
    /// `ARRAY(SELECT ...)`.
    Array(Var),
    /// `IN` and `ANY`: the `OR` of a test over all rows. The test uses the variables of the subquery and of the
    /// enclosing query. `x op ALL (...)` is `NOT` of this with the test `NOT (x op column)`.
    Any(Expr),
}

impl Expr {
    pub const fn new(kind: ExprKind, ty: Type) -> Self {
        Self { kind, ty }
    }

    pub fn constant(value: impl Into<Datum>, ty: Type) -> Self {
        Self::new(ExprKind::Constant(value.into()), ty)
    }

    /// Returns whether this is a constant or a literal.
    pub(crate) const fn is_constant(&self) -> bool {
        matches!(self.kind, ExprKind::Constant(_) | ExprKind::Literal(_))
    }

    /// Returns the value of a constant or a literal during planning. Statements with another value of that literal then
    /// need plans of their own, so call this last.
    pub(crate) fn constant_value(&self) -> Option<Datum> {
        match &self.kind {
            ExprKind::Constant(value) => Some(value.clone()),
            ExprKind::Literal(literal) => literal.inspect(),
            _ => None,
        }
    }

    pub(crate) const fn var(var: Var, ty: Type) -> Self {
        Self::new(ExprKind::Var(var), ty)
    }

    pub(crate) fn compare(op: Comparison, left: Self, right: Self) -> Self {
        Self::new(ExprKind::Compare { op, left: Box::new(left), right: Box::new(right) }, Type::BOOL)
    }

    /// Returns the operands that an execution evaluates if no row has to be checked again.
    pub fn usual_operands(&self) -> Vec<&Self> {
        if let ExprKind::Decorrelated { value, .. } = &self.kind { vec![&**value] } else { self.operands() }
    }

    /// Skips the outermost casts that change no value: those that only remove a domain or a modifier, and those from
    /// `varchar` to `text`.
    pub(crate) fn without_relabeling(&self) -> &Self {
        let ExprKind::Cast { input, .. } = &self.kind else { return self };
        let plain = input.ty.without_modifier();
        let is_to_text = plain.base == BaseType::Varchar && self.ty == Type { base: BaseType::Text, ..plain };
        if is_to_text || [input.ty, plain].contains(&self.ty) { input.without_relabeling() } else { self }
    }

    pub(crate) fn negate(self) -> Self {
        Self::new(ExprKind::Not(Box::new(self)), Type::BOOL)
    }

    /// Returns whether `other` is the same expression as this key or predicate of an index. The stored form of an index
    /// spells out the casts that a query leaves implicit, which matters only where a cast could truncate a string.
    pub(crate) fn matches(&self, other: &Self) -> bool {
        fn normalize(expr: &mut Expr) {
            // Such a cast only turns a domain into its underlying type.
            while let ExprKind::Cast { input, .. } = &expr.kind
                && input.ty == expr.ty
            {
                *expr = Expr::clone(input);
            }
            if let ExprKind::Cast { explicit, .. } = &mut expr.kind {
                *explicit &= expr.ty != expr.ty.without_modifier();
            }
            expr.operands_mut().into_iter().for_each(normalize);
        }
        if other.is_constant() {
            return self.kind.equals(&other.kind);
        }
        if std::mem::discriminant(&self.kind) != std::mem::discriminant(&other.kind) {
            return false;
        }
        // A comparison cannot tell equal constants apart, so `n > 1.0` is the same condition as `n > 1.00`.
        if let ExprKind::Compare { op, left, right } = &self.kind
            && let ExprKind::Compare { op: other_op, left: other_left, right: other_right } = &other.kind
            && matches!((&right.kind, &other_right.kind), (ExprKind::Constant(a), ExprKind::Constant(b)) if a == b)
            && (op, left, right.ty) == (other_op, other_left, other_right.ty)
        {
            return true;
        }
        let mut pair = [self.clone(), other.clone()];
        pair.iter_mut().for_each(normalize);
        pair[0].kind.equals(&pair[1].kind) && (self.ty == other.ty || !matches!(self.kind, ExprKind::Cast { .. }))
    }

    /// Returns the conjunction of `conditions`, or `None` if there are none.
    pub(crate) fn and(mut conditions: Vec<Self>) -> Option<Self> {
        if conditions.len() <= 1 { conditions.pop() } else { Some(Self::new(ExprKind::And(conditions), Type::BOOL)) }
    }

    /// Returns whether each evaluation gives a new UUID with 122 random bits.
    pub fn is_random_uuid(&self) -> bool {
        let ExprKind::Call(call) = &self.kind else { return false };
        matches!(call.function.name, "gen_random_uuid" | "uuid_generate_v4")
    }
}

/// Splits conditions at their `AND`s.
pub(crate) fn conjuncts(conditions: impl IntoIterator<Item = Expr>) -> Vec<Expr> {
    let split = |expr: Expr| match expr.kind {
        ExprKind::And(args) => conjuncts(args),
        _ => vec![expr],
    };
    conditions.into_iter().flat_map(split).collect()
}
