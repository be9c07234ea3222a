//! The section `[admin]`: the HTTP port for metrics, health checks and the web console.

use serde::{Deserialize, Serialize};

use super::check::Fault;
use crate::server::listen::split;

/// `[admin]`: the HTTP port for metrics, health checks and the web console.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AdminConfig {
    /// The address: `HOST:PORT`, `HOST`, `:PORT`, `PORT`, `off`, or empty for loopback with the default port.
    pub listen: String,
    /// Whether the port serves the web console.
    pub console: bool,
    /// The DNS names at which browsers may open the console, besides `localhost`.
    pub hosts: Vec<String>,
    /// Whether requests are counted and timed.
    pub request_metrics: bool,
}

impl Default for AdminConfig {
    fn default() -> Self {
        Self { listen: String::new(), console: true, hosts: Vec::new(), request_metrics: true }
    }
}

impl AdminConfig {
    /// Returns the address to bind as `host:port`, or `None` if the port is turned off.
    pub fn address(&self, default_port: u16) -> Option<String> {
        let (host, port) = match self.listen.as_str() {
            "off" => return None,
            "" => ("127.0.0.1", None),
            port if let Ok(port) = port.parse() => ("127.0.0.1", Some(port)),
            all if let Some(Ok(port)) = all.strip_prefix(':').map(str::parse) => ("0.0.0.0", Some(port)),
            other => split(other),
        };
        let port: u16 = port.unwrap_or(default_port);
        Some(if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") })
    }

    pub(super) fn check(&self) -> Result<(), Fault> {
        let is_name = |name: &str| {
            name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
                && name.bytes().any(|byte| byte.is_ascii_alphabetic())
        };
        let is_host = |host: &str| is_name(host) || host.parse::<std::net::IpAddr>().is_ok();
        let is_port = |port: &str| port.parse::<u16>().is_ok();
        let listen = &self.listen;
        let (host, port) = split(&self.listen);
        let is_address = is_host(host)
            && port.is_none_or(|port| listen.ends_with(&format!(":{port}")))
            && !["true", "false", "on", "none"].contains(&host);
        if !(listen.is_empty() || is_port(listen.strip_prefix(':').unwrap_or(listen)) || is_address) {
            return Err((
                "admin.listen",
                format!("{listen:?} is neither \"off\" nor an address such as \"0.0.0.0:9700\""),
            ));
        }
        match self.hosts.iter().find(|host| !is_host(host)) {
            Some(host) => Err(("admin.hosts", format!("{host:?} is not a DNS name, such as \"star.example.com\""))),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(listen: &str) -> AdminConfig {
        AdminConfig { listen: listen.to_owned(), ..AdminConfig::default() }
    }

    #[test]
    fn the_usual_forms_of_an_address_are_accepted() {
        for (listen, address) in [
            ("", Some("127.0.0.1:7")),
            ("off", None),
            ("81", Some("127.0.0.1:81")),
            (":81", Some("0.0.0.0:81")),
            ("0.0.0.0", Some("0.0.0.0:7")),
            ("node-1:0", Some("node-1:0")),
            ("::1", Some("[::1]:7")),
            ("[::]", Some("[::]:7")),
            ("[::1]:81", Some("[::1]:81")),
        ] {
            assert_eq!((config(listen).check(), config(listen).address(7).as_deref()), (Ok(()), address), "{listen}");
        }
        for listen in ["http://h:81", "h:70000", "70000", "h:", "false", "a b"] {
            assert!(config(listen).check().is_err(), "{listen}");
        }
    }
}
