//! Reads the result of `mc admin cluster iam export`.

use std::{
    borrow::Cow,
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Cursor, Read},
    path::Path,
};

use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;
use star_core::{bounded, security::Secret};
use zip::{ZipArchive, result::ZipError};

use super::{
    Account,
    accounts::{self, has_claim},
};

/// The limit for the archive, and for each file in it.
const BYTES_MAX: usize = 16 << 20;
/// Bounds the time of the translation. The keys' document has space for fewer.
const ACCOUNTS_MAX: usize = 10_000;
/// The limit of JSON values in all files together.
const VALUES_MAX: usize = 1_000_000;
/// The limit of records in the archive's directory. An export has about ten.
const ZIP_RECORDS_MAX: usize = 1000;
/// The folder of the files. The first releases with an export had none.
const FOLDER: &str = "iam-assets";
const USERS: &str = "users.json";
const SERVICE_ACCOUNTS: &str = "svcaccts.json";

/// Why an export cannot be read. Its text never quotes the files.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ExportError(String);

impl From<io::Error> for ExportError {
    fn from(error: io::Error) -> Self {
        Self(error.to_string())
    }
}

/// The users, groups, service accounts and policies of a `MinIO`.
#[derive(Debug)]
pub struct Export {
    /// Not parsed yet, so that a policy of a newer release affects only its users.
    pub(super) policies: BTreeMap<String, Value>,
    pub(super) users: BTreeMap<String, User>,
    pub(super) groups: BTreeMap<String, Group>,
    pub(super) service_accounts: BTreeMap<String, ServiceAccount>,
    pub(super) user_mappings: BTreeMap<String, Mapping>,
    pub(super) group_mappings: BTreeMap<String, Mapping>,
    /// For the users of LDAP and `OpenID`.
    pub(super) external_mappings: BTreeMap<String, Mapping>,
    /// For the groups of LDAP, in exports before April 2024.
    pub(super) external_group_mappings: BTreeMap<String, Mapping>,
    pub(super) uses_ldap: bool,
}

#[derive(Debug, Default, Deserialize)]
pub(super) struct Status(String);

impl Status {
    pub(super) fn is_enabled(&self) -> bool {
        matches!(self.0.as_str(), "" | "on" | "enabled")
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct User {
    pub(super) secret_key: Option<Secret>,
    #[serde(default)]
    pub(super) status: Status,
}

#[derive(Debug, Deserialize)]
pub(super) struct Group {
    #[serde(default)]
    pub(super) status: Status,
    pub(super) members: Option<Vec<String>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ServiceAccount {
    pub(super) parent: String,
    pub(super) secret_key: Option<Secret>,
    pub(super) groups: Option<Vec<String>>,
    pub(super) claims: Option<BTreeMap<String, Value>>,
    pub(super) session_policy: Option<Value>,
    #[serde(default)]
    pub(super) status: Status,
    pub(super) name: Option<String>,
    /// Exports before April 2024 lack it.
    pub(super) expiration: Option<String>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Mapping {
    policy: String,
}

impl Mapping {
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.policy.split(',').map(str::trim).filter(|name| !name.is_empty())
    }
}

impl Export {
    /// Reads the archive, or the directory into which it was unpacked. `-` is stdin.
    pub fn read(path: &Path) -> Result<Self, ExportError> {
        if path == Path::new("-") {
            Self::from_zip(io::stdin().lock())
        } else if path.is_dir() {
            Self::from_directory(path)
        } else {
            Self::from_zip(File::open(path)?)
        }
    }

    /// Reads the archive. Its files may be in any one folder.
    pub fn from_zip(mut source: impl Read) -> Result<Self, ExportError> {
        // A wrong file may be endless.
        let mut start = Vec::new();
        source.by_ref().take(2).read_to_end(&mut start)?;
        if start != b"PK" {
            return Err(ExportError("it is no zip archive".to_owned()));
        }
        let bytes = bounded::read(start.as_slice().chain(source), BYTES_MAX)?;
        // The library allocates for each entry, and tries each end of a directory that it finds.
        let is_record = |start: &&[u8]| matches!(start, [b'P', b'K', 1, 2] | [b'P', b'K', 5 | 6, 6 | 7]);
        if bytes.windows(4).filter(is_record).count() > ZIP_RECORDS_MAX {
            return Err(ExportError(format!("it has more than {ZIP_RECORDS_MAX} entries")));
        }
        let damaged =
            |error: ZipError| ExportError(format!("the archive is damaged, incomplete or encrypted: {error}"));
        let mut archive = ZipArchive::new(Cursor::new(bytes)).map_err(damaged)?;
        let is_folder = |folder: &&str| folder.is_empty() || folder.ends_with(['/', '\\']);
        let names = archive.file_names().collect::<Result<Vec<_>, _>>().map_err(damaged)?;
        let folders = names.iter().filter_map(|name| name.strip_suffix(USERS)).filter(is_folder);
        let folder = only_one(folders.map(str::to_owned))?;
        Self::from_files(|name| match archive.by_name(&format!("{folder}{name}")) {
            Ok(file) => read_bounded(file, name).map(Some),
            Err(ZipError::FileNotFound) => Ok(None),
            Err(error) => Err(damaged(error)),
        })
    }

    fn from_directory(path: &Path) -> Result<Self, ExportError> {
        let mut folders = vec![path.to_owned()];
        for entry in fs::read_dir(path)? {
            let child = entry?.path();
            folders.extend([child.join(FOLDER), child]);
        }
        let folder = only_one(folders.into_iter().filter(|folder| folder.join(USERS).is_file()))?;
        Self::from_files(|name| {
            let path = folder.join(name);
            if path.is_file() { read_bounded(File::open(path)?, name).map(Some) } else { Ok(None) }
        })
    }

    /// Parses the files. `read` gets a name such as `users.json`, and returns `None` if that file is missing.
    pub fn from_files(mut read: impl FnMut(&str) -> Result<Option<Vec<u8>>, ExportError>) -> Result<Self, ExportError> {
        let mut values = 0;
        let mut accounts = 0;
        let mut read = |name: &str| {
            let bytes = read(name)?;
            let has_accounts = [USERS, SERVICE_ACCOUNTS].contains(&name);
            // A file without a field has no entry, and builds nothing.
            let text = bytes.as_deref().filter(|text| text.contains(&b':')).unwrap_or_default();
            for depth in bounded::json::depths(decode(text, name)?.as_bytes()) {
                values += 1;
                accounts += usize::from(has_accounts && depth == 1);
                if accounts > ACCOUNTS_MAX {
                    return Err(ExportError(format!("it has more than {ACCOUNTS_MAX} users and service accounts")));
                }
                if values > VALUES_MAX {
                    return Err(ExportError(format!("its files have more than {VALUES_MAX} JSON values")));
                }
            }
            Ok(bytes)
        };
        // Without any of these, a key could lose a `Deny`.
        let mut export = Self {
            policies: required(&mut read, "policies.json")?,
            users: required(&mut read, USERS)?,
            groups: required(&mut read, "groups.json")?,
            service_accounts: required(&mut read, SERVICE_ACCOUNTS)?,
            user_mappings: required(&mut read, "user_mappings.json")?,
            group_mappings: required(&mut read, "group_mappings.json")?,
            external_mappings: required(&mut read, "stsuser_mappings.json")?,
            external_group_mappings: optional(&mut read, "stsgroup_mappings.json")?.unwrap_or_default(),
            uses_ldap: false,
        };
        export.uses_ldap = export.shows_ldap();
        Ok(export)
    }

    /// Translates all accounts. `root` is the name of `MinIO`'s root user, which the export lacks. Disabled accounts expire at `now_ms`.
    ///
    /// With LDAP, `MinIO` refuses its own users and their service accounts, but still exports them. Those are skipped.
    pub fn translate(&self, root: Option<&str>, now_ms: u64) -> Vec<Account> {
        accounts::translate(self, root, now_ms)
    }

    /// Returns whether the export has traces of LDAP: a service account of its users, or a policy for a distinguished name.
    fn shows_ldap(&self) -> bool {
        // The name of an OpenID user is in base64, where `=` can only be the end.
        let is_distinguished = |name: &String| {
            let is_pair = |part: &str| part.split_once('=').is_some_and(|(_, it)| !it.trim_matches('=').is_empty());
            name.split(',').any(is_pair) && !self.users.contains_key(name) && !self.groups.contains_key(name)
        };
        let mappings = [&self.external_mappings, &self.external_group_mappings, &self.group_mappings];
        mappings.into_iter().flat_map(BTreeMap::keys).any(is_distinguished)
            || self.service_accounts.values().any(|service| has_claim(service, "ldapUser"))
    }

    /// Treats the traces of LDAP as remains, which `MinIO` keeps after LDAP is turned off.
    pub fn ignore_ldap(&mut self) {
        self.uses_ldap = false;
    }

    /// Returns how many users of LDAP or `OpenID` have policies. They have no secret, so they get no key.
    pub fn external_users(&self) -> usize {
        self.external_mappings.len()
    }
}

fn only_one<T>(mut folders: impl Iterator<Item = T>) -> Result<T, ExportError> {
    let first = folders.next().ok_or_else(|| ExportError(format!("it has no {FOLDER}/{USERS}")))?;
    if folders.next().is_some() {
        return Err(ExportError(format!("it has several files named {USERS}")));
    }
    Ok(first)
}

fn read_bounded(source: impl Read, name: &str) -> Result<Vec<u8>, ExportError> {
    bounded::read(source, BYTES_MAX).map_err(|error| ExportError(format!("{name} is unreadable: {error}")))
}

fn decode<'a>(bytes: &'a [u8], name: &str) -> Result<Cow<'a, str>, ExportError> {
    star_core::text::decode_exact(bytes).map_err(|error| ExportError(format!("{name} is unreadable: {error}")))
}

fn optional<T: DeserializeOwned>(
    read: &mut impl FnMut(&str) -> Result<Option<Vec<u8>>, ExportError>,
    name: &str,
) -> Result<Option<BTreeMap<String, T>>, ExportError> {
    let Some(bytes) = read(name)? else { return Ok(None) };
    let text = decode(&bytes, name)?;
    match serde_json::from_str::<Option<BTreeMap<String, T>>>(&text) {
        Ok(entries) => Ok(Some(entries.unwrap_or_default())),
        // The error's own text may quote a secret.
        Err(error) => {
            Err(ExportError(format!("{name} is not valid at line {}, column {}", error.line(), error.column())))
        }
    }
}

fn required<T: DeserializeOwned>(
    read: &mut impl FnMut(&str) -> Result<Option<Vec<u8>>, ExportError>,
    name: &str,
) -> Result<BTreeMap<String, T>, ExportError> {
    optional(read, name)?.ok_or_else(|| ExportError(format!("it lacks {name}")))
}
