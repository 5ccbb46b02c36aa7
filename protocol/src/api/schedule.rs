//! When a scheduled message is due: `@at`, `@every`, six-field cron and its short names.
//!
//! Pure: the time comes in, and the rules of time zones are part of the program.
//!
//! The cron code is our own, because it must match nats-server's exactly, and an update of a library could make replicas differ.

use jiff::civil::{Date, DateTime};
use jiff::tz::{TimeZone, TimeZoneDatabase};
use jiff::{SignedDuration, ZonedDateTime};

use crate::api::duration_text::{parse_duration, storable};
use crate::api::error::ApiError;
use crate::time::{Nanos, Timestamp};

/// How many years ahead to search for the next occurrence.
const YEARS_MAX: i16 = 5;
const SECOND: i64 = 1_000_000_000;

/// A pattern of times.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Schedule {
    /// Once.
    At(Timestamp),
    /// Repeatedly at this interval, of at least a second.
    Every(Nanos),
    /// Whenever the wall clock of a time zone matches.
    Cron(Box<Cron>),
}

/// How far an origin has fired its schedules. Its standby can not tell from the messages, which may have been removed.
#[derive(Clone, Copy, Eq, PartialEq, prost::Message)]
pub struct ScheduleMark {
    /// The earliest occurrence that has not fired, in nanoseconds since the epoch. Absent if no schedule is active.
    #[prost(sint64, optional, tag = "1")]
    pub due: Option<i64>,
    /// The origin's last sequence. The mark says nothing of later schedules.
    #[prost(uint64, tag = "2")]
    pub as_of_seq: u64,
}

impl Schedule {
    /// Reads a pattern; `zone` is an IANA name and only for patterns that follow a clock.
    pub fn parse(pattern: &str, zone: Option<&str>) -> Result<Self, ApiError> {
        let invalid = ApiError::schedule_pattern_invalid;
        let pattern = pattern.trim();
        if let Some(time) = pattern.strip_prefix("@at ") {
            let time = once(time.trim()).filter(|_| zone.is_none());
            return time.map(Self::At).ok_or_else(invalid);
        }
        if let Some(span) = pattern.strip_prefix("@every ") {
            let span = parse_duration(span.trim()).filter(|span| span.0 >= SECOND && zone.is_none());
            return span.map(Self::Every).ok_or_else(invalid);
        }
        let fields = match pattern {
            "@yearly" | "@annually" => "0 0 0 1 1 *",
            "@monthly" => "0 0 0 1 * *",
            "@weekly" => "0 0 0 * * 0",
            "@daily" | "@midnight" => "0 0 0 * * *",
            "@hourly" => "0 0 * * * *",
            fields => fields,
        };
        let mut cron = Cron::parse(fields).ok_or_else(invalid)?;
        cron.zone = match zone {
            None | Some("Local") => TimeZone::UTC,
            // Not the system's database, which may differ between replicas.
            Some(zone) => {
                TimeZoneDatabase::bundled().get(zone).map_err(|_| ApiError::schedule_time_zone_invalid())?
            }
        };
        Ok(Self::Cron(Box::new(cron)))
    }

    /// When a message that was stored at `stored` is due for the first time; `None` is never.
    #[must_use]
    pub fn first(&self, stored: Timestamp) -> Option<Timestamp> {
        match self {
            Self::At(time) => Some(*time),
            Self::Every(span) => Some(whole_second(stored).plus(*span)),
            Self::Cron(cron) => cron.next(stored),
        }
    }

    /// The next due time after the occurrence at `due` fired at `now`. Missed occurrences fire only once.
    /// `None` is never.
    #[must_use]
    pub fn next(&self, due: Timestamp, now: Timestamp) -> Option<Timestamp> {
        match self {
            Self::At(_) => None,
            Self::Every(span) => {
                let next = due.plus(*span);
                Some(if next > now { next } else { whole_second(now).plus(*span) })
            }
            Self::Cron(cron) => cron.next(now),
        }
    }

    /// The earliest occurrence at or after `from`, of a schedule that is first due at `first`. `None` is never.
    #[must_use]
    pub fn first_from(&self, first: Timestamp, from: Timestamp) -> Option<Timestamp> {
        match self {
            _ if first >= from => Some(first),
            Self::At(_) => None,
            Self::Every(span) => Some(from.plus(Nanos(first.since(from).0.rem_euclid(span.0)))),
            Self::Cron(cron) => cron.next(from.plus(Nanos(-1))),
        }
    }
}

/// Rewrites a pattern of crontab or of a file as [`Schedule::parse`] takes it: with seconds, with Sunday as 0, and with an interval
/// in the protocol's units. A valid pattern changes only in its spaces.
#[must_use]
pub fn canonical(pattern: &str) -> String {
    let mut words: Vec<String> = pattern.split_whitespace().map(str::to_owned).collect();
    if let Some((_, interval)) = words.split_first().filter(|(first, _)| *first == "@every") {
        return format!("@every {}", storable(&interval.join(" "), |text| parse_duration(text).is_some()));
    }
    if words.len() == 5 {
        words.insert(0, "0".to_owned());
    }
    if let [_, _, _, _, _, weekday] = &mut words[..] {
        *weekday = weekday.split(',').map(with_sunday_as_zero).collect::<Vec<_>>().join(",");
    }
    words.join(" ")
}

/// In crontab, Sunday is also 7, so that a range can end with it.
fn with_sunday_as_zero(part: &str) -> String {
    let days = field(&part.to_ascii_lowercase().replace("-sun", "-7"), 0, 7, &WEEKDAYS);
    let Some(days) = days.filter(|_| field(part, 0, 6, &WEEKDAYS).is_none()) else { return part.to_owned() };
    let days = days | (days >> 7);
    (0..7).filter(|day| has(days, *day)).map(|day| day.to_string()).collect::<Vec<_>>().join(",")
}

/// The time of `@at`.
fn once(text: &str) -> Option<Timestamp> {
    Timestamp::parse(text).ok().filter(|_| text.contains('T'))
}

/// The nearest second; from the middle on it is the next.
fn whole_second(time: Timestamp) -> Timestamp {
    let time = time.plus(Nanos(SECOND / 2));
    Timestamp(time.0 - time.0.rem_euclid(SECOND))
}

/// A cron expression and its time zone.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Cron {
    second: u64,
    minute: u64,
    hour: u64,
    day: u64,
    month: u64,
    weekday: u64,
    /// A day must match both day fields instead of either, because one of them is unrestricted.
    days_intersect: bool,
    zone: TimeZone,
}

const MONTHS: [&str; 12] =
    ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
const WEEKDAYS: [&str; 7] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"];

impl Cron {
    /// Six fields: second, minute, hour, day of the month, month, day of the week.
    fn parse(text: &str) -> Option<Self> {
        let fields: Vec<&str> = text.split_ascii_whitespace().collect();
        let [second, minute, hour, day, month, weekday] = fields[..] else { return None };
        let cron = Self {
            second: field(second, 0, 59, &[])?,
            minute: field(minute, 0, 59, &[])?,
            hour: field(hour, 0, 23, &[])?,
            day: field(day, 1, 31, &[])?,
            month: field(month, 1, 12, &MONTHS)?,
            weekday: field(weekday, 0, 6, &WEEKDAYS)?,
            days_intersect: is_any(day) || is_any(weekday),
            zone: TimeZone::UTC,
        };
        // A day that no month has.
        cron.next(Timestamp(0)).map(|_| cron)
    }

    /// The first time after `after`, in whole seconds.
    fn next(&self, after: Timestamp) -> Option<Timestamp> {
        let start = jiff::Timestamp::from_second(after.0.div_euclid(SECOND) + 1).ok()?;
        let mut at = ZonedDateTime::new(start, self.zone.clone());
        let last_year = at.year() + YEARS_MAX;
        while at.year() <= last_year {
            if !has(self.month, at.month()) {
                let (year, month) =
                    if at.month() == 12 { (at.year() + 1, 1) } else { (at.year(), at.month() + 1) };
                at = self.midnight(Date::new(year, month, 1).ok()?)?;
            } else if !self.has_day(at.date()) {
                at = self.midnight(at.date().tomorrow().ok()?)?;
            } else if !has(self.hour, at.hour()) {
                let passed = i64::from(at.minute()) * 60 + i64::from(at.second());
                at = at.checked_add(SignedDuration::from_secs(3600 - passed)).ok()?;
            } else if !has(self.minute, at.minute()) {
                at = at.checked_add(SignedDuration::from_secs(60 - i64::from(at.second()))).ok()?;
            } else if !has(self.second, at.second()) {
                at = at.checked_add(SignedDuration::from_secs(1)).ok()?;
            } else {
                return Some(Timestamp(at.timestamp().as_second().checked_mul(SECOND)?));
            }
        }
        None
    }

    fn midnight(&self, date: Date) -> Option<ZonedDateTime> {
        DateTime::from(date).to_zoned_datetime(self.zone.clone()).ok()
    }

    fn has_day(&self, date: Date) -> bool {
        let day = has(self.day, date.day());
        let weekday = has(self.weekday, date.weekday().to_sunday_zero_offset());
        if self.days_intersect { day && weekday } else { day || weekday }
    }
}

fn has(set: u64, number: i8) -> bool {
    set & (1 << number) != 0
}

/// Whether a field does not restrict anything.
fn is_any(field: &str) -> bool {
    field.split(',').any(|part| matches!(part, "*" | "?" | "*/1" | "?/1"))
}

/// A field as a set of numbers: lists of `*`, `?`, numbers, names and ranges, each with `/step`.
fn field(text: &str, least: u32, most: u32, names: &[&str]) -> Option<u64> {
    let mut set = 0;
    for part in text.split(',') {
        let (range, step) = match part.split_once('/') {
            Some((range, step)) => (range, Some(step.parse::<u32>().ok().filter(|step| *step > 0)?)),
            None => (part, None),
        };
        let number = |text: &str| number(text, least, names);
        let (first, last) = match range.split_once('-') {
            Some((first, last)) => (number(first)?, number(last)?),
            None if matches!(range, "*" | "?") => (least, most),
            // A single number with a step goes on to the end.
            None => (number(range)?, if step.is_some() { most } else { number(range)? }),
        };
        if first < least || last > most || first > last {
            return None;
        }
        set |= (first..=last).step_by(step.unwrap_or(1) as usize).fold(0, |set, number| set | 1 << number);
    }
    Some(set)
}

fn number(text: &str, least: u32, names: &[&str]) -> Option<u32> {
    let named = names.iter().position(|name| text.eq_ignore_ascii_case(name));
    match named {
        Some(position) => Some(u32::try_from(position).ok()? + least),
        None if text.bytes().all(|byte| byte.is_ascii_digit()) => text.parse().ok(),
        None => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn time(text: &str) -> Timestamp {
        Timestamp::parse(text).unwrap()
    }

    #[test]
    fn patterns_are_read_as_nats_reads_them() {
        for pattern in [
            "@every 1s",
            "@every 1500ms",
            "@every 1s ",
            "@at 2009-11-10T23:00:00Z",
            "@at 2050-01-01T00:00:00+02:00",
            "@hourly",
            "@yearly",
            "@annually",
            "@monthly",
            "@weekly",
            "@daily",
            "@midnight",
            "* * * * * *",
            "*/5 * * * * *",
            "0 0 0 1 JAN MON",
            "0 0 0 1 jan-mar mon,tue",
            "0 0 0 ? * *",
            "1/2 * * * * *",
        ] {
            assert!(Schedule::parse(pattern, None).is_ok(), "{pattern:?}");
        }
        for pattern in [
            "",
            "@every 500ms",
            "@every x",
            "@every 0s",
            "@every -1s",
            "@EVERY 1s",
            "@at x",
            "@at 2050-01-01 00:00:00Z",
            "@foo",
            "0 0 * * *",
            "60 * * * * *",
            "0 0 0 0 * *",
            "0 0 0 * * 7",
            "0 0 0 31 2 *",
            "5-1 * * * * *",
            "+1 * * * * *",
            "*/0 * * * * *",
            "1- * * * * *",
        ] {
            assert_eq!(Schedule::parse(pattern, None).unwrap_err().err_code, 10189, "{pattern:?}");
        }
    }

    #[test]
    fn patterns_of_crontab_and_of_files_become_those_of_nats() {
        for (typed, stored) in [
            ("0 3 * * 7", "0 0 3 * * 0"),
            ("0 0 3 * * 5-7", "0 0 3 * * 0,5,6"),
            ("0 3 * * 0-7", "0 0 3 * * 0,1,2,3,4,5,6"),
            ("0 3 * * 1-7/2", "0 0 3 * * 0,1,3,5"),
            ("0 3 * * 2-7/2", "0 0 3 * * 2,4,6"),
            ("0 3 * * Mon,SAT-SUN", "0 0 3 * * Mon,0,6"),
            ("7 7 7 7 */7", "0 7 7 7 7 */7"),
            ("0  3 * * 1/2", "0 0 3 * * 1/2"),
            ("0 3 * * sun-sun", "0 0 3 * * sun-sun"),
            ("@every 90m", "@every 90m"),
            ("@every 1d", "@every 24h0m0s"),
            ("@every 5 minutes", "@every 5m0s"),
            ("@daily", "@daily"),
        ] {
            assert_eq!(canonical(typed), stored);
            assert!(Schedule::parse(stored, None).is_ok(), "{stored}");
        }
        assert!(Schedule::parse(&canonical("0 3 * * 8"), None).is_err());
    }

    #[test]
    fn zones_are_for_patterns_that_follow_a_clock() {
        let code =
            |pattern, zone| Schedule::parse(pattern, Some(zone)).map(|_| ()).map_err(|error| error.err_code);

        assert_eq!(code("@hourly", "Europe/Berlin"), Ok(()));
        assert_eq!(code("@hourly", "Local"), Ok(()));
        assert_eq!(code("@hourly", "Nowhere/Else"), Err(10223));
        assert_eq!(code("@every 1h", "UTC"), Err(10189));
        assert_eq!(code("@at 2050-01-01T00:00:00Z", "UTC"), Err(10189));
    }

    #[test]
    fn times_that_do_not_fit_are_the_first_or_the_last_there_is() {
        for (text, expected) in [
            ("@at 0001-01-01T00:00:00Z", Timestamp::ZERO),
            ("@at 1600-01-01T00:00:00Z", Timestamp::ZERO),
            ("@at 2262-04-12T00:00:00Z", Timestamp(i64::MAX)),
            ("@at 9999-12-31T23:59:59Z", Timestamp(i64::MAX)),
        ] {
            assert_eq!(Schedule::parse(text, None).unwrap(), Schedule::At(expected), "{text}");
        }
    }

    #[test]
    fn the_next_time_is_the_first_that_the_clock_shows() {
        let check = |pattern, zone, after, expected| {
            let schedule = Schedule::parse(pattern, zone).unwrap();
            let next = schedule.first(time(after)).unwrap();
            assert_eq!(next.to_string(), expected, "{pattern} after {after}");
        };

        check("*/2 * * * * *", None, "2026-11-21T18:10:22.5Z", "2026-11-21T18:10:24Z");
        check("* * * * * *", None, "2026-12-31T23:59:59Z", "2027-01-01T00:00:00Z");
        check("0 30 4 29 2 *", None, "2026-01-01T00:00:00Z", "2028-02-29T04:30:00Z");
        check("0 0 0 13 * fri", None, "2026-11-21T00:00:00Z", "2026-11-27T00:00:00Z");
        check("0 0 0 13 * *", None, "2026-11-21T00:00:00Z", "2026-12-13T00:00:00Z");
        check("@weekly", None, "2026-11-21T00:00:00Z", "2026-11-22T00:00:00Z");
        check("0 0 9 * * *", Some("Europe/Berlin"), "2026-07-01T08:00:00Z", "2026-07-02T07:00:00Z");
        check("0 0 9 * * *", Some("Europe/Berlin"), "2026-12-01T07:00:00Z", "2026-12-01T08:00:00Z");
        // The hour from two to three does not exist on the first of these days, and comes twice on the
        // second.
        check("0 30 2 * * *", Some("Europe/Berlin"), "2026-03-29T00:00:00Z", "2026-03-30T00:30:00Z");
        check("0 0 * * * *", Some("Europe/Berlin"), "2026-10-25T00:30:00Z", "2026-10-25T01:00:00Z");
    }

    #[test]
    fn intervals_begin_at_whole_seconds_and_make_up_for_what_was_missed_once() {
        let every = Schedule::parse("@every 10s", None).unwrap();
        let first = every.first(time("2026-11-21T18:10:22.9Z")).unwrap();
        assert_eq!(first.to_string(), "2026-11-21T18:10:33Z");
        assert_eq!(every.first(time("2026-11-21T18:10:22.4Z")), Some(time("2026-11-21T18:10:32Z")));
        assert_eq!(every.first(time("2026-11-21T18:10:22.5Z")), Some(first));
        let next = every.next(first, time("2026-11-21T18:10:33.4Z")).unwrap();
        assert_eq!(next.to_string(), "2026-11-21T18:10:43Z");
        let late = every.next(first, time("2026-11-21T19:00:01.4Z")).unwrap();
        assert_eq!(late.to_string(), "2026-11-21T19:00:11Z");

        let once = Schedule::parse("@at 2009-11-10T23:00:00Z", None).unwrap();
        assert_eq!(once.first(Timestamp(0)), Some(time("2009-11-10T23:00:00Z")));
        assert_eq!(once.next(Timestamp(0), Timestamp(0)), None);
    }
}
