//! Flotilla's additions to the syntax: the [`Extension`] statements and `AS OF SYSTEM TIME`.
//!
//! They are recognized by their tokens and replaced with spaces. PostgreSQL's grammar parses the rest, in which every
//! token still has its original offset.

use flotilla_sql_types::error::{Result, SqlError, SqlState, error};
use pg_query::NodeEnum;
use pg_query::protobuf::{RangeVar, TransactionStmtKind, a_const};

use super::tokens::{self, Token};
use super::{Ast, Extension, Parsed, parse_expr, parse_one, parse_postgres};

/// Maximum number of extension statements in a query string. Each costs a few calls of the parser.
const STATEMENTS_MAX: usize = 256;
const AS_OF: [&str; 4] = ["as", "of", "system", "time"];

/// Parses a query string that uses an addition. Returns `None` if it uses none. `original` has the statements' texts.
pub(super) fn parse(sql: &str, original: &str) -> Result<Option<Vec<Parsed>>> {
    let Some(tokens) = tokens::scan(sql) else { return Ok(None) };
    let (mut rest, mut extensions, mut times) = (sql.to_owned(), Vec::new(), Vec::new());
    for tokens in tokens.split(|token| token.is(";")) {
        let Some((start, end)) = extent(tokens) else { continue };
        let mut parser = Parser { sql, tokens };
        if let Some(extension) = parser.statement()? {
            let text = sql[start..end].to_owned();
            extensions.push((end, Parsed { text, offset: start, ast: Ast::Extension(extension), as_of: None }));
            let (query_start, query_end) = extent(parser.tokens).unwrap_or((end, end));
            overwrite(&mut rest, start, query_start, "");
            overwrite(&mut rest, query_end, end, "");
        } else if let Some(time) = cut_as_of(sql, tokens, &mut rest)? {
            times.push((start, time));
        }
        if extensions.len() > STATEMENTS_MAX {
            let message = format!("a query string can have at most {STATEMENTS_MAX} statements specific to Flotilla");
            return Err(error!(PROGRAM_LIMIT_EXCEEDED, "{message}"));
        }
    }
    if extensions.is_empty() && times.is_empty() {
        return Ok(None);
    }
    let mut statements = parse_postgres(&rest, original)?;
    for (start, time) in times {
        let position = statements.partition_point(|(end, _)| *end <= start);
        let statement = statements.get_mut(position).filter(|(_, statement)| allows_as_of(&statement.ast));
        statement.ok_or_else(misplaced_as_of)?.1.as_of = Some(time);
    }
    for (end, extension) in &mut extensions {
        if let Ast::Extension(Extension::Split { rows, .. } | Extension::Unsplit { rows: Some(rows), .. }) =
            &mut extension.ast
        {
            *rows = take_query(&mut statements, *end)?;
        }
    }
    statements.append(&mut extensions);
    statements.sort_by_key(|(end, _)| *end);
    Ok(Some(statements.into_iter().map(|(_, statement)| statement).collect()))
}

/// Adds the equivalent syntax to a syntax error in `sql`, if that has one of CockroachDB's clauses for regions.
pub(super) fn with_locality_hint(error: SqlError, sql: &str) -> SqlError {
    const TABLE: &str = "Use WITH (locality = 'global'), WITH (home_region = 'name') or WITH (region_column = 'name') \
                         in CREATE TABLE, and the same parameters with SET in ALTER TABLE.";
    const DATABASE: &str = "Use ALTER DATABASE name WITH regions = 'us,eu,asia' survive = 'region' confined = false. \
                            The list replaces the former one, and its first region is the default home.";
    let tokens = (error.state == SqlState::SYNTAX_ERROR).then(|| tokens::scan(sql)).flatten().unwrap_or_default();
    let has = |first: &[&str], second: &[&str]| {
        let is_any = |token: &Token<'_>, words: &[&str]| words.iter().any(|word| token.is(word));
        tokens.windows(2).any(|pair| is_any(&pair[0], first) && is_any(&pair[1], second))
    };
    let is_about_regions = has(&["add", "drop", "primary"], &["region"])
        || has(&["region", "zone"], &["failure"])
        || has(&["placement"], &["restricted"]);
    if has(&["locality"], &["global", "regional"]) {
        error.with_hint(TABLE)
    } else if is_about_regions && has(&["alter", "create"], &["database"]) {
        error.with_hint(DATABASE)
    } else {
        error
    }
}

/// Removes the query of the `SPLIT AT` statement that ends at `end`. It is parsed with the rest of the string, because
/// parsing it alone with its original offsets would cost a pass over the string for each such statement.
fn take_query(statements: &mut Vec<(usize, Parsed)>, end: usize) -> Result<NodeEnum> {
    let position = statements.partition_point(|(other, _)| *other < end);
    match (position < statements.len()).then(|| statements.remove(position).1.ast) {
        Some(Ast::Postgres(query @ NodeEnum::SelectStmt(_))) => Ok(query),
        _ => Err(error!(SYNTAX_ERROR, "SPLIT AT and UNSPLIT AT must be followed by VALUES or SELECT")),
    }
}

/// Returns the offsets at which a run of tokens starts and ends.
fn extent(tokens: &[Token<'_>]) -> Option<(usize, usize)> {
    Some((tokens.first()?.start, tokens.last()?.end()))
}

/// Replaces a part of `sql` with `text` and enough spaces to keep its length.
fn overwrite(sql: &mut String, start: usize, end: usize, text: &str) {
    sql.replace_range(start..end, &(text.to_owned() + &" ".repeat(end - start - text.len())));
}

fn starts_with(tokens: &[Token<'_>], words: &[&str]) -> bool {
    tokens.len() >= words.len() && tokens.iter().zip(words).all(|(token, word)| token.is(word))
}

/// Removes the `AS OF SYSTEM TIME` clause of a statement from `rest`, and returns its argument.
fn cut_as_of(sql: &str, tokens: &[Token<'_>], rest: &mut String) -> Result<Option<String>> {
    let Some(position) = tokens.windows(AS_OF.len()).position(|window| starts_with(window, &AS_OF)) else {
        return Ok(None);
    };
    let count = |symbol| tokens[..position].iter().filter(|token| token.is(symbol)).count();
    if count("(") != count(")") {
        return Err(SqlError::unsupported("AS OF SYSTEM TIME in a subquery"));
    }
    let mut parser = Parser { sql, tokens: &tokens[position + AS_OF.len()..] };
    let end = parser.tokens.first().map_or(sql.len(), Token::end);
    let time = parser.string().map_err(|error| error.with_hint("AS OF SYSTEM TIME takes a string constant."))?;
    // `SET TRANSACTION` needs at least one mode, and a historical transaction is read-only anyway.
    let is_mode = ["begin", "start", "set"].iter().any(|word| tokens[0].is(word));
    overwrite(rest, tokens[position].start, end, if is_mode { "READ ONLY" } else { "" });
    Ok(Some(time))
}

fn allows_as_of(ast: &Ast) -> bool {
    match ast {
        Ast::Postgres(NodeEnum::SelectStmt(select)) => select.into_clause.is_none(),
        Ast::Postgres(NodeEnum::ExplainStmt(_)) => true,
        Ast::Postgres(NodeEnum::VariableSetStmt(set)) => set.name == "TRANSACTION",
        Ast::Postgres(NodeEnum::TransactionStmt(control)) => {
            matches!(control.kind(), TransactionStmtKind::TransStmtBegin | TransactionStmtKind::TransStmtStart)
        }
        _ => false,
    }
}

fn misplaced_as_of() -> SqlError {
    error!(SYNTAX_ERROR, "AS OF SYSTEM TIME is only allowed in SELECT, BEGIN and SET TRANSACTION")
}

/// Consumes the tokens of one statement.
struct Parser<'a> {
    sql: &'a str,
    tokens: &'a [Token<'a>],
}

impl<'a> Parser<'a> {
    /// Returns the extension that the tokens spell, or `None` if they do not start like one. The query of
    /// `SPLIT AT` is not consumed, and is empty in the result.
    fn statement(&mut self) -> Result<Option<Extension>> {
        let extension = if self.accept(&["show", "ranges", "from"]) {
            if !self.accept(&["table"]) && !self.accept(&["index"]) {
                return Err(self.syntax_error());
            }
            let name = self.name();
            Extension::ShowRanges(self.relation(name)?)
        } else if self.accept(&["check", "table"]) {
            let name = self.name();
            Extension::CheckTable(self.relation(name)?)
        } else {
            let Some(extension) = self.alter()? else { return Ok(None) };
            extension
        };
        let has_query = matches!(extension, Extension::Split { .. } | Extension::Unsplit { rows: Some(_), .. });
        if self.tokens.is_empty() != has_query { Ok(Some(extension)) } else { Err(self.syntax_error()) }
    }

    fn alter(&mut self) -> Result<Option<Extension>> {
        let is_table = self.accept(&["alter", "table"]);
        if !is_table && !self.accept(&["alter", "index"]) {
            return Ok(None);
        }
        let (name, tag) = (self.name(), if is_table { "ALTER TABLE" } else { "ALTER INDEX" });
        let rows = || NodeEnum::SelectStmt(Box::default());
        Ok(Some(if self.accept(&["split", "at"]) {
            Extension::Split { relation: self.relation(name)?, rows: rows(), expiration: self.expiration()?, tag }
        } else if self.accept(&["unsplit", "at"]) {
            Extension::Unsplit { relation: self.relation(name)?, rows: Some(rows()), tag }
        } else if self.accept(&["unsplit", "all"]) {
            Extension::Unsplit { relation: self.relation(name)?, rows: None, tag }
        } else if is_table && self.accept(&["set", "placement", "policy"]) {
            Extension::SetPolicy { table: self.relation(name)?, policy: Some(self.string()?) }
        } else if is_table && self.accept(&["reset", "placement", "policy"]) {
            Extension::SetPolicy { table: self.relation(name)?, policy: None }
        } else if is_table && self.accept(&["inject", "statistics"]) {
            Extension::InjectStatistics { table: self.relation(name)?, json: self.string()? }
        } else {
            return Ok(None);
        }))
    }

    /// Consumes `WITH EXPIRATION time` if the statement ends with it, and returns the expression.
    fn expiration(&mut self) -> Result<Option<Box<NodeEnum>>> {
        const WORDS: [&str; 2] = ["with", "expiration"];
        let (tokens, mut depth) = (self.tokens, 0);
        // At the start of the query or in parentheses, these words begin a CTE.
        let position = (0..tokens.len()).find(|at| {
            depth += i32::from(tokens[*at].is("(")) - i32::from(tokens[*at].is(")"));
            *at > 0 && depth == 0 && starts_with(&tokens[*at..], &WORDS)
        });
        let Some(position) = position else { return Ok(None) };
        self.tokens = &tokens[..position];
        let invalid = || {
            error!(SYNTAX_ERROR, "WITH EXPIRATION must be followed by one expression")
                .with_hint("Give a timestamp or an interval, such as '1 day'.")
                .with(|fields| fields.offset = Some(tokens[position].start))
        };
        let (start, end) = extent(&tokens[position + WORDS.len()..]).ok_or_else(invalid)?;
        let time = parse_expr(&format!("({})", &self.sql[start..end])).map_err(|_| invalid())?;
        Ok(Some(Box::new(time)))
    }

    /// Consumes `words` if they come next.
    fn accept(&mut self, words: &[&str]) -> bool {
        let is_next = starts_with(self.tokens, words);
        if is_next {
            self.tokens = &self.tokens[words.len()..];
        }
        is_next
    }

    /// Consumes a name whose parts are separated by dots.
    fn name(&mut self) -> &'a [Token<'a>] {
        let dots = self.tokens.iter().skip(1).step_by(2).take_while(|token| token.is(".")).count();
        let (name, rest) = self.tokens.split_at(self.tokens.len().min(2 * dots + 1));
        self.tokens = rest;
        name
    }

    fn relation(&self, name: &[Token<'_>]) -> Result<RangeVar> {
        let (start, end) = extent(name).ok_or_else(|| self.syntax_error())?;
        let query = parse_one(&format!("TABLE {}", &self.sql[start..end]));
        if let NodeEnum::SelectStmt(mut select) = query.map_err(|error| error.with(|e| e.offset = Some(start)))?
            && let Some(NodeEnum::RangeVar(relation)) = select.from_clause.pop().and_then(|item| item.node)
        {
            return Ok(RangeVar { location: i32::try_from(start).unwrap_or(-1), ..relation });
        }
        Err(self.syntax_error())
    }

    fn string(&mut self) -> Result<String> {
        if let Some((token, rest)) = self.tokens.split_first()
            && let Ok(NodeEnum::AConst(constant)) = parse_expr(token.text)
            && let Some(a_const::Val::Sval(string)) = constant.val
        {
            self.tokens = rest;
            return Ok(string.sval);
        }
        Err(self.syntax_error())
    }

    fn syntax_error(&self) -> SqlError {
        let Some(token) = self.tokens.first() else { return error!(SYNTAX_ERROR, "syntax error at end of input") };
        error!(SYNTAX_ERROR, "syntax error at or near \"{}\"", token.text).with(|e| e.offset = Some(token.start))
    }
}
