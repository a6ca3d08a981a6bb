//! Restricts the credentials that scopes may use.
//!
//! A caller with the role `topology` chooses a scope's host and credential reference. With `token-file:`, the node
//! would send any of its one-word files to that host, so that form must be listed.

use std::mem::discriminant;
use std::path::{Component, Path, PathBuf};

use berth_azure::{CredentialRef, KeySource};
use berth_io::blocking::{FILE_TIMEOUT, SharedReads};

static FOLDER_CHECKS: SharedReads<bool> = SharedReads::new(FILE_TIMEOUT);

/// The setting `azure.allowed_credentials`. The default allows every reference but `token-file:`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AllowedCredentials(Option<Vec<Allowed>>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct Allowed {
    reference: CredentialRef,
    is_folder: bool,
    is_any_client: bool,
}

fn path_of(reference: &CredentialRef) -> Option<&Path> {
    match reference {
        CredentialRef::Stored(KeySource::File(path)) | CredentialRef::TokenFile(KeySource::File(path)) => {
            Some(path)
        }
        _ => None,
    }
}

impl Allowed {
    fn names(&self, reference: &CredentialRef) -> bool {
        match (&self.reference, reference) {
            (CredentialRef::Identity(ours), CredentialRef::Identity(theirs)) if self.is_any_client => {
                discriminant(ours) == discriminant(theirs)
            }
            _ => !self.is_folder && self.reference == *reference,
        }
    }

    /// Returns the folder if `reference` is of the same kind and names a file below it.
    fn folder_of(&self, reference: &CredentialRef) -> Option<&Path> {
        let is_same_kind = discriminant(&self.reference) == discriminant(reference);
        let folder = path_of(&self.reference).filter(|_| self.is_folder && is_same_kind)?;
        let rest = path_of(reference)?.strip_prefix(folder).ok()?;
        let descends = rest.components().all(|part| matches!(part, Component::Normal(_)));
        (descends && rest.file_name().is_some()).then_some(folder)
    }
}

impl AllowedCredentials {
    /// Parses references, folders that end in `/`, and identities with the client ID `*`. The error quotes no entry.
    pub fn parse(entries: &[String]) -> Result<Self, String> {
        let parse = |(index, text): (usize, &String)| {
            let kind = text.strip_suffix(":*").filter(|kind| kind.ends_with("-identity"));
            let reference = CredentialRef::parse(kind.unwrap_or(text))
                .map_err(|problem| format!("entry {}: {problem}", index + 1))?;
            let is_folder = text.ends_with('/') && path_of(&reference).is_some();
            Ok(Allowed { reference, is_folder, is_any_client: kind.is_some() })
        };
        entries.iter().enumerate().map(parse).collect::<Result<_, _>>().map(|allowed| Self(Some(allowed)))
    }

    pub fn is_restricted(&self) -> bool {
        self.0.is_some()
    }

    /// Checks the text of a reference. It reads no file, so the result does not reveal which files exist.
    pub fn check(&self, reference: &CredentialRef) -> Result<(), &'static str> {
        self.folder(reference).map(drop)
    }

    /// Like [`Self::check`], and refuses a symbolic link that leaves its folder. Call it before each use.
    pub(crate) async fn check_file(&self, reference: &CredentialRef) -> Result<(), &'static str> {
        let (Some(folder), Some(path)) = (self.folder(reference)?, path_of(reference)) else { return Ok(()) };
        let (name, folder, path) = (format!("{folder:?} {path:?}"), folder.to_owned(), PathBuf::from(path));
        let is_inside = move || match (folder.canonicalize(), path.canonicalize()) {
            (Ok(folder), Ok(path)) => path.starts_with(folder),
            _ => false,
        };
        match FOLDER_CHECKS.run(&name, is_inside).await {
            Ok(true) => Ok(()),
            // One message for both, because a link must not reveal what exists outside.
            Ok(false) => {
                Err("the credential file is missing, or links out of its folder in azure.allowed_credentials")
            }
            Err(_) => Err("the credential file cannot be read in time; check its mount"),
        }
    }

    /// Returns the folder that allows `reference`, or `None` if it needs none.
    fn folder(&self, reference: &CredentialRef) -> Result<Option<&Path>, &'static str> {
        let Some(entries) = &self.0 else {
            return match reference {
                CredentialRef::TokenFile(_) => Err(
                    "a scope can use token-file: only if the node setting azure.allowed_credentials lists the file or its folder",
                ),
                _ => Ok(None),
            };
        };
        if entries.iter().any(|entry| entry.names(reference)) {
            return Ok(None);
        }
        let folders = entries.iter().filter_map(|entry| entry.folder_of(reference));
        let widest = folders.min_by_key(|folder| folder.as_os_str().len());
        widest
            .map(Some)
            .ok_or("the node setting azure.allowed_credentials does not allow this credential reference")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reference(text: &str) -> CredentialRef {
        CredentialRef::parse(text).unwrap()
    }

    #[test]
    fn only_listed_references_and_files_below_listed_folders_are_allowed() {
        let entries = ["file:/keys/", "token-file:/run/token", "env:DPS", "managed-identity"];
        let allowed = AllowedCredentials::parse(&entries.map(str::to_owned)).unwrap();
        for text in ["file:/keys/a", "file:/keys/a/b", "token-file:/run/token", "env:DPS", "managed-identity"]
        {
            assert_eq!(allowed.check(&reference(text)), Ok(()), "{text}");
        }
        for text in [
            "file:/keys/",
            "file:/keys/../etc/a",
            "file:/keys/a/../../etc/a",
            "file:/keys-old/a",
            "file:keys/a",
            "token-file:/keys/a",
            "token-file:/run/token/a",
            "file:/run/token",
            "env:DPS2",
            "managed-identity:00000000-0000-0000-0000-000000000001",
            "workload-identity",
        ] {
            assert!(allowed.check(&reference(text)).is_err(), "{text}");
        }
        let any = AllowedCredentials::parse(&["workload-identity:*".to_owned()]).unwrap();
        let texts = [
            "workload-identity",
            "workload-identity:00000000-0000-0000-0000-000000000001",
            "managed-identity",
        ];
        assert_eq!(texts.map(|text| any.check(&reference(text)).is_ok()), [true, true, false]);
        assert!(AllowedCredentials::parse(&[]).unwrap().check(&reference("env:DPS")).is_err());
    }

    #[test]
    fn default_allows_everything_but_token_files() {
        let check = |text| AllowedCredentials::default().check(&reference(text));
        for text in ["file:/keys/a", "env:DPS", "managed-identity", "workload-identity"] {
            assert_eq!(check(text), Ok(()), "{text}");
        }
        assert!(check("token-file:/run/token").unwrap_err().contains("azure.allowed_credentials"));
    }

    #[cfg(unix)]
    #[tokio::test]
    async fn links_must_stay_in_their_folder() {
        let dir = tempfile::tempdir().unwrap();
        let keys = dir.path().join("keys");
        std::fs::create_dir_all(keys.join("..data")).unwrap();
        for file in [keys.join("..data/dps"), dir.path().join("admin")] {
            std::fs::write(file, "text").unwrap();
        }
        for (target, link) in [("..data/dps", "dps"), ("..", "out")] {
            std::os::unix::fs::symlink(target, keys.join(link)).unwrap();
        }
        let allowed = AllowedCredentials::parse(&[format!("file:{}/", keys.display())]).unwrap();
        let check =
            async |name| allowed.check_file(&reference(&format!("file:{}/{name}", keys.display()))).await;
        assert_eq!(check("dps").await, Ok(()));
        assert!(check("out/admin").await.is_err());
        assert_eq!(check("out/admin").await, check("out/missing").await);
    }
}
