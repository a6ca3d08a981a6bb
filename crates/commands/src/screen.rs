//! Command output: results on stdout, and diagnostics on stderr.
//!
//! All text is escaped here, so no stored or remote value can control the terminal or forge a line.

use std::fmt;
use std::io::{self, BufWriter, IsTerminal, Write};
use std::os::unix::fs::FileTypeExt;
use std::sync::Arc;

use berth_io::terminal::{escape, escape_lines};
use berth_json::risk::Risk;
use clap::ValueEnum;
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::Value;

use crate::spool::Spool;
use crate::suggestion;
use crate::table::{self, Cell, Column};

/// Output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Human-readable text.
    Table,
    /// One JSON value, indented.
    Json,
    /// One JSON value per line.
    Jsonl,
}

/// A shared handle to the command's stderr, which background tasks can also use.
#[derive(Clone)]
pub struct StderrHandle {
    stream: Arc<Mutex<Box<dyn Write + Send>>>,
    /// The flags that suggested commands repeat, each after a space.
    pub connection_flags: String,
}

impl StderrHandle {
    pub fn new(stream: Box<dyn Write + Send>) -> Self {
        Self { stream: Arc::new(Mutex::new(stream)), connection_flags: String::new() }
    }

    /// Adds the connection flags to the commands that a message has in backticks.
    pub(crate) fn with_flags(&self, message: &str) -> String {
        suggestion::in_message(message, &self.connection_flags)
    }

    /// Adds the connection flags to a command line.
    pub(crate) fn command(&self, command: &str) -> String {
        suggestion::in_command(command, &self.connection_flags)
    }

    pub fn line(&self, line: &str) {
        self.data(&self.with_flags(line));
    }

    /// Like [`Self::line`], but adds no connection flags.
    pub(crate) fn data(&self, line: &str) {
        // A failed write to stderr cannot be reported.
        let _ = writeln!(self.stream.lock(), "{}", escape(line));
    }
}

impl Default for StderrHandle {
    fn default() -> Self {
        Self::new(Box::new(io::stderr()))
    }
}

impl fmt::Debug for StderrHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StderrHandle")
    }
}

/// The stdout and stderr of a command.
///
/// Documents pass through [`Value`], which sorts their keys.
pub struct Screen {
    pub format: Format,
    /// False unless the command is the whole process. A test's command must not ask on the terminal that runs the tests.
    pub may_ask: bool,
    out: BufWriter<Box<dyn Write + Send>>,
    err: StderrHandle,
    attached: serde_json::Map<String, Value>,
    /// The lines that [`Self::print_closing`] will print.
    closing: Vec<String>,
}

impl Screen {
    pub fn new(format: Format, out: Box<dyn Write + Send>, err: StderrHandle) -> Self {
        Self {
            format,
            may_ask: false,
            out: BufWriter::new(out),
            err,
            attached: serde_json::Map::new(),
            closing: Vec::new(),
        }
    }

    /// Adds a field to the next JSON object that `print_object` prints. An array extends an existing one.
    pub fn attach(&mut self, key: &str, value: Value) {
        add_field(&mut self.attached, key.to_owned(), value);
    }

    /// Makes the commands of some findings the last lines of the output, each alone on its line.
    pub(crate) fn close_with(&mut self, findings: &[Risk]) {
        let undo = Vec::from_iter(findings.iter().flat_map(|risk| risk.undo_commands.clone()));
        let required = Vec::from_iter(findings.iter().flat_map(|risk| risk.commands.clone()));
        for (heading, commands) in [
            ("To restore the setting from before the move:", undo),
            ("All devices reach their destination only after you run:", required),
        ] {
            if !commands.is_empty() {
                self.closing.push(heading.to_owned());
                self.closing.extend(commands);
            }
        }
    }

    /// Prints the lines of `close_with`. A command does so when it ends or begins to wait.
    pub fn print_closing(&mut self) -> io::Result<()> {
        for line in std::mem::take(&mut self.closing) {
            match self.format {
                Format::Table => self.print_data(&line)?,
                _ => self.err.data(&line),
            }
        }
        self.flush()
    }

    /// Prints rows as a table, a JSON array or JSON lines.
    pub fn print_list<T: Serialize>(&mut self, columns: &[Column<T>], rows: &[T]) -> io::Result<()> {
        match self.format {
            Format::Table => self.print_table(columns, rows),
            Format::Json => self.print_json(serde_json::to_value(rows)?),
            Format::Jsonl => rows.iter().try_for_each(|row| self.print_json(serde_json::to_value(row)?)),
        }
    }

    /// Prints a table with one row, or a JSON object.
    pub fn print_row<T: Serialize>(&mut self, columns: &[Column<T>], row: &T) -> io::Result<()> {
        match self.format {
            Format::Table => self.print_table(columns, std::slice::from_ref(row)),
            _ => self.print_object(row),
        }
    }

    /// Prints the lines of `text` in table mode, and `object` otherwise.
    pub fn print_result(&mut self, text: &str, object: &impl Serialize) -> io::Result<()> {
        match self.format {
            Format::Table => text.split('\n').try_for_each(|line| self.print_text(line)),
            _ => self.print_object(object),
        }
    }

    /// Prints a table, in table mode only.
    pub fn print_table<T>(&mut self, columns: &[Column<T>], rows: &[T]) -> io::Result<()> {
        table::lines(columns, rows).iter().try_for_each(|line| self.print_data(line))
    }

    /// Prints a blank line and a table, unless there are no rows.
    pub fn print_section<T>(&mut self, columns: &[Column<T>], rows: &[T]) -> io::Result<()> {
        if rows.is_empty() {
            return Ok(());
        }
        self.print_text("")?;
        self.print_table(columns, rows)
    }

    /// Prints each field that has a value after its label, in table mode only.
    pub(crate) fn print_fields(&mut self, label_width: usize, fields: &[(&str, Cell)]) -> io::Result<()> {
        let mut set = fields.iter().filter_map(|(label, value)| Some((label, value.as_ref()?)));
        set.try_for_each(|(label, value)| self.print_data(&format!("{label:label_width$}  {value}")))
    }

    /// Prints one element of a streamed JSON array. Call [`Screen::close_array`] after the last one.
    pub(crate) fn print_element(&mut self, object: &Value, is_first: bool) -> io::Result<()> {
        let mut object = object.clone();
        suggestion::in_json("", &mut object, &self.err.connection_flags);
        let text = escape_lines(&serde_json::to_string_pretty(&object)?).replace('\n', "\n  ");
        write!(self.out, "{}{text}", if is_first { "[\n  " } else { ",\n  " })
    }

    pub(crate) fn close_array(&mut self) -> io::Result<()> {
        writeln!(self.out, "\n]")
    }

    /// Prints an object as JSON, or as one field per line in table mode.
    pub fn print_object(&mut self, object: &impl Serialize) -> io::Result<()> {
        self.print_value(serde_json::to_value(object)?)
    }

    fn print_value(&mut self, mut object: Value) -> io::Result<()> {
        match (self.format, object.as_object_mut()) {
            (Format::Table, Some(fields)) => {
                let width = fields.keys().map(String::len).max().unwrap_or(0);
                return fields.iter_mut().try_for_each(|(key, value)| {
                    suggestion::in_json(key, value, &self.err.connection_flags);
                    self.print_data(format!("{key:width$}  {}", table::text(value)).trim_end())
                });
            }
            (_, Some(fields)) => {
                std::mem::take(&mut self.attached)
                    .into_iter()
                    .for_each(|(key, value)| add_field(fields, key, value));
            }
            (_, None) => {}
        }
        self.print_json(object)
    }

    /// Prints one line on stdout, in table mode only. A line break in it is escaped.
    pub fn print_text(&mut self, line: &str) -> io::Result<()> {
        self.print_data(&self.err.with_flags(line))
    }

    /// Prints a label and a command line with the connection flags, in table mode only.
    pub(crate) fn print_command(&mut self, label: &str, command: &str) -> io::Result<()> {
        self.print_data(&format!("{label}: {}", self.err.command(command)))
    }

    /// Like [`Self::print_text`], for stored text. A command in it gets no connection flags.
    pub(crate) fn print_data(&mut self, line: &str) -> io::Result<()> {
        match self.format {
            Format::Table => writeln!(self.out, "{}", escape(line)),
            _ => Ok(()),
        }
    }

    fn print_json(&mut self, mut value: Value) -> io::Result<()> {
        suggestion::in_json("", &mut value, &self.err.connection_flags);
        let json = match self.format {
            Format::Jsonl => serde_json::to_string(&value)?,
            _ => serde_json::to_string_pretty(&value)?,
        };
        writeln!(self.out, "{}", escape_lines(&json))
    }

    /// Returns stdout, for output that has its own format.
    pub fn stdout(&mut self) -> &mut impl Write {
        &mut self.out
    }

    /// Lets the command run ahead of the reader of a pipe. Without a writable temporary folder, it changes nothing.
    pub(crate) fn run_ahead(&mut self) -> io::Result<()> {
        let is_pipe = std::fs::metadata("/dev/stdout").is_ok_and(|stdout| stdout.file_type().is_fifo());
        let Some(Ok(file)) = is_pipe.then(tempfile::tempfile) else { return Ok(()) };
        let handles = [file.try_clone()?, file];
        self.out.flush()?;
        let out = std::mem::replace(self.out.get_mut(), Box::new(io::sink()));
        *self.out.get_mut() = Box::new(Spool::start(handles, out));
        Ok(())
    }

    /// Sends all later results to stderr, because stdout carries a file.
    pub(crate) fn release_stdout(&mut self) -> io::Result<()> {
        self.out.flush()?;
        self.out = BufWriter::new(Box::new(io::stderr()));
        Ok(())
    }

    pub fn stderr(&self) -> StderrHandle {
        self.err.clone()
    }

    /// Prints one line on stderr. A line break in it is escaped.
    pub fn print_note(&mut self, line: &str) {
        self.err.line(line);
    }

    /// Prints an error or warning on stderr, after the program name.
    pub fn print_diagnostic(&mut self, message: &str) {
        self.print_note(&format!("berth: {message}"));
    }

    pub fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Returns the process's stdout. On a terminal, it also escapes formats that have no escapes of their own, such as CSV.
pub fn process_stdout() -> Box<dyn Write + Send> {
    if io::stdout().is_terminal() { Box::new(Escaping(io::stdout())) } else { Box::new(io::stdout()) }
}

/// Each write must end with a whole character.
struct Escaping<W>(W);

impl<W: Write> Write for Escaping<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write_all(escape_lines(&String::from_utf8_lossy(bytes)).as_bytes()).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

fn add_field(fields: &mut serde_json::Map<String, Value>, key: String, value: Value) {
    match (fields.entry(key).or_insert(Value::Null), value) {
        (Value::Array(items), Value::Array(more)) => items.extend(more),
        (field, value) => *field = value,
    }
}

pub fn stderr_is_terminal() -> bool {
    io::stderr().is_terminal()
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::{Arc, Mutex};

    use serde_json::json;

    use super::*;
    use crate::table::cell;

    #[derive(Clone, Default)]
    struct OutputBuffer(Arc<Mutex<Vec<u8>>>);

    impl Write for OutputBuffer {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    pub(crate) fn printed(format: Format, print: impl FnOnce(&mut Screen)) -> String {
        let buffer = OutputBuffer::default();
        let mut screen =
            Screen::new(format, Box::new(buffer.clone()), StderrHandle::new(Box::new(io::sink())));
        print(&mut screen);
        screen.flush().unwrap();
        drop(screen);
        String::from_utf8(buffer.0.lock().unwrap().clone()).unwrap()
    }

    #[test]
    fn list_renders_as_table_array_or_lines() {
        let columns: [Column<Value>; 2] = [
            Column::new("NAME", |row| cell(&row["name"])),
            Column::new("DEVICES", |row| cell(&row["use"]["devices"])),
        ];
        let rows = [json!({"name": "a", "use": {"devices": 7}}), json!({"name": "bb"})];
        assert_eq!(
            printed(Format::Table, |s| s.print_list(&columns, &rows).unwrap()),
            " NAME  DEVICES\n a     7\n bb\n"
        );
        assert_eq!(
            printed(Format::Jsonl, |s| s.print_list(&columns, &rows).unwrap()),
            "{\"name\":\"a\",\"use\":{\"devices\":7}}\n{\"name\":\"bb\"}\n"
        );
        let array: Value =
            serde_json::from_str(&printed(Format::Json, |s| s.print_list(&columns, &rows).unwrap())).unwrap();
        assert_eq!(array, json!(rows));
    }

    #[test]
    fn control_characters_are_escaped_and_json_keeps_its_values() {
        let (text, escaped) = ("a\n\u{1b}\u{7f}\u{9b}\u{202e}", r"a\n\u001b\u007f\u009b\u202e");
        let columns: [Column<&str>; 2] = [Column::new("A", cell), Column::new("B", |_| cell("b"))];
        let print = |format| printed(format, |s| s.print_list(&columns, &[text]).unwrap());
        assert_eq!(print(Format::Table), format!(" {:27}  B\n {escaped}  b\n", "A"));
        assert_eq!(print(Format::Json), format!("[\n  \"{escaped}\"\n]\n"));
        assert_eq!(serde_json::from_str::<String>(&print(Format::Jsonl)).unwrap(), text);
        assert_eq!(printed(Format::Table, |s| s.print_text(text).unwrap()), format!("{escaped}\n"));

        let mut terminal = Escaping(Vec::new());
        terminal.write_all("d1,\u{202e}\n".as_bytes()).unwrap();
        assert_eq!(terminal.0, b"d1,\\u202e\n");
    }

    #[test]
    fn text_is_omitted_from_json_output() {
        assert_eq!(printed(Format::Json, |s| s.print_text("hello").unwrap()), "");
        assert_eq!(printed(Format::Table, |s| s.print_text("hello").unwrap()), "hello\n");
    }

    #[test]
    fn object_renders_one_field_per_line() {
        let object = json!({"hub": "h", "labels": {"ring": "1"}});
        assert_eq!(
            printed(Format::Table, |s| s.print_object(&object).unwrap()),
            "hub     h\nlabels  ring=1\n"
        );
    }
}
