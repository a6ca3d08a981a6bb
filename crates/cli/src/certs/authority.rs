//! The authority's folder, and the operations that use its key.
//!
//! The files determine the next step of a rotation. Each step changes `ca.crt` or `ca.key` last, so an
//! interrupted step runs again.
//!
//! | After | `ca.crt` | `ca.key` | `next.key` |
//! |---|---|---|---|
//! | Step 1 | old, new | old | new |
//! | Step 2 | old, new | new | |
//! | Step 3 | new | new | |

use std::path::{Path, PathBuf};

use berth_auth::tls::{CA_FILE, CERTIFICATE_FILE, KEY_FILE};
use berth_commands::failure::Failure;
use berth_commands::screen::Screen;
use rcgen::KeyPair;
use time::OffsetDateTime;

use super::files::{self, Certificate};
use super::issue::{AUTHORITY_PREFIX, Signer, Subject, generate_authority, generate_key, lifetime_days};
use crate::backup::refused;

pub(super) const AUTHORITY_FOLDER: &str = "authority";
const CA_KEY_FILE: &str = "ca.key";
const NEXT_KEY_FILE: &str = "next.key";

pub(super) enum RotationStep {
    TrustNew,
    Reissue,
    RemoveOld,
}

pub(super) struct Authority {
    /// The certificate directory.
    dir: PathBuf,
    /// The contents of `ca.crt`, oldest first.
    trusted: Vec<Certificate>,
    /// The index in `trusted` of the certificate for `key`.
    active: usize,
    key: KeyPair,
}

impl Authority {
    pub(super) fn create(dir: &Path) -> Result<Self, Failure> {
        let (certificate, key) = generate_authority()?;
        files::create_folder(
            &dir.join(AUTHORITY_FOLDER),
            0o700,
            &[(CA_FILE, &certificate), (CA_KEY_FILE, &key)],
        )?;
        Self::open(dir)
    }

    pub(super) fn open(dir: &Path) -> Result<Self, Failure> {
        let folder = dir.join(AUTHORITY_FOLDER);
        if files::is_vacant(&folder) {
            return Err(refused(format!(
                "{} has no authority; use the directory that you gave to `berth certs create`",
                dir.display()
            )));
        }
        let trusted = files::read_certificates(&folder.join(CA_FILE))?;
        if trusted.len() > 2 || trusted.iter().any(|ca| !ca.subject.starts_with(AUTHORITY_PREFIX)) {
            return Err(refused(format!(
                "{} was not written by `berth certs`; restore it, or use your authority's own tools",
                folder.join(CA_FILE).display()
            )));
        }
        let (active, key) = read_matching_key(&folder.join(CA_KEY_FILE), &trusted)?;
        Ok(Self { dir: dir.to_owned(), trusted, active, key })
    }

    /// Lists the holders of this authority's certificates. Warns about folders with other certificates.
    pub(super) fn subjects(&self, screen: &mut Screen) -> Result<Vec<Subject>, Failure> {
        let mut subjects = Vec::new();
        for folder in files::subfolders(&self.dir)? {
            let path = folder.join(CERTIFICATE_FILE);
            if matches!(path.try_exists(), Ok(false)) {
                continue;
            }
            let leaf = files::read_certificates(&path)?.into_iter().next().filter(|leaf| {
                folder.file_name().is_some_and(|name| *name == *leaf.subject)
                    && self.trusted.iter().any(|ca| ca.subject == leaf.issuer)
            });
            let Some(leaf) = leaf else {
                let folder = folder.display();
                screen.print_diagnostic(&format!(
                    "warning: skipped {folder}: it was renamed or has another issuer"
                ));
                continue;
            };
            let mut subject = Subject::client(&leaf.subject);
            // An expiring authority may have shortened this certificate, and its successors must not stay as short.
            let is_clipped =
                self.trusted.iter().any(|ca| ca.subject == leaf.issuer && ca.not_after <= leaf.not_after);
            subject.days = lifetime_days(&leaf).max(if is_clipped { subject.days } else { 0 });
            if subject.is_node() {
                subject.hosts = leaf.names;
            }
            subjects.push(subject);
        }
        Ok(subjects)
    }

    /// Creates the folder of a new subject.
    pub(super) fn add(&self, subject: &Subject, days: Option<u16>) -> Result<(), Failure> {
        let key = generate_key()?;
        let certificate = self.signer(days)?.sign(subject, &key)?;
        let bundle: String = self.trusted.iter().map(Certificate::pem).collect();
        files::create_folder(
            &self.dir.join(&subject.name),
            0o755,
            &[(CA_FILE, &bundle), (CERTIFICATE_FILE, &certificate), (KEY_FILE, &key.serialize_pem())],
        )
    }

    /// Signs the existing keys again. Returns the earliest of the new expiry dates.
    pub(super) fn renew(&self, subjects: &[Subject], days: Option<u16>) -> Result<OffsetDateTime, Failure> {
        let signer = self.signer(days)?;
        let mut renewed = Vec::new();
        for subject in subjects {
            let folder = self.dir.join(&subject.name);
            renewed.push((signer.sign(subject, &files::read_key(&folder.join(KEY_FILE))?)?, folder));
        }
        for (certificate, folder) in renewed {
            files::write(&folder, &[(CERTIFICATE_FILE, &certificate)])?;
        }
        Ok(subjects
            .iter()
            .map(|subject| signer.not_after(subject))
            .min()
            .unwrap_or_else(OffsetDateTime::now_utc))
    }

    /// Runs the next step of a rotation and returns it.
    pub(super) fn rotate(self, subjects: &[Subject], days: Option<u16>) -> Result<RotationStep, Failure> {
        let folder = self.dir.join(AUTHORITY_FOLDER);
        match (&self.trusted[..], self.active) {
            ([old], _) => {
                let (certificate, key) = generate_authority()?;
                files::write(&folder, &[(NEXT_KEY_FILE, &key)])?;
                self.write_bundle(subjects, &(old.pem() + &certificate))?;
                Ok(RotationStep::TrustNew)
            }
            ([_, new], 0) => {
                let (_, key) = read_matching_key(&folder.join(NEXT_KEY_FILE), std::slice::from_ref(new))?;
                self.replace_keys(subjects, &Signer::new(new, &key, days)?)?;
                files::rename(&folder.join(NEXT_KEY_FILE), &folder.join(CA_KEY_FILE))?;
                Ok(RotationStep::Reissue)
            }
            (trusted, active) => {
                self.write_bundle(subjects, &trusted[active].pem())?;
                Ok(RotationStep::RemoveOld)
            }
        }
    }

    fn signer(&self, days: Option<u16>) -> Result<Signer<'_>, Failure> {
        Signer::new(&self.trusted[self.active], &self.key, days)
    }

    fn replace_keys(&self, subjects: &[Subject], signer: &Signer<'_>) -> Result<(), Failure> {
        subjects.iter().try_for_each(|subject| {
            let key = generate_key()?;
            files::write(
                &self.dir.join(&subject.name),
                &[(KEY_FILE, &key.serialize_pem()), (CERTIFICATE_FILE, &signer.sign(subject, &key)?)],
            )
        })
    }

    fn write_bundle(&self, subjects: &[Subject], bundle: &str) -> Result<(), Failure> {
        let mut folders = subjects.iter().map(|subject| subject.name.as_str()).chain([AUTHORITY_FOLDER]);
        folders.try_for_each(|name| files::write(&self.dir.join(name), &[(CA_FILE, bundle)]))
    }
}

/// Returns a key and the index of its certificate.
fn read_matching_key(path: &Path, certificates: &[Certificate]) -> Result<(usize, KeyPair), Failure> {
    let key = files::read_key(path)?;
    match certificates.iter().position(|certificate| certificate.public_key == key.public_key_raw()) {
        Some(index) => Ok((index, key)),
        None => Err(refused(format!(
            "{} does not match {CA_FILE}; restore the folder from a copy",
            path.display()
        ))),
    }
}
