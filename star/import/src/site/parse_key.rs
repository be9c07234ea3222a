//! Parses a table `[keys.NAME]`, and reads its secrets.

use star_core::security::{KeyFile, KeyRecord, OldSecret, Rights, Secret};

use super::{
    Inputs, Result, policy,
    reader::{Node, Table},
};

const RIGHTS: [&str; 7] = ["read", "write", "add", "put", "delete", "manage", "admin"];
const POLICY: [&str; 2] = ["policy", "policy_file"];
const SECRET: [&str; 3] = ["secret_file", "secret_env", "key_file"];
const OLD_SECRET: [&str; 3] = ["old_secret", "old_secret_file", "old_secret_env"];
const OTHERS: [&str; 3] = ["id", "expires", "old_secret_expires"];

/// What the file says about a setting that a key may lack.
#[derive(Clone, Copy, Debug)]
pub(super) enum Wanted<T> {
    Omitted,
    Removed,
    Set(T),
}

impl Wanted<u64> {
    fn time(node: Option<Node<'_>>) -> Result<Self> {
        match node {
            None => Ok(Self::Omitted),
            Some(node) if node.is_false() => Ok(Self::Removed),
            Some(node) => node.time_ms().map(Self::Set),
        }
    }

    pub(super) fn resolve(self, present: Option<u64>) -> Option<u64> {
        match self {
            Self::Omitted => present,
            Self::Removed => None,
            Self::Set(ms) => Some(ms),
        }
    }
}

/// A key in the file.
#[derive(Debug)]
pub(super) struct WantedKey {
    pub(super) line: usize,
    /// Its name, its rights as they are written, and its policies. The id and the secret are random unless the file has them.
    pub(super) record: KeyRecord,
    pub(super) has_id: bool,
    pub(super) has_secret: bool,
    /// Where it is written if its secret is generated.
    pub(super) key_file: String,
    pub(super) expires: Wanted<u64>,
    /// `Set(None)` stands for the secret before the newest one, whichever that is.
    pub(super) old_secret: Wanted<Option<Secret>>,
    pub(super) old_secret_expires: Wanted<u64>,
}

impl WantedKey {
    pub(super) fn parse(node: Node<'_>, inputs: &dyn Inputs) -> Result<Self> {
        let is_inline = |entry: &Node<'_>| {
            ["secret", "secret_key"].contains(&entry.name) || entry.name == "old_secret" && !entry.value.is_bool()
        };
        if let Some(inline) = node.entries()?.into_iter().find(is_inline) {
            let name = inline.name.trim_end_matches("_key");
            return Err(inline.error(format!("a secret must not be in this file. Use {name}_file or {name}_env")));
        }
        let table = node.table(&[&RIGHTS[..], &POLICY, &SECRET, &OLD_SECRET, &OTHERS].concat())?;
        let mut record = KeyRecord::generate(node.name, rights(&table)?).map_err(|why| node.error(why.to_string()))?;
        record.policies = policies(&table, inputs)?;
        // A file that ends early must not take a key's rights away.
        if record.policies.is_empty() && RIGHTS.iter().all(|name| table.get(name).is_none()) {
            return Err(node.error(format!("the key {} needs {}, or a policy", node.name, RIGHTS.join(", "))));
        }
        record.check().map_err(|why| node.error(why.to_string()))?;

        let mut id = table.get("id").map(|node| node.text().map(|id| (node, id.to_owned()))).transpose()?;
        let source = table.one_of(&SECRET)?.filter(|source| source.name != "key_file");
        if let Some(source) = source {
            let (own_id, secret) = read_secret(source, inputs)?;
            match (&id, own_id) {
                (None, None) => return Err(source.invalid("the key also needs its id")),
                (None, Some(own_id)) => id = Some((source, own_id)),
                (Some((_, id)), Some(own_id)) if *id != own_id => {
                    return Err(source.invalid(format_args!("that key file has another id, {own_id:?}")));
                }
                _ => {}
            }
            record.secret = secret;
            record.check().map_err(|why| source.invalid(why))?;
        }
        if let Some((node, id)) = &id {
            record.id.clone_from(id);
            record.check().map_err(|why| node.error(why.to_string()))?;
        }

        let old_secret_expires = Wanted::time(table.get("old_secret_expires"))?;
        let old_secret = match table.one_of(&OLD_SECRET)? {
            None if matches!(old_secret_expires, Wanted::Set(_)) => Wanted::Set(None),
            None => Wanted::Omitted,
            Some(node) if node.is_false() => Wanted::Removed,
            Some(node) if node.name == "old_secret" => Wanted::Set(None),
            Some(node) => {
                let (_, secret) = read_secret(node, inputs)?;
                let mut with_both = record.clone();
                with_both.old_secret = Some(OldSecret::new(secret.clone(), None));
                with_both.check().map_err(|why| node.invalid(why))?;
                Wanted::Set(Some(secret))
            }
        };
        let key_file = table.get("key_file").map(Node::text).transpose()?;
        Ok(Self {
            line: node.line,
            record,
            has_id: id.is_some(),
            has_secret: source.is_some(),
            key_file: key_file.map_or_else(|| format!("{}.key", node.name), str::to_owned),
            expires: Wanted::time(table.get("expires"))?,
            old_secret,
            old_secret_expires,
        })
    }
}

fn rights(table: &Table<'_>) -> Result<Rights> {
    let prefixes = |name| table.get(name).map_or(Ok(Vec::new()), Node::texts);
    let rights = Rights {
        read: prefixes("read")?,
        write: prefixes("write")?,
        add: prefixes("add")?,
        put: prefixes("put")?,
        delete: prefixes("delete")?,
        manage: prefixes("manage")?,
        admin: table.get("admin").map_or(Ok(false), Node::flag)?,
    };
    Ok(rights)
}

fn policies(table: &Table<'_>, inputs: &dyn Inputs) -> Result<Vec<String>> {
    let normalize = |node: Node<'_>| {
        star_s3::key_policy::normalize(&policy::read(node, inputs)?).map_err(|error| node.error(error.message()))
    };
    table.one_of(&POLICY)?.filter(|node| !node.is_false()).into_iter().flat_map(Node::items).map(normalize).collect()
}

/// Returns the secret of a file or a variable, and the id too if that holds a key file.
fn read_secret(source: Node<'_>, inputs: &dyn Inputs) -> Result<(Option<String>, Secret)> {
    let text = source.secret_text(inputs)?;
    Ok(KeyFile::parse(text.as_bytes())
        .map_or_else(|_| (None, Secret::new(text.trim())), |file| (Some(file.id), file.secret)))
}
