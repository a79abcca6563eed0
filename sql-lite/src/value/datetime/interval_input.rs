//! The text input of intervals: PostgreSQL's, SQL's and ISO 8601's forms (PostgreSQL manual, section 8.5.4).

use super::input::{Invalid, Parsed, decimal, digits, parse_clock, take};
use super::{DAY, Interval, Unit, fields, last_field};

/// Parses an interval. The type's `modifier` decides the unit of a final number that has none.
pub(super) fn parse(text: &str, modifier: i32) -> Parsed<Interval> {
    let sum = match text.strip_prefix('P') {
        Some(rest) => parse_iso(rest)?,
        None => parse_words(&text.to_ascii_lowercase(), modifier)?,
    };
    Interval::checked(sum.months, sum.days, sum.micros).map_err(|_| Invalid::Field)
}

/// The sum of the quantities so far.
#[derive(Default)]
struct Sum {
    months: i128,
    days: i128,
    micros: i128,
    /// One bit for each unit that has occurred.
    seen: u16,
}

impl Sum {
    /// Fails if one of `units` has occurred before.
    fn claim(&mut self, units: &[Unit]) -> Parsed<()> {
        let bits = units.iter().fold(0, |bits, unit| bits | 1 << *unit as u16);
        if self.seen & bits != 0 {
            return Err(Invalid::Syntax);
        }
        self.seen |= bits;
        Ok(())
    }

    /// Adds a signed decimal number of units. A fraction of a year is rounded to months. Any other fraction becomes
    /// days and time.
    fn add(&mut self, number: &str, unit: Unit) -> Parsed<()> {
        let (sign, number) = split_sign(number);
        let (whole, fraction) = decimal(number)?;
        let (whole, fraction) = (sign * i128::from(whole), sign as f64 * fraction);
        match unit {
            Unit::Quarter => return Err(Invalid::Syntax),
            Unit::Day | Unit::Week => self.days += whole * i128::from(unit.micros() / DAY),
            _ if unit < Unit::Day => self.micros += whole * i128::from(unit.micros()),
            _ => self.months += whole * i128::from(unit.months()),
        }
        if unit > Unit::Month {
            self.months += (fraction * unit.months() as f64).round_ties_even() as i128;
        } else {
            let micros = (fraction * unit.micros() as f64).round_ties_even() as i128;
            self.days += micros / i128::from(DAY);
            self.micros += micros % i128::from(DAY);
        }
        Ok(())
    }

    /// Adds `[+-]years-months`.
    fn add_years_and_months(&mut self, token: &str) -> Parsed<()> {
        let (sign, token) = split_sign(token);
        let (years, months) = token.split_once('-').ok_or(Invalid::Syntax)?;
        let (years, months) = (digits::<i32>(years)?, digits::<i32>(months)?);
        if months > 11 {
            return Err(Invalid::Field);
        }
        self.months += sign * (i128::from(years) * 12 + i128::from(months));
        self.claim(&[Unit::Month])
    }
}

fn split_sign(text: &str) -> (i128, &str) {
    match text.strip_prefix('-') {
        Some(rest) => (-1, rest.trim_ascii_start()),
        None => (1, text.strip_prefix('+').unwrap_or(text).trim_ascii_start()),
    }
}

/// Splits the text into words and signed numbers, which may contain `:` or `-`.
fn tokenize(mut text: &str) -> Parsed<Vec<&str>> {
    let mut tokens = Vec::new();
    loop {
        take(&mut text, |c| c.is_ascii_whitespace() || c == ',' || c == '@');
        let start = text;
        if text.is_empty() {
            return Ok(tokens);
        }
        if take(&mut text, |c| c.is_ascii_alphabetic()).is_empty() {
            text = split_sign(text).1;
            if take(&mut text, |c| c.is_ascii_digit() || ".:-".contains(c)).is_empty() {
                return Err(Invalid::Syntax);
            }
        }
        tokens.push(&start[..start.len() - text.len()]);
    }
}

/// Parses forms such as `1 year 2 days 03:04 ago` and `1-2 3 4:05:06`.
fn parse_words(text: &str, modifier: i32) -> Parsed<Sum> {
    let mut tokens = tokenize(text)?;
    let is_negated = tokens.pop_if(|token| *token == "ago").is_some();
    let is_minute_to_second = fields(modifier).eq([Unit::Second, Unit::Minute]);
    let mut sum = Sum::default();
    // What follows a number decides its unit, so the tokens are read backwards. A number before hours counts days.
    let mut unit = last_field(modifier);
    for token in tokens.into_iter().rev() {
        let (sign, unsigned) = split_sign(token);
        if token.starts_with(|c: char| c.is_ascii_alphabetic()) {
            unit = Unit::parse(token).ok_or(Invalid::Syntax)?;
        } else if token.contains(':') {
            sum.claim(&[Unit::Hour, Unit::Minute, Unit::Second, Unit::Millisecond, Unit::Microsecond])?;
            sum.micros += sign * parse_clock(unsigned, is_minute_to_second)?;
            unit = Unit::Day;
        } else if unsigned.contains('-') {
            sum.add_years_and_months(token)?;
            unit = Unit::Month;
        } else {
            sum.claim(&[unit])?;
            sum.add(token, unit)?;
            unit = if unit == Unit::Hour { Unit::Day } else { unit };
        }
    }
    match sum.seen {
        0 => Err(Invalid::Syntax),
        _ if is_negated => Ok(Sum { months: -sum.months, days: -sum.days, micros: -sum.micros, ..sum }),
        _ => Ok(sum),
    }
}

/// Parses what follows the `P` of `P1Y2M3DT4H5M6S` or `P0001-02-03T04:05:06`.
fn parse_iso(text: &str) -> Parsed<Sum> {
    if text.is_empty() {
        return Err(Invalid::Syntax);
    }
    let (date, time) = text.split_once('T').unwrap_or((text, ""));
    let mut sum = Sum::default();
    add_iso_part(&mut sum, date, '-', &[('Y', Unit::Year), ('M', Unit::Month), ('D', Unit::Day), ('W', Unit::Week)])?;
    add_iso_part(&mut sum, time, ':', &[('H', Unit::Hour), ('M', Unit::Minute), ('S', Unit::Second)])?;
    Ok(sum)
}

/// Adds numbers that either have designators, or are joined by `separator` and stand for the first three `units`.
fn add_iso_part(sum: &mut Sum, mut text: &str, separator: char, units: &[(char, Unit)]) -> Parsed<()> {
    if text.ends_with(|c: char| c.is_ascii_digit()) {
        return text.splitn(3, separator).zip(units).try_for_each(|(number, (_, unit))| sum.add(number, *unit));
    }
    while !text.is_empty() {
        let number = take(&mut text, |c| c.is_ascii_digit() || c == '.' || c == '-');
        let (_, unit) = units.iter().find(|(designator, _)| text.starts_with(*designator)).ok_or(Invalid::Syntax)?;
        sum.add(number, *unit)?;
        text = &text[1..];
    }
    Ok(())
}
