//! The variables and profiles that AWS's own clients read.

use std::{collections::BTreeMap, env, io::ErrorKind, path::PathBuf, sync::Arc};

use hyper::Uri;
use hyper_util::client::proxy::matcher::Matcher;
use star_core::{bounded, config::expand_home, security::Secret};

use super::{KeySource, SigningKey};

/// What a client needs beside the URL of its server.
#[derive(Clone, Debug)]
pub struct Access {
    /// The origin of the key that signs requests.
    pub keys: KeySource,
    /// The region of the first request. The server may name another one.
    pub region: Option<String>,
    /// A PEM file with CAs to trust beside the system's, or with the server's own certificate.
    pub ca_file: Option<PathBuf>,
    pub(super) is_virtual_hosted: bool,
    pub(super) proxies: Option<Arc<Matcher>>,
}

impl Access {
    /// Returns direct access with a fixed key, whatever the environment says.
    pub fn with_key(id: String, secret: Secret) -> Self {
        let keys = KeySource::Fixed(SigningKey { id, secret, session_token: None });
        Self { keys, region: None, ca_file: None, is_virtual_hosted: false, proxies: None }
    }
}

/// The environment, and the selected profile of the shared files. A variable overrides the profile.
pub struct AwsSettings {
    profile: BTreeMap<String, String>,
}

/// Returns the first of these variables that is set. An empty one counts as unset.
fn variable(names: &[&str]) -> Option<String> {
    names.iter().find_map(|name| env::var(name).ok().filter(|value| !value.is_empty()))
}

/// Returns the text of a shared file, which is empty if there is none.
fn read_shared_file(name: &str, default: &str) -> Result<String, String> {
    let named = variable(&[name]);
    let path = expand_home(named.as_deref().unwrap_or(default).into());
    match bounded::read_text(&path) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(String::new()),
        // A service may have no access to home directories.
        Err(error) if error.kind() == ErrorKind::PermissionDenied && named.is_none() => Ok(String::new()),
        text => text.map_err(|error| format!("cannot read {}: {error}. Repair it, or set {name}", path.display())),
    }
}

/// Returns the settings below `[title]`. One that is indented below `s3 =` gets the prefix `s3.`.
fn section(text: &str, title: &str) -> BTreeMap<String, String> {
    let mut settings = BTreeMap::new();
    let mut is_inside = false;
    let mut parent = None::<(usize, &str)>;
    for line in text.lines().filter(|line| !line.trim_start().starts_with(['#', ';'])) {
        if let Some((name, _)) = line.trim_start().strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            is_inside = name.replace('"', "").split_whitespace().eq(title.split_whitespace());
            parent = None;
        } else if let Some((name, value)) = line.split_once('=').filter(|_| is_inside) {
            let indent = name.len() - name.trim_start().len();
            parent = parent.filter(|(outer, _)| indent > *outer);
            if value.trim().is_empty() {
                parent = parent.or(Some((indent, name.trim())));
            } else {
                let prefix = parent.map_or_default(|(_, outer)| format!("{outer}."));
                settings.insert(format!("{prefix}{}", name.trim()).to_lowercase(), value.trim().to_owned());
            }
        }
    }
    settings
}

fn proxies() -> Result<Matcher, String> {
    let url = |name: &str| match variable(&[&name.to_lowercase(), name]) {
        // The message omits the URL, which may contain a password.
        Some(url)
            if !url
                .parse::<Uri>()
                .is_ok_and(|it| it.host().is_some() && matches!(it.scheme_str(), None | Some("http"))) =>
        {
            Err(format!("{name} must be http://[USER:PASSWORD@]HOST:PORT"))
        }
        url => Ok(url.unwrap_or_default()),
    };
    let exceptions = variable(&["no_proxy", "NO_PROXY"]).unwrap_or_default();
    Ok(Matcher::builder().http(url("HTTP_PROXY")?).https(url("HTTPS_PROXY")?).no(exceptions).build_lossy())
}

impl AwsSettings {
    /// Reads the profile of `AWS_PROFILE`, or else the default one. An error says what to do, and has no secret.
    pub fn load() -> Result<Self, String> {
        let name = variable(&["AWS_PROFILE", "AWS_DEFAULT_PROFILE"]).unwrap_or_else(|| "default".to_owned());
        let config = read_shared_file("AWS_CONFIG_FILE", "~/.aws/config")?;
        let mut profile = if name == "default" { section(&config, &name) } else { BTreeMap::new() };
        profile.extend(section(&config, &format!("profile {name}")));
        profile.extend(section(&read_shared_file("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials")?, &name));
        if profile.is_empty() && name != "default" {
            return Err(format!(
                "neither ~/.aws/config nor ~/.aws/credentials has the profile {name:?}. Check AWS_PROFILE"
            ));
        }
        if let Some(services) = profile.get("services") {
            profile.extend(section(&config, &format!("services {services}")));
        }
        Ok(Self { profile })
    }

    fn get(&self, variables: &[&str], setting: &str) -> Option<String> {
        variable(variables).or_else(|| self.profile.get(setting).cloned())
    }

    fn region(&self) -> Option<String> {
        self.get(&["AWS_REGION", "AWS_DEFAULT_REGION"], "region")
    }

    /// Returns the URL of a service such as `s3`, which is Amazon's unless another one is set.
    pub fn endpoint_url(&self, service: &str) -> String {
        let own = format!("AWS_ENDPOINT_URL_{}", service.to_uppercase());
        let url = self.get(&[&own, "AWS_ENDPOINT_URL"], &format!("{service}.endpoint_url"));
        url.or_else(|| self.get(&[], "endpoint_url")).unwrap_or_else(|| {
            format!("https://{service}.{}.amazonaws.com", self.region().as_deref().unwrap_or(super::DEFAULT_REGION))
        })
    }

    /// Returns the access to the server at `url`. `key` overrides every other key. It sends no request.
    pub fn access(&self, url: &str, key: Option<SigningKey>) -> Result<Access, String> {
        let is_virtual_hosted = match self.get(&["AWS_S3_ADDRESSING_STYLE"], "s3.addressing_style").as_deref() {
            None | Some("auto" | "path") => false,
            Some("virtual") => true,
            Some(other) => return Err(format!("the addressing style must be auto, path or virtual, not {other:?}")),
        };
        Ok(Access {
            keys: key.map_or_else(|| self.key_source(url), |key| Ok(KeySource::Fixed(key)))?,
            region: self.region(),
            ca_file: self.get(&["AWS_CA_BUNDLE"], "ca_bundle").map(|path| expand_home(path.into())),
            is_virtual_hosted,
            proxies: Some(Arc::new(proxies()?)),
        })
    }

    fn key_source(&self, url: &str) -> Result<KeySource, String> {
        let in_profile = |name: &str| self.get(&[], &name.to_lowercase());
        if let Some(source) = fixed_key(|name| variable(&[name]))? {
            return Ok(source);
        }
        if let Some(token_file) = self.get(&["AWS_WEB_IDENTITY_TOKEN_FILE"], "web_identity_token_file") {
            return Ok(KeySource::WebIdentity {
                url: self.endpoint_url("sts"),
                token_file: expand_home(token_file.into()),
                role: self.get(&["AWS_ROLE_ARN"], "role_arn").ok_or("a web identity also needs AWS_ROLE_ARN")?,
                session: self.get(&["AWS_ROLE_SESSION_NAME"], "role_session_name").unwrap_or_else(|| "star".to_owned()),
            });
        }
        // Any later source would be another identity than the profile's.
        if let Some(name) =
            ["role_arn", "sso_role_name", "login_session"].into_iter().find(|it| in_profile(it).is_some())
        {
            return Err(format!(
                "Star cannot use a profile with {name}. Use another one with \
                 `credential_process = aws configure export-credentials --profile NAME`"
            ));
        }
        if let Some(source) =
            fixed_key(in_profile)?.or_else(|| in_profile("credential_process").map(KeySource::Process))
        {
            return Ok(source);
        }
        let relative =
            variable(&["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"]).map(|path| format!("http://169.254.170.2{path}"));
        if let Some(url) = relative.or_else(|| variable(&["AWS_CONTAINER_CREDENTIALS_FULL_URI"])) {
            return Ok(KeySource::Container {
                url,
                token: variable(&["AWS_CONTAINER_AUTHORIZATION_TOKEN"]).map(Secret::new),
                token_file: variable(&["AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"]).map(PathBuf::from),
            });
        }
        let named = self.get(&["AWS_EC2_METADATA_SERVICE_ENDPOINT"], "ec2_metadata_service_endpoint");
        let is_disabled =
            variable(&["AWS_EC2_METADATA_DISABLED"]).is_some_and(|value| value.eq_ignore_ascii_case("true"));
        metadata_service(url, named).filter(|_| !is_disabled).map(KeySource::Instance).ok_or_else(|| {
            "there is no key for the S3 server. Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE"
                .to_owned()
        })
    }
}

fn fixed_key(get: impl Fn(&str) -> Option<String>) -> Result<Option<KeySource>, String> {
    let session_token = get("AWS_SESSION_TOKEN").map(Secret::new);
    match (get("AWS_ACCESS_KEY_ID"), get("AWS_SECRET_ACCESS_KEY").map(Secret::new)) {
        (Some(id), Some(secret)) => Ok(Some(KeySource::Fixed(SigningKey { id, secret, session_token }))),
        (None, None) => Ok(None),
        _ => Err("the S3 server's key needs both AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY".to_owned()),
    }
}

/// Returns the metadata service that may have a key for `server`. Only Amazon knows the keys of an EC2 instance.
fn metadata_service(server: &str, named: Option<String>) -> Option<String> {
    let authority = server.split('/').nth(2).unwrap_or_default();
    named.or_else(|| authority.ends_with(".amazonaws.com").then(|| "http://169.254.169.254".to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_amazon_implies_the_metadata_service() {
        for (server, expected) in [
            ("https://s3.eu-west-1.amazonaws.com/b/a b", true),
            ("https://s3.amazonaws.com", true),
            ("http://127.0.0.1/b.amazonaws.com", false),
            ("https://s3.amazonaws.com.example.com/b", false),
        ] {
            assert_eq!(metadata_service(server, None).is_some(), expected, "{server}");
        }
    }

    #[test]
    fn a_section_has_only_its_own_settings() {
        let text = "[profile a]\nx = 1\n[ profile  b ] # c\r\n# x = 2\n  S3 =\n    style = v\n  key=a=b \r\n[b]\nx = 3";
        let found: Vec<_> = section(text, "profile b").iter().map(|(name, value)| format!("{name} {value}")).collect();
        assert_eq!(found, ["key a=b", "s3.style v"]);
    }
}
