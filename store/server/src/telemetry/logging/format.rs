//! Formats log lines like zap's JSON and console encoders.

use std::fmt;

use jiff::tz::TimeZone;
use kijabi_common::clock;
use serde_json::{Map, Value};
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// The target of events whose fields are not static, and come as JSON in the field `fields`.
pub(super) const DYNAMIC_FIELDS: &str = "kijabi_server::settings";
/// The target that marks zap's `fatal` level, which `tracing` lacks.
pub(super) const FATAL: &str = "kijabi_server::fatal_line";

/// `--log-format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LogFormat {
    /// One JSON object a line.
    Json,
    /// Tab-separated columns.
    Console,
}

#[derive(Default)]
struct Fields(Map<String, Value>);

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        let name = if field.name() == "message" { "msg" } else { field.name() };
        self.0.insert(name.to_owned(), value.into());
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.0.insert(field.name().to_owned(), value.into());
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.0.insert(field.name().to_owned(), value.into());
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.0.insert(field.name().to_owned(), value.into());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.0.insert(field.name().to_owned(), value.into());
    }
}

impl<S, N> FormatEvent<S, N> for LogFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        _context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let metadata = event.metadata();
        let level = match *metadata.level() {
            Level::ERROR if metadata.target() == FATAL => "fatal",
            Level::ERROR => "error",
            Level::WARN => "warn",
            Level::INFO => "info",
            Level::DEBUG | Level::TRACE => "debug",
        };
        let mut fields = Fields::default();
        event.record(&mut fields);
        let message = match fields.0.remove("msg") {
            Some(Value::String(message)) => message,
            _ => String::new(),
        };
        if metadata.target() == DYNAMIC_FIELDS
            && let Some(Value::String(text)) = fields.0.remove("fields")
            && let Ok(Value::Object(dynamic)) = serde_json::from_str(&text)
        {
            fields.0.extend(dynamic);
        }
        let line = metadata.line().unwrap_or_default();
        let caller =
            format!("{}:{line}", short_caller(metadata.file().unwrap_or(metadata.target())));
        let at = timestamp(clock::wall_us(), &TimeZone::system());
        match self {
            // Written by hand, because the order of the first fields is part of the format.
            Self::Json => {
                write!(
                    writer,
                    "{{\"level\":\"{level}\",\"ts\":\"{at}\",\"caller\":{},\"msg\":{}",
                    Value::String(caller),
                    Value::String(message),
                )?;
                for (name, value) in fields.0 {
                    write!(writer, ",{}:{value}", Value::String(name))?;
                }
                writeln!(writer, "}}")
            }
            Self::Console => {
                // Keep each event on one line.
                let message = message.replace(['\n', '\r'], " ");
                write!(writer, "{at}\t{level}\t{caller}\t{message}")?;
                if !fields.0.is_empty() {
                    write!(writer, "\t{}", Value::Object(fields.0))?;
                }
                writeln!(writer)
            }
        }
    }
}

/// The last directory and the file name, as in zap.
fn short_caller(file: &str) -> &str {
    match file.rmatch_indices('/').nth(1) {
        Some((at, _)) => &file[at + 1..],
        None => file,
    }
}

/// `2006-01-02T15:04:05.000000Z`, or with an offset such as `-0700`.
fn timestamp(wall_us: u64, zone: &TimeZone) -> String {
    let Ok(at) = jiff::Timestamp::from_microsecond(wall_us as i64) else { return String::new() };
    let at = at.to_zoned(zone.clone());
    let layout =
        if at.offset().is_zero() { "%Y-%m-%dT%H:%M:%S.%6fZ" } else { "%Y-%m-%dT%H:%M:%S.%6f%z" };
    at.strftime(layout).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Formats an event with quotes and newlines.
    fn format_line(layout: LogFormat) -> String {
        let log = tempfile::NamedTempFile::new().unwrap();
        let writer = log.reopen().unwrap();
        let subscriber =
            tracing_subscriber::fmt().event_format(layout).with_writer(writer).finish();
        tracing::subscriber::with_default(subscriber, || {
            tracing::warn!(count = 3, name = "a\"b\nc", ok = true, "one\ntwo\"");
        });
        std::fs::read_to_string(log).unwrap()
    }

    #[test]
    fn json_format_escapes_its_content() {
        let line = format_line(LogFormat::Json);
        assert_eq!(line.lines().count(), 1);
        assert!(line.starts_with("{\"level\":\"warn\",\"ts\":\"2"), "{line}");
        let value: Value = serde_json::from_str(&line).unwrap();
        assert_eq!(value["msg"], "one\ntwo\"");
        assert_eq!(
            (&value["count"], &value["name"], &value["ok"]),
            (&3.into(), &"a\"b\nc".into(), &true.into())
        );
        assert!(value["caller"].as_str().unwrap().starts_with("logging/format.rs:"), "{line}");
    }

    #[test]
    fn console_format_has_columns() {
        let line = format_line(LogFormat::Console);
        let columns: Vec<&str> = line.trim_end().split('\t').collect();
        assert_eq!(columns[1], "warn");
        assert_eq!(columns[3], "one two\"");
        assert_eq!(columns[4], "{\"count\":3,\"name\":\"a\\\"b\\nc\",\"ok\":true}");
    }

    #[test]
    fn timestamps_and_callers_have_zaps_form() {
        let at = 1_700_000_000_123_456;
        assert_eq!(timestamp(at, &TimeZone::UTC), "2023-11-14T22:13:20.123456Z");
        let east = TimeZone::fixed(jiff::tz::offset(1));
        assert_eq!(timestamp(at, &east), "2023-11-14T23:13:20.123456+0100");
        assert_eq!(short_caller("store/server/src/member.rs"), "src/member.rs");
        assert_eq!(short_caller("member.rs"), "member.rs");
    }
}
