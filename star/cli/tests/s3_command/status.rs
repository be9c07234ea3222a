//! What `star status`, the probes and the metrics say about gateways and their certificates.

use std::{
    fs,
    io::{Read, Write},
    net::TcpStream,
    sync::Arc,
    time::Duration,
};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::Value;
use star_core::Clock;
use star_test_support::{Cluster, Place, Signal, free_addr, wait_until};

use super::{AWS, Gateway};

const DAY_S: u64 = 24 * 3600;

/// Waits until the status lists gateways in these states, in any order, and has this level. Returns the status.
#[track_caller]
fn await_states(place: &Place, level: &str, expected: &[&str]) -> Value {
    let mut status = Value::Null;
    wait_until(&format!("the cluster is {level}, with the gateways {expected:?}"), || {
        status = place.run(&["status", "--json"]).json();
        let gateways = status["gateways"].as_array().into_iter().flatten();
        let mut listed: Vec<_> = gateways.map(|gateway| gateway["state"].as_str().unwrap()).collect();
        listed.sort_unstable();
        listed == expected && status["health"]["level"] == level
    });
    status
}

#[test]
fn a_dead_gateway_is_reported_until_it_returns_or_is_forgotten() {
    let place = Place::new(1);
    place.run(&["keys", "init"]).expect(0);
    let mut servers = Cluster::serve(&place);
    place.run(&["keys", "add", "app", "--write", "one/"]).expect(0);
    let addrs = [free_addr(), free_addr(), free_addr(), free_addr()];
    let start = |addr: &String| Gateway::start(&place, &["--listen", addr], &[]);
    let [mut killed, paused, mut lost, mut stopped] = addrs.each_ref().map(start);
    let mut renamed = Gateway::start(&place, &[], &[]);
    await_states(&place, "ok", &["up"; 5]);

    assert_eq!(stopped.process.stop(Signal::TERM), Some(0));
    [&mut killed, &mut lost, &mut renamed].into_iter().for_each(|gateway| gateway.process.kill());
    paused.process.signal(Signal::STOP);
    let _successor = Gateway::start(&place, &[], &[]);
    let status = await_states(&place, "degraded", &["missing", "missing", "missing", "up"]);
    let is_lost = |gateway: &&Value| gateway["address"] == format!("http://{}", addrs[2]);
    let name = status["gateways"].as_array().unwrap().iter().find(is_lost).unwrap()["name"].as_str().unwrap();
    let text = place.run(&["status", "--check", "--key-file", "app.key"]).expect(5).stdout;
    assert!(text.starts_with("Degraded: gateway ") && text.contains(&format!("`star s3 forget {name}`")), "{text}");

    // Only its file tells the restarted server of the silent gateways.
    assert_eq!(servers.stop("a", Signal::TERM), Some(0));
    servers.start("a", &[]);
    paused.process.signal(Signal::CONT);
    let _restarted = start(&addrs[0]);
    await_states(&place, "degraded", &["missing", "up", "up", "up"]);

    let refusal = place.run(&["s3", "forget", name, "--key-file", "app.key"]).expect(1).stderr;
    assert!(refusal.contains("needs an admin key"), "{refusal}");
    assert!(place.run(&["s3", "forget", "other"]).expect(1).stderr.contains("there is no gateway"));
    place.run(&["s3", "forget", name]).expect(0);
    await_states(&place, "ok", &["up"; 3]);
}

fn params(name: &str, not_before_s: u64, not_after_s: u64) -> CertificateParams {
    let mut params = CertificateParams::new([name.to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = date_time_ymd(1970, 1, 1) + Duration::from_secs(not_before_s);
    params.not_after = date_time_ymd(1970, 1, 1) + Duration::from_secs(not_after_s);
    if name != "localhost" {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    }
    params
}

/// Requests `/readyz` as a client that verifies the certificate.
fn is_ready(addr: &str, roots: &RootCertStore) -> bool {
    #[allow(deprecated, reason = "the only provider in this build")]
    let config = ClientConfig::builder_with_provider(rustls::crypto::ring::default_provider().into());
    let config = config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots.clone());
    let session = ClientConnection::new(Arc::new(config.with_no_client_auth()), "localhost".try_into().unwrap());
    let mut stream = StreamOwned::new(session.unwrap(), TcpStream::connect(addr).unwrap());
    let mut line = [0; 12];
    stream.write_all(b"GET /readyz HTTP/1.1\r\nhost: localhost\r\n\r\n").is_ok()
        && stream.read_exact(&mut line).is_ok()
        && line == *b"HTTP/1.1 200"
}

#[test]
fn an_invalid_certificate_is_reported_and_replaces_no_valid_one() {
    let place = Place::new(1);
    let _servers = Cluster::serve(&place);
    let now_s = Clock.unix_ms() / 1000;
    let [yesterday, soon, late] = [now_s - DAY_S, now_s + 5 * DAY_S, now_s + 100 * DAY_S];
    let key = KeyPair::generate().unwrap();
    fs::write(place.path().join("key.pem"), key.serialize_pem()).unwrap();
    let root = CertifiedIssuer::self_signed(params("root", 0, late), KeyPair::generate().unwrap()).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(root.der().clone()).unwrap();
    // Clients ignore a certificate that is not on the path to the root.
    let unrelated = params("unrelated", 0, yesterday).signed_by(&key, &root).unwrap().pem();
    let install = |not_before_s, not_after_s, issuer_end_s| {
        let issuer = CertifiedIssuer::signed_by(params("issuer", 0, issuer_end_s), KeyPair::generate().unwrap(), &root);
        let issuer = issuer.unwrap();
        let own = params("localhost", not_before_s, not_after_s).signed_by(&key, &issuer).unwrap();
        fs::write(place.path().join("new.pem"), [own.pem(), issuer.pem(), unrelated.clone()].concat()).unwrap();
        fs::rename(place.path().join("new.pem"), place.path().join("chain.pem")).unwrap();
    };

    install(0, yesterday, late);
    let [addr, admin] = [free_addr(), free_addr()];
    let admin_setting = format!("admin.listen={admin}");
    let flags = ["--listen", &addr, "--tls-cert", "chain.pem", "--tls-key", "key.pem", "--set", &admin_setting];
    let gateway = Gateway::start(&place, &flags, AWS);
    let agent: ureq::Agent = ureq::Agent::config_builder().http_status_as_error(false).proxy(None).build().into();
    let get = |path| agent.get(format!("http://{admin}/{path}")).call().unwrap().body_mut().read_to_string().unwrap();
    let has_metric = |expires_s: u64| {
        let is_expiry = |line: &str| line.starts_with("star_certificate_expiry_timestamp_seconds{");
        get("metrics").lines().any(|line| is_expiry(line) && line.ends_with(&format!(" {expires_s}")))
    };
    assert!(gateway.log().contains("so clients reject it"), "{}", gateway.log());
    assert!(has_metric(yesterday) && get("readyz").contains("expired at"));
    let status = await_states(&place, "degraded", &["not ready"]);
    assert_eq!(status["gateways"][0]["certificate_expires_s"], yesterday);

    install(0, late, soon);
    await_states(&place, "ok", &["up"]);
    let text = place.run(&["status", "--check"]).expect(0).stdout;
    assert!(text.contains("a certificate in the chain of gateway") && has_metric(soon), "{text}");
    assert!(gateway.log().contains("or an intermediate expires at"));

    for (index, [from, until, issuer_end]) in
        [[0, yesterday, late], [soon, late, late], [0, late, yesterday - DAY_S]].into_iter().enumerate()
    {
        install(from, until, issuer_end);
        wait_until("the gateway refuses it", || {
            gateway.log().matches("keeps its previous certificate").count() > index
        });
        assert!(has_metric(soon));
        wait_until("a client is served", || is_ready(&addr, &roots));
    }

    install(Clock.unix_ms() / 1000 + 4, late, late);
    wait_until("the gateway takes it once it is valid", || has_metric(late));
    assert!(is_ready(&addr, &roots));
}
