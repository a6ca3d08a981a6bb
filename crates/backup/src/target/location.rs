//! Parses the URL of a target or of one backup.

use std::fmt;
use std::path::PathBuf;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Location {
    Folder(PathBuf),
    Blob { account: String, container: String, path: String },
}

impl Location {
    /// Parses a path, a `file://` URL or an `az://` URL. Errors omit the input, which may contain a secret.
    pub fn parse(text: &str) -> Result<Self, String> {
        if ["?", "AccountKey=", "sig="].iter().any(|mark| text.contains(mark)) {
            return Err(
                "a backup location must not contain a query or a key; use a credential for the key or SAS"
                    .to_owned(),
            );
        }
        let location = match text.split_once("://") {
            None => Self::folder(text),
            Some(("file", path)) if path.starts_with('/') => Self::folder(path),
            Some(("az", rest)) => Self::blob(rest),
            Some(_) => None,
        };
        location.ok_or_else(|| {
            "invalid backup location; expected a folder, file:///PATH or az://ACCOUNT/CONTAINER[/PATH], with the account \
             and container in lower case"
                .to_owned()
        })
    }

    fn folder(path: &str) -> Option<Self> {
        Some(Self::Folder(std::path::absolute(path).ok()?.components().collect()))
    }

    fn blob(text: &str) -> Option<Self> {
        let is_name = |name: &&str| {
            !name.is_empty() && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
        };
        let mut parts = text.splitn(3, '/');
        Some(Self::Blob {
            account: parts.next().filter(is_name)?.to_owned(),
            container: parts.next().filter(is_name)?.to_owned(),
            path: object_store::path::Path::parse(parts.next().unwrap_or_default()).ok()?.into(),
        })
    }

    /// Splits off the last segment, if it can name one object.
    pub(super) fn split_object(&self) -> Option<(Self, String)> {
        match self {
            Self::Folder(path) if path.is_dir() => None,
            Self::Folder(path) => {
                Some((Self::Folder(path.parent()?.into()), path.file_name()?.to_str()?.to_owned()))
            }
            Self::Blob { account, container, path } => {
                let (parent, name) = path.rsplit_once('/').unwrap_or(("", path));
                let parent = Self::Blob {
                    account: account.clone(),
                    container: container.clone(),
                    path: parent.into(),
                };
                (!name.is_empty()).then(|| (parent, name.to_owned()))
            }
        }
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Folder(path) => write!(f, "file://{}", path.display()),
            Self::Blob { account, container, path } if path.is_empty() => {
                write!(f, "az://{account}/{container}")
            }
            Self::Blob { account, container, path } => write!(f, "az://{account}/{container}/{path}"),
        }
    }
}
