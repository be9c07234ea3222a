//! Adds, lists, describes, revokes and saves client keys.

use std::{
    io::Write,
    path::{Path, PathBuf},
};

use clap::Args;
use serde_json::json;
use star_core::{
    Clock,
    config::GroupAccess,
    durable_file,
    security::{KeyFile, KeyRecord, Keyring, Rights},
};

use super::{
    Expires, Grant, RightsArgs,
    admin::{Admin, check_name, read_small, security},
    credentials,
    denies::Denies,
    import, report,
};
use crate::{atomic_file::AtomicFile, commands::s3, error::CliError, output};

#[derive(Debug, Args)]
pub(super) struct AddArgs {
    /// A name for the key
    name: String,
    #[command(flatten)]
    rights: RightsArgs,
    /// Refuse the key from this time: a duration such as 90d, a date in UTC, or an RFC 3339 time [default: never]
    #[arg(long, value_name = "TIME", value_parser = Expires::parse)]
    expires: Option<Expires>,
    /// Take the id and the secret from this file, or from stdin for `-`, instead of generating them
    #[arg(long, value_name = "FILE")]
    credentials: Option<PathBuf>,
    /// Accept the secret of --credentials although it was revoked or replaced
    #[arg(long, requires = "credentials")]
    allow_revoked: bool,
    /// The key file; `-` is stdout [default: NAME.key]
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
}

/// A file that only its owner can read, or stdout for `-`. It is opened before the cluster is changed.
pub(super) struct PrivateOutput {
    path: PathBuf,
    /// `None` for stdout.
    file: Option<AtomicFile>,
}

impl PrivateOutput {
    /// An existing file is replaced only if `may_replace` accepts its content.
    pub(super) fn open(path: &Path, may_replace: impl Fn(&[u8]) -> bool) -> Result<Self, CliError> {
        if path == Path::new("-") {
            return Ok(Self { path: path.to_owned(), file: None });
        }
        if path.is_file() && !may_replace(&read_small(path)?) {
            let why = format!("{} exists, and has other content", path.display());
            return Err(CliError::usage(why).hint("remove it, or choose another file"));
        }
        let create = || {
            let file = AtomicFile::create_with_mode(path, 0o600)?;
            if file.is_regular() {
                file.file().set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o600))?;
            }
            std::io::Result::Ok(file)
        };
        let file = create().map_err(|error| CliError::usage(format!("cannot write {}: {error}", path.display())))?;
        Ok(Self { path: path.to_owned(), file: Some(file) })
    }

    /// Writes the content. Unless that goes to stdout, it then prints the command's result.
    fn finish(
        self,
        admin: &Admin<'_>,
        content: &[u8],
        mut fields: serde_json::Value,
        text: &str,
    ) -> Result<(), CliError> {
        let Self { path, file } = self;
        let content = [content, b"\n"].concat();
        let Some(file) = file else { return Ok(std::io::stdout().write_all(&content)?) };
        let written = file.finish_with(&content);
        written.map_err(|error| CliError::new(format!("cannot write {}: {error}", path.display())))?;
        fields["file"] = path.to_string_lossy().into();
        report(admin.global, fields, &format!("{text} {}", path.display()))
    }
}

pub(super) fn key_file_path(name: &str, output: Option<&Path>) -> PathBuf {
    output.map_or_else(|| format!("{name}.key").into(), Path::to_owned)
}

pub(super) fn find<'a>(keyring: &'a Keyring, name: &str) -> Result<&'a KeyRecord, CliError> {
    let found = keyring.keys.iter().find(|key| key.name == name || key.id == name);
    found.ok_or_else(|| CliError::new(format!("there is no key {name:?}")).hint("`star keys list` shows the keys"))
}

/// Returns the present form of a key that was read earlier.
pub(super) fn find_mut<'a>(keyring: &'a mut Keyring, key: &KeyRecord) -> Result<&'a mut KeyRecord, CliError> {
    let found = keyring.keys.iter_mut().find(|present| present.id == key.id);
    found.ok_or_else(|| CliError::new(format!("the key {:?} has just been revoked", key.name)))
}

pub(super) async fn add(admin: &Admin<'_>, args: &AddArgs) -> Result<(), CliError> {
    let name = &args.name;
    let credentials = args.credentials.as_deref().map(credentials::read).transpose()?;
    let Some(Grant { rights, policies }) = args.rights.load()? else {
        return Err(CliError::usage("a key without rights is of no use")
            .hint("add --read PREFIX, --write PREFIX, --add PREFIX, --policy FILE or --admin"));
    };
    let key = KeyRecord::generate(name, rights).and_then(|key| match credentials {
        Some((id, secret)) => key.with_credentials(id, secret),
        None => Ok(key),
    });
    let mut key = key.map_err(|error| CliError::usage(error.to_string()))?;
    key.policies = policies;
    key.expires_ms = args.expires.and_then(|expires| expires.0);
    check_name(&admin.read().await?.1, &key)?;
    let file = PrivateOutput::open(&key_file_path(name, args.output.as_deref()), |_| false)?;
    let keyring = admin.insert(&key, args.allow_revoked).await?;
    let again = format!("the key exists. `star keys file {name}` writes its file");
    write_key_file(admin, &key, file, "added the key, and wrote").await.map_err(|error| error.hint(again))?;
    if let Some(expires_ms) = key.expires_ms {
        output::note(format!("it works until {}", output::time(expires_ms)));
    }
    warn_of_rights(admin, &keyring, &key);
    Ok(())
}

/// Names the ways in which a key's new rights may not mean what they seem to.
pub(super) fn warn_of_rights(admin: &Admin<'_>, keyring: &Keyring, key: &KeyRecord) {
    if !key.policies.is_empty() {
        output::note("a key with a policy works only through S3 gateways");
    }
    for prefix in key.rights.spanning_prefixes() {
        output::note(format!("the key has a right on every bucket whose name begins with {prefix:?}"));
    }
    // An unset variable in a script looks the same.
    if key.rights.prefixes().any(String::is_empty) {
        output::note("the empty prefix covers every object");
    }
    if admin.config.store.group != GroupAccess::None && !key.rights.may_read("") {
        output::note(
            "warning: [store] group is set. Users of that group can read every object in a server's mapped store, with any key or none",
        );
    }
    if keyring.is_required != Some(true) {
        output::note("keys are not required until `star keys require`");
    }
}

pub(super) async fn write_again(admin: &Admin<'_>, name: &str, output: Option<&Path>) -> Result<(), CliError> {
    let keyring = admin.read().await?.1;
    let key = find(&keyring, name)?;
    let is_same_key = |bytes: &[u8]| KeyFile::parse(bytes).is_ok_and(|file| file.id == key.id);
    write_key_file(admin, key, PrivateOutput::open(&key_file_path(&key.name, output), is_same_key)?, "wrote").await
}

pub(super) async fn write_key_file(
    admin: &Admin<'_>,
    key: &KeyRecord,
    file: PrivateOutput,
    text: &str,
) -> Result<(), CliError> {
    let content = serde_json::to_vec_pretty(&admin.key_file(key).await?)?;
    file.finish(admin, &content, json!({"name": key.name, "id": key.id, "expires_ms": key.expires_ms}), text)?;
    if is_expired(key) {
        output::note(format!("warning: the key has expired. `star keys edit {} --expires TIME` renews it", key.name));
    }
    Ok(())
}

pub(super) fn is_expired(key: &KeyRecord) -> bool {
    !key.accepts(&key.secret, Clock.unix_ms())
}

/// Describes a key's rights or policies, and its expiry, in one line without a secret.
pub(crate) fn describe_key(key: &KeyRecord) -> String {
    let verb = if is_expired(key) { "expired" } else { "expires" };
    let expiry = key.expires_ms.map(|expires_ms| format!("; {verb} {}", output::time(expires_ms)));
    format!("{}{}", describe_access(key), expiry.unwrap_or_default())
}

/// Describes a key's rights or policies.
fn describe_access(key: &KeyRecord) -> String {
    if !key.policies.is_empty() {
        let policies: Vec<_> = key.policies.iter().map(|policy| star_s3::key_policy::describe(policy)).collect();
        return policies.join(", limited by ");
    }
    if key.rights == Rights::default() { "no rights".to_owned() } else { describe(&key.rights) }
}

fn describe(rights: &Rights) -> String {
    let rule = |verb: &'static str| {
        move |prefix: &String| {
            if prefix.is_empty() { format!("{verb} everything") } else { format!("{verb} {prefix:?}") }
        }
    };
    let rights = rights.spelled();
    let rules = rights.by_name().into_iter().flat_map(|(verb, prefixes)| prefixes.iter().map(rule(verb)));
    rights.admin.then(|| "admin".to_owned()).into_iter().chain(rules).collect::<Vec<_>>().join(", ")
}

pub(super) async fn revoke(admin: &Admin<'_>, name: &str) -> Result<(), CliError> {
    let key = find(&admin.read().await?.1, name)?.clone();
    let keyring = admin.remove(&key.id).await?;
    if keyring.is_required != Some(true) {
        output::note(
            "warning: keys are not required until `star keys require`, so that client may still connect without one",
        );
    }
    let denies = Denies::find(admin, &keyring, |id| *id == key.id).await;
    denies.warn(Some(&key.id));
    let fields = denies.extend_json(json!({"name": key.name, "id": key.id}));
    report(admin.global, fields, &format!("revoked the key {}", key.name))
}

pub(super) async fn revoke_all(admin: &Admin<'_>) -> Result<(), CliError> {
    // With a wrong folder, this would replace the list by one that no server can read.
    let servers = admin.servers().await;
    if !servers.iter().filter_map(security).any(|status| status.folder == admin.certificates.folder) {
        return Err(
            CliError::new("no running server has this key folder").hint("copy it to the servers, and restart them")
        );
    }
    let generated = s3::generated_key(&admin.folder)?;
    loop {
        let (revision, document) = admin.document().await?;
        document.as_deref().map(Keyring::check_format).transpose()?;
        let old = document.as_ref().and_then(|bytes| Keyring::decrypt(bytes, &admin.contents.secret).ok());
        let is_required = document.is_some_and(|bytes| Keyring::claims_required(&bytes)).then_some(true);
        let mut empty = Keyring { is_required, ..old.unwrap_or_default() };
        empty.keys.extend(generated.iter().map(|(key, _)| key.clone()));
        empty.revoked.record(&std::mem::take(&mut empty.keys), &[]);
        if admin.write(revision, &empty).await? {
            if let Some((_, file)) = &generated {
                std::fs::remove_file(file)?;
                durable_file::sync_parent(file)?;
                output::note(
                    "the gateway's generated key is revoked too. Restart the gateway, which then generates another",
                );
            }
            output::note(
                "a gateway's admin key from STAR_S3_SECRET_KEY or AWS_SECRET_ACCESS_KEY stays until you change it there",
            );
            let denies = Denies::find(admin, &empty, |_| true).await;
            denies.warn(None);
            return report(admin.global, denies.extend_json(json!({})), "revoked all keys");
        }
    }
}

pub(super) async fn export(admin: &Admin<'_>, path: &Path) -> Result<(), CliError> {
    let keyring = admin.read().await?.1;
    let secret = &admin.contents.secret;
    // A key that has vanished without a revocation may be the result of a loss, and the file its last copy.
    let is_known =
        |old: &KeyRecord| keyring.keys.iter().any(|key| key.id == old.id) || keyring.revoked.contains(&old.secret);
    let may_replace = |bytes: &[u8]| {
        let old = Keyring::decrypt(bytes, secret);
        old.is_ok_and(|old| old.keys.iter().all(|key| is_known(key) && !keyring.keys.is_empty()))
    };
    let file = PrivateOutput::open(path, may_replace)?;
    let count = keyring.keys.len();
    file.finish(
        admin,
        &keyring.encrypt(secret),
        json!({"keys": count}),
        &format!("saved {} in", import::counted(count)),
    )
}

// `star keys list`: the client keys, with their rights, their expiry and the last use of each secret.

pub(super) async fn list(admin: &Admin<'_>) -> Result<(), CliError> {
    let mut keyring = admin.read().await?.1;
    keyring.keys.sort_by(|one, other| one.name.cmp(&other.name));
    let uses = admin.last_uses().await?;
    if admin.global.json {
        for key in &keyring.keys {
            let mut fields = import::json(key);
            fields["last_used_ms"] = uses.get(&key.id, &key.secret).into();
            if let Some(old) = &key.old_secret {
                fields["old_secret"]["last_used_ms"] = uses.get(&key.id, &old.secret).into();
            }
            output::json_line(&fields)?;
        }
        return Ok(());
    }
    let mut table = output::table(&["name", "id", "created", "expires", "last used", "rights"], &[]);
    for key in &keyring.keys {
        for (secret, expires_ms) in key.secrets() {
            let expires = describe_expiry(expires_ms);
            let last_use = describe_use(uses.get(&key.id, secret));
            table.add_row(if *secret == key.secret {
                let rights = output::printable(&describe_access(key));
                [key.name.clone(), key.id.clone(), output::time(key.created_ms), expires, last_use, rights]
            } else {
                [key.name.clone(), "(old secret)".to_owned(), String::new(), expires, last_use, String::new()]
            });
        }
    }
    output::line(if keyring.keys.is_empty() { "no client keys".to_owned() } else { table.to_string() })?;
    let is_required = keyring.is_required == Some(true);
    Ok(output::line(if is_required { "keys are required" } else { "keys are not required: the cluster is open" })?)
}

fn describe_expiry(expires_ms: Option<u64>) -> String {
    match expires_ms {
        None => "never".to_owned(),
        Some(time_ms) if time_ms <= Clock.unix_ms() => format!("expired {}", output::time(time_ms)),
        Some(time_ms) => output::time(time_ms),
    }
}

pub(super) fn describe_use(used_ms: Option<u64>) -> String {
    used_ms.map_or_else(|| "none recorded".to_owned(), output::time)
}
