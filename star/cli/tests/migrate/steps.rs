//! Runs the commands and the S3 requests of `expected.json`.

use std::{collections::BTreeMap, fs};

use serde::Deserialize;
use serde_json::Value;
use star_core::Clock;
use star_test_support::{Place, time_limit, wait_until};

use super::expected::Repeated;

/// How often a command may give another result than the expected one. A status lags behind the start of a cluster.
const ATTEMPTS_MAX: u32 = 40;

#[derive(Debug, Deserialize)]
#[serde(untagged)]
pub(super) enum Step {
    Command(Command),
    Request(Request),
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Command {
    #[serde(rename = "command")]
    words: Vec<String>,
    code: i32,
    /// Each of these must be a part of one line of the JSON output.
    output: Vec<Value>,
    /// The time from which the step no longer holds.
    until_ms: Option<u64>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Request {
    method: String,
    target: String,
    /// The name of the key file that signs the request.
    key: Option<String>,
    #[serde(default)]
    send: String,
    status: u16,
    body: Option<Repeated>,
    /// A part of the body.
    #[serde(default)]
    contains: String,
    #[serde(default)]
    headers: BTreeMap<String, String>,
    /// The texts of all XML elements of each name.
    #[serde(default)]
    elements: BTreeMap<String, Vec<String>>,
}

impl Step {
    /// Panics unless the step has the expected result. `gateway` is the address for S3.
    pub(super) fn run(&self, place: &Place, gateway: &str) {
        match self {
            Self::Command(command) => command.run(place),
            Self::Request(request) => request.run(place, gateway),
        }
    }
}

impl Command {
    fn run(&self, place: &Place) {
        if self.until_ms.is_some_and(|until_ms| Clock.unix_ms() + time_limit().as_millis() as u64 > until_ms) {
            return;
        }
        let words = self.words.iter().map(|word| if word == "{address}" { &place.addrs[0] } else { word });
        let words: Vec<&str> = words.map(String::as_str).chain(["--json"]).collect();
        let mut attempts = 0;
        wait_until("a command has the expected result", || {
            let run = place.run(&words);
            let lines = run.stdout.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
            let is_expected =
                run.code == Some(self.code) && includes(&Value::Array(lines), &self.output.clone().into());
            attempts += 1;
            assert!(is_expected || attempts < ATTEMPTS_MAX, "{self:?}: {run:#?}");
            is_expected
        });
    }
}

/// Returns whether `found` has all fields and items of `wanted`, at every depth.
fn includes(found: &Value, wanted: &Value) -> bool {
    match (found, wanted) {
        (_, Value::Object(fields)) => fields.iter().all(|(name, field)| includes(&found[name], field)),
        (Value::Array(all), Value::Array(items)) => items.iter().all(|item| all.iter().any(|one| includes(one, item))),
        _ => found == wanted,
    }
}

impl Request {
    fn run(&self, place: &Place, gateway: &str) {
        let target = self.key.as_ref().map_or(self.target.clone(), |name| {
            let key: Value =
                serde_json::from_slice(&fs::read(place.path().join(format!("{name}.key"))).unwrap()).unwrap();
            let [id, secret] = ["id", "secret"].map(|field| key[field].as_str().unwrap());
            star_s3::presign(&self.method, gateway, &self.target, id, secret)
        });
        let config = ureq::Agent::config_builder().http_status_as_error(false).proxy(None);
        let agent: ureq::Agent = config.timeout_global(Some(time_limit())).build().into();
        let mut last = None;
        wait_until("the gateway is available", || {
            let request = ureq::http::Request::builder().method(&*self.method).uri(format!("http://{gateway}{target}"));
            let response = match &*self.send {
                "" => agent.run(request.body(()).unwrap()),
                body => agent.run(request.body(body).unwrap()),
            };
            last.insert(response.unwrap()).status() != 503
        });
        let mut response = last.expect("a response");
        let body = response.body_mut().read_to_vec().unwrap();
        let text = String::from_utf8_lossy(&body);
        let what = format!("{} {} with the key {:?}: {text:.2000}", self.method, self.target, self.key);

        assert_eq!(response.status(), self.status, "{what}");
        assert!(self.body.as_ref().is_none_or(|wanted| wanted.bytes() == body), "another body: {what}");
        assert!(text.contains(&self.contains), "{} is not in {what}", self.contains);
        for (name, wanted) in &self.headers {
            let found = response.headers().get(name).map(|value| value.to_str().unwrap());
            assert_eq!(found, Some(wanted.as_str()), "{name} of {what}");
        }
        for (name, wanted) in &self.elements {
            let start = format!("<{name}>");
            let found: Vec<&str> = text.split(&start).skip(1).filter_map(|rest| rest.split('<').next()).collect();
            assert_eq!(&found, wanted, "{start} of {what}");
        }
    }
}
