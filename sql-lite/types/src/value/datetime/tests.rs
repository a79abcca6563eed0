use proptest::prelude::*;

use super::*;
use crate::value::DefaultFormat;

const TYPES: [Type; 5] = [Type::DATE, Type::TIME, Type::TIMESTAMP, Type::TIMESTAMPTZ, Type::INTERVAL];

fn values() -> impl Strategy<Value = (Datum, Type)> {
    let interval = |(months, days, micros)| (Datum::Interval(Interval { months, days, micros }), Type::INTERVAL);
    prop_oneof![
        (-2_440_588..2_145_042_906).prop_map(|days| (Datum::Date(days), Type::DATE)),
        (0..=DAY).prop_map(|time| (Datum::Time(time), Type::TIME)),
        (-JULIAN_DAY_OF_EPOCH * DAY..).prop_map(|at| (Datum::Timestamp(at), Type::TIMESTAMPTZ)),
        (-JULIAN_DAY_OF_EPOCH * DAY..0).prop_map(|at| (Datum::Timestamp(at), Type::TIMESTAMP)),
        any::<(i32, i32, i64)>().prop_map(interval),
    ]
}

#[test]
fn the_calendar_agrees_with_jiff() {
    let mut expected = jiff::civil::date(-30, 1, 1);
    for days in (Date::new_year(-30).days()..200_000).step_by(13) {
        let date = Date { year: expected.year().into(), month: expected.month().into(), day: expected.day().into() };
        assert_eq!((Date::from_days(days), date.days()), (date, days));
        let week = expected.iso_week_date();
        assert_eq!(Local { days, time: 0 }.iso_week(), (week.year().into(), week.week().into()));
        expected += jiff::SignedDuration::from_hours(13 * 24);
    }
}

proptest! {
    #[test]
    fn values_survive_both_formats((value, ty) in values()) {
        let (mut text, mut bytes) = (String::new(), Vec::new());
        write_text(&value, ty.base, &DefaultFormat, &mut text)?;
        write_binary(&value, &mut bytes)?;
        prop_assert_eq!(&from_text(&text, ty, &DefaultFormat)?, &value);
        prop_assert_eq!(&from_binary(&bytes, ty.base)?, &value);
    }

    #[test]
    fn no_input_panics(text in "P?([0-9]{1,4}|[0-9]{6,20}|[-+:./ TjYé]|jan|pm|bc|days|mil|utc){0,9}") {
        for ty in TYPES {
            let _ = from_text(&text, ty, &DefaultFormat);
        }
        let _ = (TimeZone::parse(&text), TimeZone::lookup(&text));
    }
}
