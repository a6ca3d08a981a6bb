//! Generates a file in the format of an IoT Hub export job (`ExportImportDevice` in the service SDK).
//!
//! Each line holds one identity with its twin, in the job's field order, and ends with CRLF. The keys are
//! fake.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine as _};

const BUFFER_BYTES: usize = 1 << 20;
/// One in this many devices is disabled.
const DISABLED_EVERY: u64 = 250;
const REGIONS: [&str; 3] = ["westeurope", "northeurope", "eastus"];

/// Each device ID is `prefix` followed by ten digits.
pub(crate) fn write(path: &Path, devices: u64, prefix: &str) -> io::Result<()> {
    let mut file = BufWriter::with_capacity(BUFFER_BYTES, File::create(path)?);
    for number in 0..devices {
        write_line(&mut file, number, prefix)?;
    }
    file.into_inner().map_err(io::IntoInnerError::into_error)?.sync_all()
}

pub(crate) fn is_disabled(number: u64) -> bool {
    number % DISABLED_EVERY == DISABLED_EVERY - 1
}

pub(crate) fn device_id(number: u64, prefix: &str) -> String {
    format!("{prefix}{number:010}")
}

fn write_line(out: &mut impl Write, number: u64, prefix: &str) -> io::Result<()> {
    let status = if is_disabled(number) { "disabled" } else { "enabled" };
    let region = REGIONS[usize::try_from(number % REGIONS.len() as u64).unwrap_or(0)];
    let (primary, secondary) = (fake_key(number, 1), fake_key(number, 2));
    let (hours, minutes, seconds) = (number / 3_600 % 24, number / 60 % 60, number % 60);
    write!(
        out,
        "{{\"id\":\"{prefix}{number:010}\",\"eTag\":\"{etag}\",\"status\":\"{status}\",\
         \"authentication\":{{\"symmetricKey\":{{\"primaryKey\":\"{primary}\",\"secondaryKey\":\"{secondary}\"}},\
         \"x509Thumbprint\":{{\"primaryThumbprint\":null,\"secondaryThumbprint\":null}},\"type\":\"sas\"}},\
         \"twinETag\":\"AAAAAAAAAAE=\",\
         \"tags\":{{\"region\":\"{region}\",\"site\":{{\"ring\":{ring},\"line\":\"L{line}\"}}}},\
         \"properties\":{{\"desired\":{{\"interval\":30,\
         \"$metadata\":{{\"$lastUpdated\":\"2025-03-01T{hours:02}:{minutes:02}:{seconds:02}.0000000Z\",\
         \"$lastUpdatedVersion\":1}},\"$version\":1}},\
         \"reported\":{{\"$metadata\":{{\"$lastUpdated\":\"2025-03-01T{hours:02}:{minutes:02}:{seconds:02}.0000000Z\"}},\
         \"$version\":1}}}},\
         \"capabilities\":{{\"iotEdge\":{edge}}}",
        etag = base64(&number.to_be_bytes()[5..]),
        ring = number % 4,
        line = number % 9 + 1,
        edge = number.is_multiple_of(40),
    )?;
    out.write_all(b"}\r\n")
}

/// Derives a 32-byte key from the device number with xorshift, and encodes it in base64.
fn fake_key(number: u64, slot: u64) -> String {
    let mut bytes = [0; 32];
    let mut state = number.wrapping_mul(2).wrapping_add(slot).wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    for chunk in bytes.chunks_mut(8) {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        chunk.copy_from_slice(&state.to_be_bytes()[..chunk.len()]);
    }
    base64(&bytes)
}

fn base64(bytes: &[u8]) -> String {
    BASE64_STANDARD.encode(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base64_matches_rfc_4648() {
        for (bytes, text) in [("f", "Zg=="), ("fo", "Zm8="), ("foo", "Zm9v"), ("foobar", "Zm9vYmFy")] {
            assert_eq!(base64(bytes.as_bytes()), text);
        }
    }

    #[test]
    fn lines_have_export_job_fields() {
        let mut bytes = Vec::new();
        for number in 0..1_000 {
            write_line(&mut bytes, number, "dev-").unwrap();
        }
        let text = String::from_utf8(bytes).unwrap();
        let mut disabled = 0;
        for (number, line) in text.split_terminator("\r\n").enumerate() {
            let value: serde_json::Value = serde_json::from_str(line).unwrap();
            assert_eq!(value["id"], device_id(number as u64, "dev-"));
            let fields: Vec<&String> = value.as_object().unwrap().keys().collect();
            for field in
                ["authentication", "capabilities", "eTag", "properties", "status", "tags", "twinETag"]
            {
                assert!(fields.iter().any(|known| *known == field), "{field}");
            }
            assert_eq!(value["authentication"]["symmetricKey"]["primaryKey"].as_str().unwrap().len(), 44);
            disabled += u64::from(value["status"] == "disabled");
        }
        assert_eq!(disabled, 4);
    }
}
