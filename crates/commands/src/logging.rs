//! Structured logs on stderr: text on a terminal, JSON otherwise.

mod journal;
mod queue;

use std::io::{self, Write};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use berth_io::terminal::escape;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::writer::MakeWriterExt;
use tracing_subscriber::layer::{Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;

use crate::screen::stderr_is_terminal;
pub use journal::{ERROR_PREFIX, is_journal};
use queue::{LogQueue, QueueWriter};

static QUEUE: OnceLock<Arc<LogQueue>> = OnceLock::new();
/// Records above this level do not wait until they are written. There are many, so waiting would slow the node down.
const WAITING_LEVEL: tracing::Level = tracing::Level::INFO;
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Holds the log filter, such as `info` or `berth_server=debug`. The word `default` stands for [`FILTER_DEFAULT`].
const FILTER_VARIABLE: &str = "BERTH_LOG";
/// openraft warns about every heartbeat that a dead peer misses, so its warnings are off. Its API handle and
/// heartbeat tasks log an error when a call races with a normal shutdown, so they are off entirely. Raft's
/// core still logs real failures.
const FILTER_DEFAULT: &str = "info,openraft=error,openraft::raft=off,openraft::core::heartbeat=off,\
    openraft_rt_tokio=error,chunked_wal=warn,raft_log=warn,sled=warn,h2=warn,hyper=warn";

/// Crates that write logs. Any other target in a filter is probably a typo.
const TARGETS: &[&str] = &[
    "berth",
    "berth_auth",
    "berth_azure",
    "berth_backup",
    "berth_client",
    "berth_commands",
    "berth_consensus",
    "berth_edge",
    "berth_emulator",
    "berth_frontend",
    "berth_gateway",
    "berth_lab",
    "berth_migrate",
    "berth_reconcile",
    "berth_server",
    "berth_store",
    "chunked_wal",
    "h2",
    "hyper",
    "hyper_util",
    "openraft",
    "openraft_rt_tokio",
    "raft_log",
    "rustls",
    "sled",
    "tonic",
    "tower",
];

/// Installs the global subscriber, unless one exists. Logs a warning for each mistake in `BERTH_LOG`.
pub fn start() {
    let text = std::env::var(FILTER_VARIABLE).unwrap_or_default();
    let (directives, unknown) = normalize(&text);
    // `normalize` returns only valid directives.
    let filter: Targets = keep_audit(directives).parse().unwrap_or_default();
    let queue: &LogQueue = QUEUE.get_or_init(|| LogQueue::start(io::stderr()));
    let writer = move |waits| move || QueueWriter { queue, waits };
    let log = tracing_subscriber::fmt::layer();
    let log = match stderr_is_terminal() {
        true => log
            .fmt_fields(EscapedFields)
            .with_writer(writer(true).with_max_level(WAITING_LEVEL).or_else(writer(false)))
            .boxed(),
        false => {
            let writer = move |waits| move || EscapedJson(writer(waits)());
            log.json().with_writer(writer(true).with_max_level(WAITING_LEVEL).or_else(writer(false))).boxed()
        }
    };
    // An in-process test may have installed a subscriber already.
    let _ = tracing_subscriber::registry().with(log).with(filter).try_init();
    for word in unknown {
        tracing::warn!(
            target: "berth::logging",
            "{FILTER_VARIABLE} contains `{word}`, which is not a log level or a known module; use off, error, warn, \
             info, debug or trace, alone or as module=level"
        );
    }
}

/// Waits briefly until the log is written. Returns false if stderr is blocked.
pub fn flush() -> bool {
    QUEUE.get().is_none_or(|queue| queue.wait_until_written(FLUSH_TIMEOUT))
}

/// Enables audit lines at every level, unless the filter names their target.
fn keep_audit(directives: String) -> String {
    if directives.contains("berth::audit") { directives } else { directives + ",berth::audit=info" }
}

/// Escapes the fields of a text record. The rest of the record keeps its colours.
struct EscapedFields;

impl<'w> FormatFields<'w> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'w>, fields: R) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&escape(&text))
    }
}

/// Escapes the control characters that JSON allows. The subscriber passes each record in one write.
struct EscapedJson<W>(W);

impl<W: Write> Write for EscapedJson<W> {
    fn write(&mut self, record: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(record.strip_suffix(b"\n").unwrap_or(record));
        self.0
            .write_all(format!("{}{}\n", journal::prefix(&text), escape(&text)).as_bytes())
            .map(|()| record.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Returns the filter to use, and the unknown targets and unsupported directives in `text`.
///
/// `Targets` reads a misspelled level as a target, which disables all other logs. The default filter stays in effect
/// in that case.
fn normalize(text: &str) -> (String, Vec<&str>) {
    let (mut directives, mut unknown, mut has_level) = (Vec::new(), Vec::new(), false);
    for directive in text.split(',').map(str::trim).filter(|directive| !directive.is_empty()) {
        if directive == "default" {
            directives.insert(0, FILTER_DEFAULT);
            has_level = true;
            continue;
        }
        let directive = if directive.eq_ignore_ascii_case("warning") { "warn" } else { directive };
        if directive.contains(['[', ']']) || directive.parse::<Targets>().is_err() {
            unknown.push(directive);
            continue;
        }
        let target = directive.split([':', '=']).next().unwrap_or_default();
        if directive.parse::<LevelFilter>().is_ok() {
            has_level = true;
        } else if !TARGETS.contains(&target) {
            unknown.push(target);
        }
        directives.push(directive);
    }
    if directives.is_empty() || (!has_level && !unknown.is_empty()) {
        directives.insert(0, FILTER_DEFAULT);
    }
    (directives.join(","), unknown)
}

/// Formats a fatal error as a JSON log record. The caller prints it, so no filter can hide it.
pub fn fatal_record(message: &str) -> String {
    let mut timestamp = String::new();
    // Writing to a string cannot fail.
    let _ = SystemTime.format_time(&mut Writer::new(&mut timestamp));
    let fields = serde_json::json!({ "message": format!("berth: {message}") });
    let record =
        serde_json::json!({ "timestamp": timestamp, "level": "ERROR", "fields": fields, "target": "berth" })
            .to_string();
    format!("{}{record}", journal::prefix(&record))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_filters_are_unchanged() {
        for text in ["off", "WARN", "3", "berth_server", "berth_store::machine=debug", FILTER_DEFAULT] {
            assert_eq!(normalize(text), (text.to_owned(), vec![]));
        }
        assert_eq!(normalize(" Warning, h2=off").0, "warn,h2=off");
        assert_eq!(normalize(" ,").0, FILTER_DEFAULT);
    }

    #[test]
    fn directives_extend_the_default_filter() {
        assert_eq!(normalize("h2=off,default"), (format!("{FILTER_DEFAULT},h2=off"), vec![]));
    }

    #[test]
    fn records_are_escaped_and_keep_their_colours() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let open = || std::fs::File::options().append(true).open(file.path()).unwrap();
        let text = "a\r\n\u{1b}[2J\u{9b}\u{202e}";
        let log = || tracing::info!(%text, "{text}");
        let coloured =
            tracing_subscriber::fmt().fmt_fields(EscapedFields).with_ansi(true).with_writer(open());
        tracing::subscriber::with_default(coloured.finish(), log);
        let json = tracing_subscriber::fmt().json().with_writer(std::sync::Mutex::new(EscapedJson(open())));
        tracing::subscriber::with_default(json.finish(), log);
        let log = std::fs::read_to_string(file.path()).unwrap();
        assert_eq!((log.lines().count(), log.matches(r"a\r\n").count()), (2, 4), "{log}");
        assert!(!log.contains(['\u{9b}', '\u{202e}']) && !log.contains("\u{1b}[2J"), "{log}");
        assert!(log.contains("\u{1b}[32m INFO"), "{log}");
        let record: serde_json::Value = log.lines().last().unwrap().parse().unwrap();
        assert_eq!(record["fields"]["text"], text);
    }

    #[test]
    fn unknown_words_do_not_disable_logging() {
        for (text, word) in [("verbose", "verbose"), ("level=info", "level"), ("inf,h2=off", "inf")] {
            assert_eq!(normalize(text), (format!("{FILTER_DEFAULT},{text}"), vec![word]));
        }
        assert_eq!(normalize("warn,typo"), ("warn,typo".to_owned(), vec!["typo"]));
    }

    #[test]
    fn unsupported_directives_are_dropped_with_a_warning() {
        for text in ["[call]=trace", "h2=loud", "h2=warn=warn"] {
            assert_eq!(normalize(text), (FILTER_DEFAULT.to_owned(), vec![text]));
        }
        assert_eq!(normalize("warn,berth[call]=trace"), ("warn".to_owned(), vec!["berth[call]=trace"]));
    }
}
