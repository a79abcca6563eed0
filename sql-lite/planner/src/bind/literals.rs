//! Binds the constants that are literals of the statement's own text so that the plan leaves their values open.

use std::sync::Arc;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::parse::LiteralToken;
use flotilla_sql_types::value::{Category, DefaultFormatIn, Type, from_text};

use super::Binder;
use crate::plan::{Expr, ExprKind, LiteralLog};

/// The words that make a date or a time depend on the transaction.
const CURRENT_TIME_WORDS: [&str; 4] = ["now", "today", "tomorrow", "yesterday"];

/// The literals of a statement whose plan may be shared.
pub struct Literals<'a> {
    pub text: &'a str,
    /// The offset of `text` in the string to which the locations of the syntax tree refer.
    pub offset: usize,
    pub tokens: &'a [LiteralToken],
    pub log: Arc<LiteralLog>,
}

impl Literals<'_> {
    /// Returns the literal from which the parser has made `constant`, if that consists of exactly one token.
    fn find(&self, constant: &Expr, location: i32, env: &Environment) -> Option<Expr> {
        let ExprKind::Constant(value) = &constant.kind else { return None };
        let start = usize::try_from(location).ok()?.checked_sub(self.offset)?;
        let position = self.tokens.binary_search_by_key(&start, |token| token.start).ok()?;
        let token = &self.tokens[position];
        let is_same = token.ty == constant.ty
            && from_text(&token.text(self.text), token.ty, &DefaultFormatIn(env))
                .is_ok_and(|written| written.is_identical(value));
        is_same.then(|| self.log.add(position, token.ty, value.clone()))
    }
}

impl Binder<'_> {
    /// Replaces the constant at `location` with a literal, if possible.
    pub(super) fn literal_or(&self, constant: Expr, location: i32) -> Expr {
        // The locations in a view, and in a part of a long list, refer to other texts.
        let is_own_text = self.relations.current_view().is_none() && self.lists.is_some();
        let literal =
            self.literals.filter(|_| is_own_text).and_then(|literals| literals.find(&constant, location, self.env));
        literal.unwrap_or(constant)
    }

    /// Keeps the plan from being shared if `text`, as a constant of type `ty`, may depend on the transaction's time. A
    /// view has stored the values of such constants.
    pub(super) fn check_current_time(&self, text: &str, ty: Type) {
        if let Some(literals) = self.literals
            && ty.base.info().category == Category::DateTime
            && self.relations.current_view().is_none()
        {
            let text = text.to_ascii_lowercase();
            if CURRENT_TIME_WORDS.iter().any(|word| text.contains(word)) {
                literals.log.note_current_time();
            }
        }
    }
}
