//! Log lines in nats-server's format, which scripts parse: `[pid] 2006/01/02 15:04:05.000000 [INF] text`, or as
//! JSON objects.
//!
//! Levels are `FTL ERR WRN INF DBG TRC`. There is no fatal level in `tracing`: an error with the target
//! [`FATAL`] is shown as one. Dependencies log only errors, and warnings too with `-D`: their routine lines
//! cover events that this node reports itself.

mod journal;
mod writer;

use std::fmt::{self, Write as _};
use std::io::{self, IsTerminal, Write};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, mpsc};
use std::time::Duration;

use anyhow::Context as _;
use levee_config::{Log, LogFormat};
use levee_raft::is_debug_only_target;
use levee_runtime::names;
use serde_json::{Map, Value, json};
use time::format_description::well_known::Rfc3339;
use time::macros::format_description;
use time::{OffsetDateTime, UtcOffset};
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::registry::Registry;

pub(crate) use self::journal::with_priority;
use self::writer::Writer;
use crate::log_file::LogFile;

/// Target of errors after which the process ends.
pub(crate) const FATAL: &str = "levee::fatal";
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

static STARTED: OnceLock<Logging> = OnceLock::new();
static STDERR: OnceLock<Arc<Writer>> = OnceLock::new();

/// Handle on the log of this process.
#[derive(Clone)]
pub(crate) struct Logging(Arc<Mutex<Output>>);

/// The log's destination and filter. Its lock is never held during I/O.
struct Output {
    writer: Arc<Writer>,
    colors: bool,
    config: Log,
}

impl Logging {
    /// Starts logging. To be called once.
    pub(crate) fn start(config: &Log) -> anyhow::Result<Self> {
        let logging = Self(Arc::new(Mutex::new(Output::open(config)?)));
        tracing::subscriber::set_global_default(Registry::default().with(logging.lines()))
            .context("logging was started twice")?;
        Ok(STARTED.get_or_init(|| logging).clone())
    }

    /// Reopens the log file after external rotation. On failure the old file stays in use.
    pub(crate) fn reopen(&self) -> anyhow::Result<()> {
        let config = lock(&self.0).config.clone();
        self.replace(config)
    }

    /// Applies a new log configuration. If the file can not be opened, nothing changes.
    pub(crate) fn change(&self, config: &Log) -> anyhow::Result<()> {
        if lock(&self.0).config == *config {
            return Ok(());
        }
        self.replace(config.clone())?;
        // Each call site caches whether it is enabled.
        tracing::callsite::rebuild_interest_cache();
        Ok(())
    }

    /// Opens the log on another thread, because that can hang too, and the caller handles the server's signals.
    fn replace(&self, config: Log) -> anyhow::Result<()> {
        let (sender, opened) = mpsc::sync_channel(1);
        let open = move || drop(sender.send(Output::open(&config)));
        std::thread::Builder::new().name("open log".to_owned()).spawn(open)?;
        let output =
            opened.recv_timeout(OPEN_TIMEOUT).ok().context("opening the log file takes too long")??;
        *lock(&self.0) = output;
        Ok(())
    }

    fn lines(&self) -> Lines {
        Lines { output: Arc::clone(&self.0), pid: std::process::id() }
    }
}

/// Writes a text to standard error as it is, wherever the log goes, and without blocking.
pub(crate) fn to_stderr(level: Level, text: &str) {
    let text = with_priority(level, format!("{text}\n"));
    match stderr_writer() {
        Ok(writer) => writer.write(text),
        Err(_) => eprint!("{text}"),
    }
}

/// Gives the last lines some time before the process ends.
pub(crate) fn flush() {
    let of_file = STARTED.get().and_then(|logging| {
        let output = lock(&logging.0);
        output.config.file.is_some().then(|| Arc::clone(&output.writer))
    });
    for writer in of_file.iter().chain(STDERR.get()) {
        writer.flush(FLUSH_TIMEOUT);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn stderr_writer() -> io::Result<&'static Arc<Writer>> {
    if let Some(writer) = STDERR.get() {
        return Ok(writer);
    }
    // There is nowhere left to report that the log can not be written.
    let writer = Writer::start(|line| drop(io::stderr().write_all(line.as_bytes())))?;
    Ok(STDERR.get_or_init(|| writer))
}

fn file_writer(mut file: LogFile, config: Log) -> io::Result<Arc<Writer>> {
    Writer::start(move |line| {
        if file.write(line).is_ok()
            && let Some(message) = file.rotate(now(&config))
        {
            let text = Text { message, ..Text::default() };
            drop(file.write(&formatted(&config, std::process::id(), INFO, module_path!(), &text, false)));
        }
    })
}

impl Output {
    fn open(config: &Log) -> anyhow::Result<Self> {
        let writer = match &config.file {
            Some(path) => {
                file_writer(LogFile::open(path, config.file_bytes_max, config.files_max)?, config.clone())?
            }
            None => Arc::clone(stderr_writer()?),
        };
        Ok(Self {
            writer,
            colors: config.file.is_none() && io::stderr().is_terminal(),
            config: config.clone(),
        })
    }

    /// The most verbose level enabled for this program's own lines.
    fn max_level(&self) -> Level {
        match (self.config.debug, self.config.trace) {
            (_, true) => Level::TRACE,
            (true, false) => Level::DEBUG,
            (false, false) => Level::INFO,
        }
    }

    fn wants(&self, metadata: &Metadata<'_>) -> bool {
        let (level, debug) = (*metadata.level(), self.config.debug);
        if !metadata.target().starts_with("levee") {
            let is_error = level == Level::ERROR && !is_debug_only_target(metadata.target());
            return is_error || (debug && level <= Level::WARN);
        }
        // `-V` without `-D` shows TRC lines and no DBG lines.
        level <= self.max_level() && (debug || level != Level::DEBUG)
    }
}

fn now(config: &Log) -> OffsetDateTime {
    let now = OffsetDateTime::now_utc();
    if config.utc { now } else { local(now) }
}

/// Converts to local time. Daylight saving may change the offset while the process runs.
fn local(now: OffsetDateTime) -> OffsetDateTime {
    now.to_offset(UtcOffset::local_offset_at(now).unwrap_or(UtcOffset::UTC))
}

struct Lines {
    output: Arc<Mutex<Output>>,
    pid: u32,
}

impl<S: Subscriber> Layer<S> for Lines {
    /// Sessions check this on each operation, before they format a trace line.
    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::from_level(lock(&self.output).max_level()))
    }

    fn enabled(&self, metadata: &Metadata<'_>, _: Context<'_, S>) -> bool {
        lock(&self.output).wants(metadata)
    }

    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut text = Text::default();
        event.record(&mut text);
        let (metadata, output) = (event.metadata(), lock(&self.output));
        let line =
            formatted(&output.config, self.pid, level_of(metadata), metadata.target(), &text, output.colors);
        let line = if output.config.file.is_none() { with_priority(*metadata.level(), line) } else { line };
        let writer = Arc::clone(&output.writer);
        drop(output);
        writer.write(line);
    }
}

fn formatted(config: &Log, pid: u32, level: LevelName, target: &str, text: &Text, colors: bool) -> String {
    let time = config.time.then(|| now(config));
    match config.format {
        LogFormat::Text => line(pid, time, level, text, colors),
        LogFormat::Json => json_line(pid, time, level, target, text),
    }
}

/// How each format shows a level.
#[derive(Clone, Copy)]
struct LevelName {
    short: &'static str,
    color: &'static str,
    json: &'static str,
}

const INFO: LevelName = LevelName { short: "INF", color: "32", json: "info" };

fn level_of(metadata: &Metadata<'_>) -> LevelName {
    let (short, color, json) = match *metadata.level() {
        Level::ERROR if metadata.target() == FATAL => ("FTL", "31", "fatal"),
        Level::ERROR => ("ERR", "31", "error"),
        Level::WARN => ("WRN", "0;93", "warn"),
        Level::INFO => return INFO,
        Level::DEBUG => ("DBG", "36", "debug"),
        Level::TRACE => ("TRC", "33", "trace"),
    };
    LevelName { short, color, json }
}

fn json_line(pid: u32, now: Option<OffsetDateTime>, level: LevelName, target: &str, text: &Text) -> String {
    let mut line = Map::new();
    line.extend(now.and_then(|now| now.format(&Rfc3339).ok()).map(|now| ("time".to_owned(), now.into())));
    let fixed = [
        ("level", json!(level.json)),
        ("message", json!(text.message)),
        ("target", json!(target)),
        ("pid", json!(pid)),
    ];
    line.extend(fixed.map(|(name, value)| (name.to_owned(), value)));
    for (name, value) in &text.fields {
        line.entry(*name).or_insert_with(|| value.as_str().into());
    }
    if let Some(group) = &text.group {
        line.entry("group").or_insert_with(|| group.as_str().into());
    }
    format!("{}\n", Value::Object(line))
}

fn line(pid: u32, now: Option<OffsetDateTime>, level: LevelName, text: &Text, colors: bool) -> String {
    let LevelName { short: level, color, .. } = level;
    let mut line = format!("[{pid}] ");
    let shape = format_description!("[year]/[month]/[day] [hour]:[minute]:[second].[subsecond digits:6] ");
    if let Some(now) = now.and_then(|now| now.format(&shape).ok()) {
        line.push_str(&now);
    }
    // Writing to a string does not fail.
    let _ = if colors { write!(line, "[\x1b[{color}m{level}\x1b[0m] ") } else { write!(line, "[{level}] ") };
    // Messages contain client input, which must not break the line.
    let fields = text.fields.iter().flat_map(|(name, value)| [" ", name, "=", value]);
    for c in text.message.chars().chain(fields.flat_map(str::chars)) {
        match c {
            '\n' => line.push_str("\\n"),
            '\r' => line.push_str("\\r"),
            c if c.is_control() && c != '\t' => line.extend(c.escape_default()),
            c => line.push(c),
        }
    }
    line.push('\n');
    line
}

#[derive(Default)]
struct Text {
    message: String,
    fields: Vec<(&'static str, String)>,
    /// The field `group` as it was logged. `fields` has the names of its stream instead, and a JSON line has both.
    group: Option<String>,
}

impl Visit for Text {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.record_debug(field, &format_args!("{value}"));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let value = format!("{value:?}");
        if field.name() == "group" {
            self.group = Some(value.clone());
        }
        match field.name() {
            "message" => self.message = value,
            name => names::name_field(name, value, &mut self.fields),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disabled_trace_lines_are_not_formatted() {
        let logging = Logging(Arc::new(Mutex::new(Output::open(&Log::default()).unwrap())));
        let hint = || Registry::default().with(logging.lines()).max_level_hint();
        assert_eq!(hint(), Some(LevelFilter::INFO));

        logging.change(&Log { trace: true, ..Log::default() }).unwrap();
        assert_eq!(hint(), Some(LevelFilter::TRACE));

        let nowhere = Some("/nonexistent/levee.log".into());
        assert!(logging.change(&Log { file: nowhere, ..Log::default() }).is_err());
        assert_eq!(hint(), Some(LevelFilter::TRACE));
    }

    #[test]
    fn a_line_has_the_shape_that_scripts_read() {
        let fields = vec![("peer", "n2".to_owned())];
        let text = Text { message: "Server is ready".to_owned(), fields, group: Some("16".to_owned()) };
        let at = OffsetDateTime::from_unix_timestamp_nanos(1_700_000_000_012_345_678).ok();

        assert_eq!(
            line(42, at, INFO, &text, false),
            "[42] 2023/11/14 22:13:20.012345 [INF] Server is ready peer=n2\n"
        );
        assert_eq!(line(42, None, INFO, &text, false), "[42] [INF] Server is ready peer=n2\n");
        assert_eq!(line(42, None, INFO, &text, true), "[42] [\x1b[32mINF\x1b[0m] Server is ready peer=n2\n");
    }

    #[test]
    fn a_json_line_is_one_line_and_fields_do_not_replace_its_keys() {
        let fields = vec![("peer", "n\"2".to_owned()), ("level", "fatal".to_owned())];
        let text = Text { message: "日本\n\x1b".to_owned(), fields, group: None };
        let at = OffsetDateTime::from_unix_timestamp(1_700_000_000).ok();

        assert_eq!(
            json_line(42, at, INFO, "levee", &text),
            r#"{"time":"2023-11-14T22:13:20Z","level":"info","message":"日本\n\u001b","target":"levee","pid":42,"peer":"n\"2"}"#
                .to_owned()
                + "\n"
        );
    }

    #[test]
    fn times_follow_daylight_saving() {
        const ZONE: &str = "CET-1CEST,M3.5.0,M10.5.0/3";
        if std::env::var("TZ").as_deref() != Ok(ZONE) {
            // The zone is that of a process, so this test is run once more in one of its own.
            let again = std::process::Command::new(std::env::current_exe().unwrap())
                .args(["--exact", "logging::tests::times_follow_daylight_saving"])
                .env("TZ", ZONE)
                .output()
                .unwrap();
            assert!(again.status.success(), "{}", String::from_utf8_lossy(&again.stdout));
            return;
        }
        let hour = |at| local(OffsetDateTime::from_unix_timestamp(at).unwrap()).hour();

        // The last second of winter and the first of summer, 2024.
        assert_eq!((hour(1_711_846_799), hour(1_711_846_800)), (1, 3));
    }

    #[test]
    fn what_a_client_sends_can_not_start_a_line() {
        let text = Text { message: "name \"x\n[1] [FTL] \x1b[2J\"".to_owned(), ..Text::default() };

        assert_eq!(line(1, None, INFO, &text, false), "[1] [INF] name \"x\\n[1] [FTL] \\u{1b}[2J\"\n");
    }
}
