//! `berth certs show`: lists certificates and their validity periods.

use std::io;
use std::path::Path;
use std::time::Duration;

use berth_auth::tls::{CA_FILE, CERTIFICATE_FILE, fetch_chain};
use berth_commands::failure::{EXIT_DONE, EXIT_REFUSED, EXIT_UNAVAILABLE, Failure};
use berth_commands::screen::Screen;
use berth_commands::table::{Column, cell};
use data_encoding::HEXLOWER;
use ring::digest::{SHA256, digest};
use serde::Serialize;
use time::OffsetDateTime;

use super::files::{self, Certificate};
use crate::backup::refused;

#[derive(Clone, Serialize)]
struct Row {
    source: String,
    subject: String,
    names: Vec<String>,
    issuer: String,
    valid_from: String,
    expires_at: String,
    status: &'static str,
    sha256: String,
}

const COLUMNS: [Column<Row>; 6] = [
    Column::new("SOURCE", |row| cell(&row.source)),
    Column::new("SUBJECT", |row| cell(&row.subject)),
    Column::new("NAMES", |row| cell(&row.names)),
    Column::new("ISSUER", |row| cell(&row.issuer)),
    Column::new("EXPIRES", |row| cell(&row.expires_at)),
    Column::new("STATUS", |row| cell(&row.status)),
];
const EXPIRY_WARNING: time::Duration = time::Duration::days(30);

pub(super) async fn run(target: &str, timeout: Duration, screen: &mut Screen) -> Result<u8, Failure> {
    let path = Path::new(target);
    let address = target.strip_prefix("https://").unwrap_or(target).trim_end_matches('/');
    let rows = match address.rsplit_once(':') {
        _ if path.is_dir() => folder_rows(path)?,
        _ if !matches!(path.try_exists(), Ok(false)) => file_rows(path)?,
        Some((host, _)) => port_rows(address, host.trim_matches(['[', ']']), timeout).await?,
        None => {
            return Err(refused(format!(
                "`{target}` does not exist; give a folder, a PEM file or HOST:PORT"
            )));
        }
    };
    screen.print_list(&COLUMNS, &rows)?;
    let all_current = rows.iter().all(|row| matches!(row.status, "CURRENT" | "EXPIRING"));
    Ok(if all_current { EXIT_DONE } else { EXIT_REFUSED })
}

/// Lists a TLS folder, or else the main file of each subfolder.
fn folder_rows(dir: &Path) -> Result<Vec<Row>, Failure> {
    let existing = |folder: &Path| {
        [folder.join(CERTIFICATE_FILE), folder.join(CA_FILE)].into_iter().filter(|path| path.exists())
    };
    let mut paths: Vec<_> = existing(dir).collect();
    if paths.is_empty() {
        paths = files::subfolders(dir)?.iter().filter_map(|folder| existing(folder).next()).collect();
    }
    if paths.is_empty() {
        return Err(refused(format!(
            "{} has no {CERTIFICATE_FILE} or {CA_FILE}; create them with `berth certs create`",
            dir.display()
        )));
    }
    Ok(paths.iter().map(|path| file_rows(path)).collect::<Result<Vec<_>, _>>()?.concat())
}

fn file_rows(path: &Path) -> Result<Vec<Row>, Failure> {
    Ok(files::read_certificates(path)?.iter().map(|found| row(&path.to_string_lossy(), found)).collect())
}

async fn port_rows(address: &str, host: &str, timeout: Duration) -> Result<Vec<Row>, Failure> {
    let unavailable = |error: io::Error| Failure {
        code: EXIT_UNAVAILABLE,
        message: format!("cannot connect to {address}: {error}"),
    };
    let fetch = async {
        let stream = berth_io::connect::connect_once(address).await.map_err(unavailable)?;
        fetch_chain(host, stream).await.map_err(|error| refused(format!("{address}: {error}")))
    };
    let chain =
        tokio::time::timeout(timeout, fetch).await.map_err(|elapsed| unavailable(elapsed.into()))??;
    chain.iter().map(|der| Ok(row(address, &Certificate::parse(der, address)?))).collect()
}

fn row(source: &str, certificate: &Certificate) -> Row {
    let status = match OffsetDateTime::now_utc() {
        now if now < certificate.not_before => "NOT_YET_VALID",
        now if now > certificate.not_after => "EXPIRED",
        now if now + EXPIRY_WARNING > certificate.not_after => "EXPIRING",
        _ => "CURRENT",
    };
    Row {
        source: source.to_owned(),
        subject: certificate.subject.clone(),
        names: certificate.names.clone(),
        issuer: certificate.issuer.clone(),
        valid_from: format_date(certificate.not_before),
        expires_at: format_date(certificate.not_after),
        status,
        sha256: HEXLOWER.encode(digest(&SHA256, &certificate.der).as_ref()),
    }
}

pub(super) fn format_date(date: OffsetDateTime) -> String {
    prost_types::Timestamp { seconds: date.unix_timestamp(), nanos: 0 }.to_string()
}
