//! Time zones: their names, and conversion between timestamps and local time.
//!
//! The rules come from the IANA database that is compiled into the binary, so they do not depend on the host.

use std::sync::{Arc, LazyLock};

use jiff::tz::{AmbiguousOffset, Offset};

use super::calendar::CYCLE_DAYS;
use super::{Local, SECOND, checked_timestamp, interval_input, is_finite_timestamp, write_offset};
use crate::error::{Result, error};

/// The bound on a fixed offset, in seconds.
const OFFSET_LIMIT: i64 = 168 * 3600;

/// Common abbreviations, with their offsets in minutes east of UTC, as in PostgreSQL's default set.
#[rustfmt::skip]
const ABBREVIATIONS: &[(&str, i64)] = &[
    ("z", 0), ("zulu", 0), ("ut", 0), ("utc", 0), ("uct", 0), ("gmt", 0), ("wet", 0), ("bst", 60), ("cet", 60),
    ("met", 60), ("mez", 60), ("wat", 60), ("cest", 120), ("mest", 120), ("mesz", 120), ("eet", 120), ("ist", 120),
    ("sast", 120), ("eest", 180), ("eat", 180), ("idt", 180), ("pkt", 300), ("ict", 420), ("awst", 480),
    ("hkt", 480), ("jst", 540), ("kst", 540), ("acst", 570), ("aest", 600), ("acdt", 630), ("aedt", 660),
    ("nzst", 720), ("nzdt", 780), ("ndt", -150), ("adt", -180), ("brt", -180), ("nst", -210), ("ast", -240),
    ("edt", -240), ("est", -300), ("cdt", -300), ("cst", -360), ("mdt", -360), ("mst", -420), ("pdt", -420),
    ("pst", -480), ("akdt", -480), ("akst", -540), ("hst", -600),
];

/// Abbreviations whose offset has changed, with the zones whose history they follow.
#[rustfmt::skip]
const CHANGING_ABBREVIATIONS: &[(&str, &str)] = &[
    ("msk", "Europe/Moscow"), ("sgt", "Asia/Singapore"), ("art", "America/Argentina/Buenos_Aires"),
    ("clt", "America/Santiago"), ("vet", "America/Caracas"), ("yekt", "Asia/Yekaterinburg"), ("omst", "Asia/Omsk"),
    ("novt", "Asia/Novosibirsk"), ("krat", "Asia/Krasnoyarsk"), ("irkt", "Asia/Irkutsk"), ("vlat", "Asia/Vladivostok"),
];

/// A time zone. Cloning is cheap.
#[derive(Debug, Clone)]
pub struct TimeZone {
    name: Arc<str>,
    rules: Rules,
}

#[derive(Debug, Clone)]
enum Rules {
    /// Seconds east of UTC.
    Fixed(i64),
    Varying(jiff::tz::TimeZone),
    /// The offset that the name, which is an abbreviation, has most recently had in this zone.
    Abbreviation(jiff::tz::TimeZone),
}

impl TimeZone {
    pub fn utc() -> &'static Self {
        static UTC: LazyLock<TimeZone> = LazyLock::new(|| TimeZone { name: "UTC".into(), rules: Rules::Fixed(0) });
        &UTC
    }

    /// Returns the zone that is `offset` seconds east of UTC.
    pub fn fixed(offset: i64) -> Self {
        let mut east = String::new();
        write_offset(offset, false, &mut east);
        let west = if offset < 0 { east.replace('-', "+") } else { east.replace('+', "-") };
        Self { name: format!("<{east}>{west}").into(), rules: Rules::Fixed(offset) }
    }

    /// Parses a value of the setting `TimeZone`: hours east of UTC, `INTERVAL '...'`, an IANA name or a POSIX rule.
    pub fn parse(name: &str) -> Result<Self> {
        let lower = name.to_ascii_lowercase();
        let seconds = match lower.strip_prefix("interval") {
            Some(quoted) => interval_input::parse(quoted.trim().trim_matches('\''), -1, false)
                .ok()
                .filter(|interval| interval.months == 0 && interval.days == 0)
                .map(|interval| (interval.micros / SECOND) as f64),
            None => name.parse::<f64>().ok().map(|hours| hours * 3600.0),
        };
        let zone = match seconds {
            Some(seconds) => (seconds.abs() < OFFSET_LIMIT as f64).then(|| Self::fixed(seconds as i64)),
            None => Self::from_database(name).or_else(|| Self::from_posix(name)),
        };
        zone.ok_or_else(|| error!(INVALID_PARAMETER_VALUE, "invalid value for parameter \"TimeZone\": \"{name}\""))
    }

    /// Looks up a zone in a literal or in `AT TIME ZONE`: an abbreviation, an IANA name or a POSIX rule.
    pub fn lookup(name: &str) -> Result<Self> {
        Self::abbreviated(name).map_or_else(|| Self::named(name), Ok)
    }

    /// Parses an offset east of UTC as in a literal, such as `+2`, `-08:30` or `-0830`. Returns `None` for other texts.
    pub fn from_offset(text: &str) -> Option<Result<Self>> {
        let is_compact = text.len() > 3 && !text.contains(':');
        let seconds = parse_offset(text).filter(|_| text.starts_with(['+', '-']))?;
        let (hours, minutes) = (seconds / 3600 / 100, seconds / 3600 % 100);
        let seconds = if is_compact { (hours * 60 + minutes) * 60 } else { seconds };
        let is_valid = seconds.abs() < 16 * 3600 && minutes.abs() < 60;
        let out_of_range = || error!(INVALID_PARAMETER_VALUE, "numeric time zone \"{text}\" out of range");
        Some(is_valid.then(|| Self::fixed(seconds)).ok_or_else(out_of_range))
    }

    pub(super) fn abbreviated(name: &str) -> Option<Self> {
        let rules = match ABBREVIATIONS.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)) {
            Some((_, minutes)) => Rules::Fixed(minutes * 60),
            None => {
                let (_, zone) = CHANGING_ABBREVIATIONS.iter().find(|(known, _)| known.eq_ignore_ascii_case(name))?;
                Rules::Abbreviation(jiff::tz::TimeZone::get(zone).ok()?)
            }
        };
        Some(Self { name: name.to_ascii_uppercase().into(), rules })
    }

    /// Looks up an IANA name or a POSIX rule.
    pub(super) fn named(name: &str) -> Result<Self> {
        let zone = Self::from_database(name).or_else(|| Self::from_posix(name));
        zone.ok_or_else(|| error!(INVALID_PARAMETER_VALUE, "time zone \"{name}\" not recognized"))
    }

    /// Replaces an abbreviation whose offset has changed by its zone, as `date_trunc` does.
    pub fn with_full_rules(self) -> Self {
        match self.rules {
            Rules::Abbreviation(zone) => Self { rules: Rules::Varying(zone), ..self },
            _ => self,
        }
    }

    /// Returns whether the zone is a number or an abbreviation that has always had the same offset.
    pub(super) const fn is_fixed(&self) -> bool {
        matches!(self.rules, Rules::Fixed(_))
    }

    /// Returns the zones of the IANA database.
    pub fn all() -> impl Iterator<Item = Self> {
        jiff::tz::db().available().filter_map(|name| Self::from_database(name.as_str()))
    }

    /// Returns the zone for each abbreviation that [`Self::lookup`] knows, and whether it is a daylight saving time.
    pub fn abbreviations() -> impl Iterator<Item = (Self, bool)> {
        let is_summer = |name: &str| name.ends_with("dt") || ["bst", "cest", "eest", "mest", "mesz"].contains(&name);
        let names = ABBREVIATIONS.iter().map(|it| it.0).chain(CHANGING_ABBREVIATIONS.iter().map(|it| it.0));
        names.filter_map(move |name| Some((Self::abbreviated(name)?, is_summer(name))))
    }

    pub fn is_daylight_saving(&self, at: i64) -> bool {
        matches!(&self.rules, Rules::Varying(zone) if zone.to_offset_info(equivalent(at.into())).dst().is_dst())
    }

    fn from_database(name: &str) -> Option<Self> {
        if name.eq_ignore_ascii_case("utc") {
            return Some(Self::utc().clone());
        }
        let zone = jiff::tz::TimeZone::get(name).ok()?;
        Some(Self { name: zone.iana_name()?.into(), rules: Rules::Varying(zone) })
    }

    /// Parses a rule such as `UTC+3` or `CET-1CEST,M3.5.0,M10.5.0/3`, in which positive offsets are west of UTC.
    fn from_posix(name: &str) -> Option<Self> {
        let name = name.to_ascii_uppercase();
        let offset = match name.strip_prefix('<') {
            Some(quoted) => quoted.split_once('>')?.1,
            None => name.trim_start_matches(|c: char| c.is_ascii_alphabetic() || c == '/'),
        };
        let rules = match parse_offset(offset).filter(|west| west.abs() < OFFSET_LIMIT) {
            Some(west) => Rules::Fixed(-west),
            None if name.contains(',') => Rules::Varying(jiff::tz::TimeZone::posix(&name).ok()?),
            // Without dates, daylight saving time is that of the United States.
            None => Rules::Varying(jiff::tz::TimeZone::posix(&format!("{name},M3.2.0,M11.1.0")).ok()?),
        };
        Some(Self { name: name.into(), rules })
    }

    /// Returns the name that `SHOW TimeZone` prints.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the abbreviation that is in use at a timestamp, such as `CEST`.
    pub fn abbreviation(&self, at: i64) -> String {
        match (&self.rules, self.name.strip_prefix('<')) {
            (Rules::Varying(zone), _) => zone.to_offset_info(equivalent(at.into())).abbreviation().to_owned(),
            (Rules::Fixed(_), Some(quoted)) => quoted.chars().take_while(|c| *c != '>').collect(),
            (Rules::Fixed(_), None) | (Rules::Abbreviation(_), _) => {
                self.name.chars().take_while(char::is_ascii_alphabetic).collect()
            }
        }
    }

    /// Returns the offset at a timestamp, in seconds east of UTC.
    pub fn offset(&self, at: i64) -> i64 {
        match &self.rules {
            Rules::Fixed(offset) => *offset,
            Rules::Varying(zone) => zone.to_offset(equivalent(at.into())).seconds().into(),
            Rules::Abbreviation(zone) => abbreviation_offset(&self.name, zone, equivalent(at.into())),
        }
    }

    /// Returns whether the zone has ever changed its offset.
    pub(super) fn varies(&self) -> bool {
        matches!(&self.rules, Rules::Varying(zone) if zone.following(jiff::Timestamp::MIN).next().is_some())
    }

    /// Returns the local time at a finite timestamp.
    pub fn local(&self, at: i64) -> Local {
        Local::at(at, self.offset(at))
    }

    /// Returns the timestamp at a local time.
    pub fn timestamp(&self, local: Local) -> Result<i64> {
        checked_timestamp(local.micros() - i128::from(self.offset_at_local(local) * SECOND))
    }

    /// Returns the offset at a local time, in seconds east of UTC. A time that a transition skips has the offset from
    /// before the transition, and one that it repeats has the offset from after it (PostgreSQL manual, appendix B.2).
    pub(super) fn offset_at_local(&self, local: Local) -> i64 {
        match &self.rules {
            Rules::Fixed(offset) => *offset,
            Rules::Varying(zone) => offset_at_local(zone, local),
            Rules::Abbreviation(zone) => {
                let at = local.micros() - i128::from(offset_at_local(zone, local) * SECOND);
                abbreviation_offset(&self.name, zone, equivalent(at))
            }
        }
    }

    /// Returns the timestamp at which the local time in `other` is what it is in this zone at `at`. Keeps infinities.
    pub fn reinterpret(&self, at: i64, other: &Self) -> Result<i64> {
        if is_finite_timestamp(at) { other.timestamp(self.local(at)) } else { Ok(at) }
    }
}

fn offset_at_local(zone: &jiff::tz::TimeZone, local: Local) -> i64 {
    match zone.to_ambiguous_timestamp(Offset::UTC.to_datetime(equivalent(local.micros()))).offset() {
        AmbiguousOffset::Unambiguous { offset }
        | AmbiguousOffset::Gap { before: offset, .. }
        | AmbiguousOffset::Fold { after: offset, .. } => offset.seconds().into(),
    }
}

/// Returns the offset of the last period up to `at` in which `zone` had the abbreviation `name`, or else that of the
/// first one. If the zone has never had it, returns the zone's own offset.
fn abbreviation_offset(name: &str, zone: &jiff::tz::TimeZone, at: jiff::Timestamp) -> i64 {
    let current = zone.to_offset_info(at);
    let is_own = current.abbreviation() == name;
    // A zone with daylight saving time has transitions without end, but no more than these in its history.
    let mut transitions = zone.preceding(at).take(256).chain(zone.following(at).take(256));
    let named = if is_own { None } else { transitions.find(|transition| transition.abbreviation() == name) };
    named.map_or(current.offset(), |transition| transition.offset()).seconds().into()
}

/// Returns an instant within the years that `jiff` supports at which every zone has the same offset as at `micros`.
/// Far in the past, offsets are constant. Far in the future, they repeat with the calendar every 400 years.
fn equivalent(micros: i128) -> jiff::Timestamp {
    const CYCLE: i128 = CYCLE_DAYS as i128 * 86_400;
    let seconds = micros.div_euclid(SECOND.into());
    let seconds = if seconds > 2 * CYCLE { CYCLE + seconds % CYCLE } else { seconds.max(-2 * CYCLE) };
    jiff::Timestamp::from_second(seconds as i64).unwrap_or(jiff::Timestamp::UNIX_EPOCH)
}

/// Parses `[+-]hours[:minutes[:seconds]]` into seconds.
fn parse_offset(text: &str) -> Option<i64> {
    let mut parts = text.strip_prefix(['+', '-']).unwrap_or(text).split(':');
    let mut seconds = 0;
    for (scale, part) in [3600, 60, 1].into_iter().zip(&mut parts) {
        let value =
            part.parse::<u16>().ok().filter(|value| !part.starts_with('+') && (scale == 3600 || *value < 60))?;
        seconds += i64::from(value) * scale;
    }
    parts.next().is_none().then_some(if text.starts_with('-') { -seconds } else { seconds })
}
