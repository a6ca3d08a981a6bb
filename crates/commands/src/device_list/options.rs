//! Flags that override the detection of a list's layout.

use berth_io::shell;
use clap::{Args, ValueEnum};
use encoding_rs::{Encoding, UTF_8};

const HEADING: &str = "Device list";

/// Format of a device list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum FileFormat {
    /// A table with a header
    Csv,
    /// Any JSON
    #[value(alias = "json")]
    Jsonl,
    /// An IoT Hub device export
    Iothub,
    /// One ID per line
    Ids,
}

/// Flags of every command that reads a device list.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ListArgs {
    /// Name of the table column or top-level JSON field that holds the IDs
    #[arg(long, value_name = "NAME", help_heading = HEADING)]
    pub(super) id_column: Option<String>,
    /// Column names for a table without a header, such as device_id,hub
    #[arg(long, value_name = "NAMES", help_heading = HEADING)]
    pub(super) columns: Option<String>,
    /// Encoding, such as windows-1251, if not UTF-8 or marked by a BOM
    #[arg(long, value_name = "NAME", value_parser = parse_encoding, help_heading = HEADING)]
    pub(super) encoding: Option<&'static Encoding>,
    /// Accept IDs that look like rounded numbers, such as 3.52099E+14
    #[arg(long, help_heading = HEADING)]
    pub(super) allow_scientific_ids: bool,
}

fn parse_encoding(name: &str) -> Result<&'static Encoding, &'static str> {
    Encoding::for_label_no_replacement(name.as_bytes())
        .ok_or("unknown encoding; examples are utf-16le, windows-1251 and shift_jis")
}

/// Flags of commands that read only the IDs of a list.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct IdListArgs {
    /// Format of the list; detected by default
    #[arg(long, value_name = "FORMAT", help_heading = HEADING)]
    ids_format: Option<FileFormat>,
    #[command(flatten)]
    list: ListArgs,
}

impl IdListArgs {
    pub(crate) fn options(&self, purpose: Purpose) -> Options {
        Options { purpose, format: self.ids_format, args: self.list.clone() }
    }

    /// The quoted arguments that repeat these flags in a suggested command.
    pub(crate) fn to_words(&self) -> Vec<String> {
        let format = self.ids_format.and_then(|format| format.to_possible_value());
        let words = [
            format.map(|format| format!("--ids-format={}", format.get_name())),
            self.list.id_column.as_ref().map(|name| shell::option("--id-column", name)),
            self.list.columns.as_ref().map(|names| shell::option("--columns", names)),
            self.list.encoding.map(|encoding| format!("--encoding={}", encoding.name())),
            self.list.allow_scientific_ids.then(|| "--allow-scientific-ids".to_owned()),
        ];
        words.into_iter().flatten().collect()
    }
}

/// The fields that a command needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// All fields. Detection is strictest here, because a misread line would create a device.
    Import,
    /// IDs of existing devices. The cluster reports a misread line as an unknown device.
    DeviceIds,
    /// Registration IDs of existing devices.
    RegistrationIds,
}

/// Settings of one reader.
#[derive(Debug, Clone)]
pub(crate) struct Options {
    pub(crate) purpose: Purpose,
    pub(crate) format: Option<FileFormat>,
    pub(crate) args: ListArgs,
}

impl Options {
    /// The encoding of a file without a byte order mark.
    pub(super) fn encoding(&self) -> &'static Encoding {
        self.args.encoding.unwrap_or(UTF_8)
    }

    /// The flag that makes this command read each line as one ID.
    pub(super) fn literal_flag(&self) -> &'static str {
        if self.purpose == Purpose::Import { "--format ids" } else { "--ids-format ids" }
    }
}
