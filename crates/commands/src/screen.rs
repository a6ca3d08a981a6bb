//! Command output: results on stdout, and diagnostics on stderr.

use std::fmt;
use std::io::{self, BufWriter, IsTerminal, Write};
use std::sync::Arc;

use clap::ValueEnum;
use comfy_table::{Table, presets};
use parking_lot::Mutex;
use serde_json::Value;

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

/// A column of a table: its heading, and the JSON pointer of its value in a row.
#[derive(Clone, Copy)]
pub struct Column(pub &'static str, pub &'static str);

/// A shared handle to the command's stderr, which background tasks can also use.
#[derive(Clone)]
pub struct StderrHandle(Arc<Mutex<Box<dyn Write + Send>>>);

impl StderrHandle {
    pub fn new(stream: Box<dyn Write + Send>) -> Self {
        Self(Arc::new(Mutex::new(stream)))
    }

    pub fn line(&self, line: &str) {
        // A failed write to stderr cannot be reported.
        let _ = writeln!(self.0.lock(), "{line}");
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
pub struct Screen {
    pub format: Format,
    out: BufWriter<Box<dyn Write + Send>>,
    err: StderrHandle,
    attached: serde_json::Map<String, Value>,
}

impl Screen {
    pub fn new(format: Format, out: Box<dyn Write + Send>, err: StderrHandle) -> Self {
        Self { format, out: BufWriter::new(out), err, attached: serde_json::Map::new() }
    }

    /// Adds a field to the next JSON object that `print_object` prints.
    pub fn attach(&mut self, key: &str, value: Value) {
        self.attached.insert(key.to_owned(), value);
    }

    /// Prints rows as a table, a JSON array or JSON lines.
    pub fn print_list(&mut self, columns: &[Column], rows: &[Value]) -> io::Result<()> {
        match self.format {
            Format::Json => {
                serde_json::to_writer_pretty(&mut self.out, rows)?;
                writeln!(self.out)
            }
            Format::Jsonl => self.print_json_lines(rows),
            Format::Table => {
                let mut table = Table::new();
                table.load_style(presets::NOTHING).force_no_tty();
                table.set_header(columns.iter().map(|column| column.0));
                for row in rows {
                    table.add_row(columns.iter().map(|column| field(column.1, row.pointer(column.1))));
                }
                for line in table.lines() {
                    writeln!(self.out, "{}", line.trim_end())?;
                }
                Ok(())
            }
        }
    }

    /// Prints one element of a streamed JSON array. Call [`Screen::close_array`] after the last one.
    pub fn print_element(&mut self, object: &Value, is_first: bool) -> io::Result<()> {
        let text = serde_json::to_string_pretty(object)?.replace('\n', "\n  ");
        write!(self.out, "{}{text}", if is_first { "[\n  " } else { ",\n  " })
    }

    pub fn close_array(&mut self) -> io::Result<()> {
        writeln!(self.out, "\n]")
    }

    /// Prints an object as JSON, or as one field per line in table mode.
    pub fn print_object(&mut self, object: &Value) -> io::Result<()> {
        match (self.format, object.as_object()) {
            (Format::Table, Some(fields)) => {
                let width = fields.keys().map(String::len).max().unwrap_or(0);
                for (key, value) in fields {
                    writeln!(
                        self.out,
                        "{}",
                        format!("{key:width$}  {}", field(key, Some(value))).trim_end()
                    )?;
                }
                Ok(())
            }
            (_, Some(fields)) if !self.attached.is_empty() => {
                let mut fields = fields.clone();
                fields.append(&mut self.attached);
                self.print_object(&fields.into())
            }
            (Format::Jsonl, _) => self.print_json_lines(std::slice::from_ref(object)),
            _ => {
                serde_json::to_writer_pretty(&mut self.out, object)?;
                writeln!(self.out)
            }
        }
    }

    /// Prints a line on stdout, in table mode only.
    pub fn print_text(&mut self, line: &str) -> io::Result<()> {
        match self.format {
            Format::Table => writeln!(self.out, "{line}"),
            _ => Ok(()),
        }
    }

    fn print_json_lines(&mut self, rows: &[Value]) -> io::Result<()> {
        for row in rows {
            serde_json::to_writer(&mut self.out, row)?;
            writeln!(self.out)?;
        }
        Ok(())
    }

    /// Returns stdout, for output that has its own format.
    pub fn stdout(&mut self) -> &mut impl Write {
        &mut self.out
    }

    pub fn stderr(&self) -> StderrHandle {
        self.err.clone()
    }

    /// Prints a line on stderr.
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

pub fn stderr_is_terminal() -> bool {
    io::stderr().is_terminal()
}

/// Formats the field with this key or JSON pointer. A capacity limit of `null` is shown as `unlimited`.
fn field(name: &str, value: Option<&Value>) -> String {
    let limit = |value: &Value| if value.is_null() { "unlimited".to_owned() } else { cell(Some(value)) };
    match (name, value) {
        ("/capacity/soft" | "/capacity/hard", Some(value)) => limit(value),
        ("capacity", Some(value)) => format!("hard={} soft={}", limit(&value["hard"]), limit(&value["soft"])),
        _ => cell(value),
    }
}

/// Formats a JSON value as a table cell.
pub fn cell(value: Option<&Value>) -> String {
    match value {
        None | Some(Value::Null) => String::new(),
        Some(Value::String(text)) => text.clone(),
        Some(Value::Object(map)) => map
            .iter()
            .map(|(key, value)| format!("{key}={}", cell(Some(value))))
            .collect::<Vec<_>>()
            .join(" "),
        Some(Value::Array(items)) => items.iter().map(|item| cell(Some(item))).collect::<Vec<_>>().join(", "),
        Some(other) => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use serde_json::json;

    use super::*;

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

    fn printed(format: Format, print: impl FnOnce(&mut Screen)) -> String {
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
        let columns = [Column("NAME", "/name"), Column("DEVICES", "/use/devices")];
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
