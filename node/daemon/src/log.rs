//! The log of the process on standard error. Its filter and format can change while it runs.
//!
//! In the format `json`, every line is a JSON document: also the first lines, errors before the
//! log starts, and panics. Failed writes are ignored, since a closed terminal must not stop a node.
//! Once the log has started, all lines pass through [`queue`], so an unread log blocks nothing.

mod queue;

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    io::{self, IsTerminal, Write},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use opus_api::service::LogControl;
use opus_config::{Config, Log, LogFormat, filter};
use opus_text::terminal;
use serde_json::{Value, json};
use tokio::sync::watch;
use tracing::{Level, Metadata};
use tracing_subscriber::{
    EnvFilter, Registry,
    field::MakeExt,
    fmt::{
        self, MakeWriter,
        format::{Writer, debug_fn},
        time::FormatTime,
        writer::MakeWriterExt,
    },
    layer::SubscriberExt,
    reload,
    util::SubscriberInitExt,
};

use self::queue::{Queue, Urgency};

/// Libraries that warn of normal states, each with its directive. A filter that names the library
/// replaces that. Kademlia warns at each first start, when it knows no peers. openraft warns of
/// each message to a host that is down, and the node itself reports a store's problems.
const QUIET: [(&str, &str); 2] = [
    ("libp2p", "libp2p_kad::behaviour=error"),
    ("openraft", "openraft=off"),
];

/// The format of standard error, which belongs to the whole process.
static IS_JSON: AtomicBool = AtomicBool::new(false);

/// Set when the log starts.
static QUEUE: OnceLock<Arc<Queue>> = OnceLock::new();

/// Standard error. Each write is one whole line.
#[derive(Clone, Copy, Debug)]
struct Stderr(Urgency);

impl Write for Stderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        // Text is escaped when it is formatted, because it has colours of its own.
        let json = is_json().then(|| terminal::lines(&String::from_utf8_lossy(line)));
        let shown = json.as_ref().map_or(line, String::as_bytes);
        match QUEUE.get() {
            Some(queue) => queue.push(shown, self.0),
            None => io::stderr().write_all(shown)?,
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl MakeWriter<'_> for Stderr {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        *self
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> Self {
        if *event.level() > Level::INFO {
            Self(Urgency::Detail)
        } else {
            *self
        }
    }
}

/// Changes the filter of the running process.
#[derive(Clone, Debug)]
pub struct FilterHandle(reload::Handle<EnvFilter, Registry>);

impl FilterHandle {
    /// Applies the log settings of each new configuration.
    pub async fn follow(self, mut configs: watch::Receiver<Arc<Config>>) {
        let mut in_force = configs.borrow_and_update().log.clone();
        while configs.changed().await.is_ok() {
            let log = configs.borrow_and_update().log.clone();
            set_log_format(log.format);
            // An unchanged setting leaves the filter of `node.log_set` in place.
            if log.filter != in_force.filter
                && let Err(error) = self.set(&log.filter)
            {
                tracing::warn!(%error, "failed to change the log filter");
            }
            in_force = log;
        }
    }
}

impl LogControl for FilterHandle {
    fn set(&self, filter: &str) -> Result<String, String> {
        let fresh = parse(filter)?;
        let before = self
            .0
            .with_current(ToString::to_string)
            .map_err(|error| error.to_string())?;
        self.0.reload(fresh).map_err(|error| error.to_string())?;
        Ok(before)
    }
}

/// Starts the log. Errors: the filter is invalid, or a log runs already.
pub fn start_log(log: &Log) -> Result<FilterHandle, String> {
    set_log_format(log.format);
    let (filter, handle) = reload::Layer::new(parse(&log.filter)?);
    let fields = debug_fn(|to, field, value| terminal::log_field(to, field.name(), value));
    // Both layers format each event, and one writes it. Per-layer filters would hide the maximum
    // level, which keeps disabled events cheap on the data path.
    let text = fmt::layer()
        .fmt_fields(fields.delimited(" "))
        .with_writer(Stderr(Urgency::Normal).with_filter(|_| !is_json()))
        .log_internal_errors(false)
        .with_ansi(has_colours())
        .with_target(false);
    let json = fmt::layer()
        .with_writer(Stderr(Urgency::Normal).with_filter(|_| is_json()))
        .log_internal_errors(false)
        .json();
    let registry = tracing_subscriber::registry().with(filter);
    let started = registry.with(text).with(json).try_init();
    started.map_err(|error| error.to_string())?;
    let queue = Queue::start(io::stderr(), notice_of_loss);
    let queue = queue.map_err(|error| format!("cannot start the log's thread: {error}"))?;
    QUEUE.get_or_init(|| queue);
    std::panic::set_hook(Box::new(|panic| {
        let (thread, trace) = (std::thread::current(), Backtrace::capture());
        let mut text = format!("thread '{}' {panic}", thread.name().unwrap_or_default());
        if trace.status() == BacktraceStatus::Captured {
            text = format!("{text}\n{trace}");
        }
        write_stderr(Level::ERROR, &text, &json!({"message": text}));
    }));
    Ok(FilterHandle(handle))
}

/// Writes the queued lines; call it before the process ends. Gives up if the reader has stalled.
pub fn flush_log() {
    if let Some(queue) = QUEUE.get() {
        queue.flush();
    }
}

/// Sets the format of standard error, even before the log starts.
pub fn set_log_format(format: LogFormat) {
    IS_JSON.store(format == LogFormat::Json, Ordering::Relaxed);
}

/// Writes to standard error regardless of the filter: `text`, or a JSON line with `fields`.
pub fn write_stderr(level: Level, text: &str, fields: &Value) {
    drop(Stderr(Urgency::Vital).write_all(line(level, text, fields).as_bytes()));
}

fn notice_of_loss(count: u64) -> String {
    let message = format!("dropped {count} log lines, because standard error was not read in time");
    let fields = json!({"message": message, "dropped": count});
    line(
        Level::WARN,
        &format!("opus-node: warning: {message}"),
        &fields,
    )
}

fn line(level: Level, text: &str, fields: &Value) -> String {
    if is_json() {
        let mut timestamp = String::new();
        let formatted = fmt::time::SystemTime.format_time(&mut Writer::new(&mut timestamp));
        let document = json!({
            "timestamp": formatted.ok().map(|()| timestamp),
            "level": level.as_str(),
            "fields": fields,
            "target": "opus_node",
        });
        format!("{document}\n")
    } else {
        terminal::message(text) + "\n"
    }
}

fn is_json() -> bool {
    IS_JSON.load(Ordering::Relaxed)
}

fn has_colours() -> bool {
    io::stderr().is_terminal()
        && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
        && std::env::var_os("TERM").is_none_or(|name| name != "dumb")
}

/// A filter that names only targets still passes the warnings and errors of all others.
fn parse(text: &str) -> Result<EnvFilter, String> {
    let text = filter::with_default_level(&filter::normalize(text)?, "warn");
    let parsed = EnvFilter::try_new(filter::with_node_parts(&text));
    let mut parsed = parsed.map_err(|error| error.to_string())?;

    for (_, quiet) in QUIET.iter().filter(|(library, _)| !text.contains(library)) {
        parsed = parsed.add_directive(quiet.parse().map_err(|error| format!("{quiet}: {error}"))?);
    }
    Ok(parsed)
}

#[cfg(test)]
mod tests {
    use tracing::enabled;

    use super::*;

    #[test]
    fn openraft_logs_only_if_the_filter_names_it() {
        for (filter, expected) in [("debug", false), ("openraft=info", true)] {
            let log = tracing_subscriber::registry().with(parse(filter).unwrap());
            let _guard = tracing::subscriber::set_default(log);
            assert_eq!(enabled!(target: "openraft::core", Level::WARN), expected);
        }
    }

    #[test]
    fn node_target_covers_all_crates_of_the_daemon() {
        for (filter, expected) in [
            ("info", [false; 5]),
            ("opus_node=debug", [true, true, true, true, false]),
            ("opus_node::net=trace", [false, false, true, false, false]),
            (
                "opus_runtime=warn,opus_node",
                [true, true, true, false, false],
            ),
            (
                "opus_runtime,opus_overlay=debug",
                [false, false, false, true, true],
            ),
            ("debug,opus_node=info", [false, false, false, false, true]),
        ] {
            let log = tracing_subscriber::registry().with(parse(filter).unwrap());
            let _guard = tracing::subscriber::set_default(log);
            let passes = [
                enabled!(target: "opus_daemon", Level::DEBUG),
                enabled!(target: "opus_config::settings", Level::DEBUG),
                enabled!(target: "opus_transport::net::peers", Level::DEBUG),
                enabled!(target: "opus_runtime::tunnel", Level::DEBUG),
                enabled!(target: "opus_overlay", Level::DEBUG),
            ];
            assert_eq!(passes, expected, "{filter}");
        }
    }
}
