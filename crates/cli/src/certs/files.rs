//! Reads certificate folders and changes them atomically.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, chown};
use std::path::{Path, PathBuf};

use base64::prelude::{BASE64_STANDARD, Engine};
use berth_commands::atomic_file::AtomicFile;
use berth_commands::failure::Failure;
use rcgen::KeyPair;
use time::OffsetDateTime;
use x509_parser::extensions::GeneralName;
use x509_parser::x509::X509Name;

use crate::backup::refused;

/// A parsed certificate.
pub(super) struct Certificate {
    pub(super) der: Vec<u8>,
    /// The subject's common name, or else its whole distinguished name.
    pub(super) subject: String,
    /// The issuer, in the same form.
    pub(super) issuer: String,
    /// DNS names, IP addresses and URIs.
    pub(super) names: Vec<String>,
    pub(super) public_key: Vec<u8>,
    pub(super) not_before: OffsetDateTime,
    pub(super) not_after: OffsetDateTime,
}

impl Certificate {
    /// `source` names the file or address in errors.
    pub(super) fn parse(der: &[u8], source: &str) -> Result<Self, Failure> {
        let (_, parsed) = x509_parser::parse_x509_certificate(der)
            .map_err(|error| refused(format!("{source} has an invalid certificate: {error}")))?;
        let extension = parsed.subject_alternative_name().ok().flatten();
        let names = extension.iter().flat_map(|extension| &extension.value.general_names);
        Ok(Self {
            der: der.to_vec(),
            subject: common_name(parsed.subject()),
            issuer: common_name(parsed.issuer()),
            names: names.filter_map(alternative_name).collect(),
            public_key: parsed.public_key().subject_public_key.data.to_vec(),
            not_before: parsed.validity().not_before.to_datetime(),
            not_after: parsed.validity().not_after.to_datetime(),
        })
    }

    pub(super) fn pem(&self) -> String {
        let lines: String = self.der.chunks(48).map(|bytes| BASE64_STANDARD.encode(bytes) + "\n").collect();
        format!("-----BEGIN CERTIFICATE-----\n{lines}-----END CERTIFICATE-----\n")
    }
}

fn common_name(name: &X509Name<'_>) -> String {
    let common = name.iter_common_name().find_map(|attribute| attribute.as_str().ok());
    common.map_or_else(|| name.to_string(), str::to_owned)
}

fn alternative_name(name: &GeneralName<'_>) -> Option<String> {
    match *name {
        GeneralName::DNSName(text) | GeneralName::URI(text) => Some((*text).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok().map(|ip| ip.to_string())
        }
        _ => None,
    }
}

pub(super) fn read_certificates(path: &Path) -> Result<Vec<Certificate>, Failure> {
    let chain = berth_auth::tls::read_certificates(path).map_err(refused)?;
    chain.iter().map(|der| Certificate::parse(der, &path.to_string_lossy())).collect()
}

pub(super) fn read_key(path: &Path) -> Result<KeyPair, Failure> {
    // The parser's error may quote the key.
    KeyPair::from_pem(berth_auth::tls::read_pem(path).map_err(refused)?.expose()).map_err(|_| {
        refused(format!("{} is not an unencrypted PKCS #8 key; restore it from a copy", path.display()))
    })
}

/// Lists subfolders by name, except hidden ones.
pub(super) fn subfolders(dir: &Path) -> Result<Vec<PathBuf>, Failure> {
    let entries = fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    let mut entries = entries.map_err(|e| Failure::file("list", dir, &e))?;
    entries.retain(|entry| entry.path().is_dir() && !entry.file_name().to_string_lossy().starts_with('.'));
    entries.sort_by_key(fs::DirEntry::file_name);
    Ok(entries.iter().map(fs::DirEntry::path).collect())
}

/// Returns true if the folder is missing or empty.
pub(super) fn is_vacant(folder: &Path) -> bool {
    match fs::read_dir(folder) {
        Ok(mut entries) => entries.next().is_none(),
        Err(error) => error.kind() == ErrorKind::NotFound,
    }
}

/// Excludes other `berth certs` commands until the result is dropped.
pub(super) fn lock(dir: &Path) -> Result<File, Failure> {
    let file = File::open(dir).map_err(|e| Failure::file("open", dir, &e))?;
    match file.try_lock() {
        Err(TryLockError::WouldBlock) => {
            Err(refused(format!("another command is changing {}; wait for it to finish", dir.display())))
        }
        // Some file systems have no locks.
        _ => Ok(file),
    }
}

/// Writes each file atomically. New keys are private. Replaced files keep their owner and mode.
pub(super) fn write(folder: &Path, files: &[(&str, &str)]) -> Result<(), Failure> {
    // Prepare all files first, so that a full disk cannot separate a key from its certificate.
    let mut prepared = Vec::new();
    for (name, text) in files {
        let path = folder.join(name);
        let is_key = path.extension().is_some_and(|extension| extension == "key");
        let mut file = if is_key { AtomicFile::create_private(&path)? } else { AtomicFile::create(&path)? };
        if let Ok(old) = fs::metadata(&path) {
            chown(file.path(), Some(old.uid()), Some(old.gid()))
                .and_then(|()| fs::set_permissions(file.path(), old.permissions()))
                .map_err(|e| Failure::file("keep the owner and mode of", &path, &e))?;
        }
        file.write(text.as_bytes())?;
        prepared.push(file);
    }
    prepared.into_iter().try_for_each(AtomicFile::finish)
}

/// Creates a complete folder atomically. Fails if it already contains files. The caller holds the [`lock`].
pub(super) fn create_folder(folder: &Path, mode: u32, files: &[(&str, &str)]) -> Result<(), Failure> {
    let temporary = folder.with_file_name(".berth-certs.unfinished");
    // An interrupted command may have left the folder.
    let _ = fs::remove_dir_all(&temporary);
    DirBuilder::new().mode(mode).create(&temporary).map_err(|e| Failure::file("create", folder, &e))?;
    write(&temporary, files)?;
    rename(&temporary, folder)
}

pub(super) fn rename(from: &Path, to: &Path) -> Result<(), Failure> {
    berth_io::fs::rename(from, to).map_err(|e| Failure::file("write", to, &e.source))
}
