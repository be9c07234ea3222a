//! The configuration from real files, with variables and flags over them.

use std::path::{Path, PathBuf};

use star_core::config::{Config, ConfigError, Located, ReaderIo};
use tempfile::NamedTempFile;

fn file(text: &str) -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    std::fs::write(file.path(), text).unwrap();
    file
}

fn owned(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

fn load(text: &str, env: &[(&str, &str)], flags: &[(&str, &str)]) -> Result<Config, String> {
    let file = file(text);
    let loaded = Config::load(Some(file.path()), owned(env).into_iter(), &owned(flags));
    loaded.map_err(|error| error.to_string().replace(&file.path().display().to_string(), "FILE"))
}

fn refusal(text: &str) -> String {
    load(text, &[], &[]).expect_err(text)
}

#[test]
fn the_sample_is_the_defaults_and_names_every_key() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../config.toml");
    assert_eq!(Config::load(Some(&path), std::iter::empty(), &[]).unwrap(), Config::default());

    let text = std::fs::read_to_string(path).unwrap().replace("\n# stars = ", "\nstars = ");
    let sample: toml::Table = toml::from_str(&text).unwrap();
    let keys = |table: &toml::Table| -> Vec<String> {
        let sections = table.iter().map(|(section, content)| (section, content.as_table().unwrap()));
        sections.flat_map(|(section, content)| content.keys().map(move |key| format!("{section}.{key}"))).collect()
    };
    let all = keys(&toml::Table::try_from(Config::default()).unwrap());
    assert!(all.len() > 20, "{all:?}");
    assert_eq!(keys(&sample), all, "the sample names every key");
}

#[test]
fn no_file_and_an_empty_file_mean_the_defaults() {
    assert_eq!(Config::load(None, std::iter::empty(), &[]).unwrap(), Config::default());
    assert_eq!(load("", &[], &[]).unwrap(), Config::default());
    assert_eq!(load("[limits]\n[log]\n", &[], &[]).unwrap(), Config::default());
    Config::default().validate().unwrap();
}

#[test]
fn only_a_number_of_stars_that_is_given_is_fixed() {
    let stars = |config: Config| (config.cluster.fixed_stars(), config.cluster.stars_of_new_cluster());
    assert_eq!(stars(load("", &[], &[]).unwrap()), (None, 8));
    let mut config = load("cluster.replicas = 3", &[], &[]).unwrap();
    assert_eq!(stars(config.clone()), (None, 64));
    config.cluster.stars = 4;
    assert_eq!(stars(config), (Some(4), 4));
    assert_eq!(stars(load("cluster.replicas = 3", &[], &[("cluster.stars", "8")]).unwrap()), (Some(8), 8));
    let mut config = Config::default();
    assert_eq!(load("cluster.stars = 8", &[], &[]).unwrap(), config);
    config.cluster.replicas = 3;
    assert_eq!(stars(config), (Some(8), 8));
}

#[test]
fn variables_win_over_the_file_and_flags_over_both() {
    let text = "[log]\nlevel = \"warn\"\n[server]\nreader_io = \"epoll\"\nwriters = 3\n";
    let config =
        load(text, &[("STAR_SERVER__READER_IO", "off"), ("STAR_LOG__LEVEL", "debug")], &[("log.level", "trace")]);
    let config = config.unwrap();
    assert_eq!(config.server.writers, 3);
    assert_eq!(config.server.reader_io, ReaderIo::Off);
    assert_eq!(config.log.level, "trace");
}

#[test]
fn texts_outside_the_file_need_no_quotes() {
    let env = [
        ("STAR_LIMITS__VALUE_BYTES_MAX", "2 MiB"),
        ("STAR_STORE__CAPACITY_BYTES", "4194304"),
        ("STAR_CLUSTER__NAME", "42"),
        ("STAR_CLUSTER__SERVERS", r#"[{name = "x", addr = "127.0.0.1:9000"}]"#),
        ("STAR_CONTROL__LEASE_TTL_MS", "2 s"),
        ("STAR_SERVICE__DIRECTORY", "\"quoted\""),
        ("STAR_CONNECT", "no key: it has no section"),
        ("HOME", "/root"),
    ];
    let config = load("", &env, &[("client.pool_size", "7")]).unwrap();
    assert_eq!(config.limits.value_bytes_max, 2 << 20);
    assert_eq!(config.store.capacity_bytes, 4 << 20);
    assert_eq!(config.cluster.name, "42");
    assert_eq!((config.cluster.servers.len(), config.cluster.servers[0].name.as_str()), (1, "x"));
    assert_eq!(config.control.lease_ttl_ms, 2000);
    assert_eq!(config.service.directory, Path::new("quoted"));
    assert_eq!(config.client_options().pool_size, 7);
}

/// The same as absolute paths, and what is said of them, for a process that works in the directory of the package.
fn locate(file: Option<&Path>, env: &[(&str, &str)], flags: &[(&str, &str)]) -> ([PathBuf; 3], Vec<String>) {
    let Located { config, notes } = Config::locate(file, owned(env).into_iter(), &owned(flags)).unwrap();
    ([config.store.directory.clone(), config.control_directory(), config.service.directory], notes)
}

#[test]
fn programs_find_the_same_files_from_every_working_directory() {
    let here = std::env::current_dir().unwrap();
    let place = tempfile::tempdir().unwrap();
    let file = place.path().join("config.toml");
    std::fs::write(&file, "").unwrap();
    let shm = PathBuf::from("/dev/shm/star");
    let star = place.path().join(".star");
    assert_eq!(locate(Some(&file), &[], &[]), ([shm.clone(), star.join("control"), star], Vec::new()));

    std::fs::write(&file, "[store]\ndirectory = \"s\"\n[control]\ndirectory = \"/c\"\n[service]\ndirectory = \"d\"\n")
        .unwrap();
    let paths = |store: PathBuf, service: PathBuf| ([store, "/c".into(), service], Vec::new());
    assert_eq!(locate(Some(&file), &[], &[]), paths(place.path().join("s"), place.path().join("d")));
    // What a person types is meant from where this person is.
    let typed = locate(Some(&file), &[("STAR_STORE__DIRECTORY", "s")], &[("service.directory", "d")]);
    assert_eq!(typed, paths(here.join("s"), here.join("d")));

    // Without a file there is one place for each user.
    let of_user = |env: &[(&str, &str)]| locate(None, env, &[]).0[2].clone();
    assert_eq!(of_user(&[("HOME", "/h")]), Path::new("/h/.local/state/star"));
    assert_eq!(of_user(&[("HOME", "/h"), ("XDG_STATE_HOME", "/x")]), Path::new("/x/star"));
    assert_eq!(of_user(&[("HOME", "/h"), ("XDG_STATE_HOME", "relative")]), Path::new("/h/.local/state/star"));
    assert_eq!(of_user(&[]), here.join(".star"));
}

#[test]
fn what_an_earlier_version_left_in_the_working_directory_is_found() {
    // Of all tests of this file, only this one has a file in the working directory.
    let here = tempfile::Builder::new().prefix("left-").tempdir_in(".").unwrap();
    let name = here.path().file_name().unwrap().to_str().unwrap();
    std::fs::create_dir(here.path().join("control")).unwrap();
    let place = tempfile::tempdir().unwrap();
    let file = place.path().join("config.toml");
    std::fs::write(&file, format!("[service]\ndirectory = \"{name}\"\n")).unwrap();

    let left = std::env::current_dir().unwrap().join(name);
    let (paths, notes) = locate(Some(&file), &[], &[]);
    assert_eq!(paths[2], left);
    let moved = place.path().join(name);
    assert!(notes.len() == 1 && notes[0].contains(&format!("move it to {}", moved.display())), "{notes:?}");

    std::fs::create_dir_all(moved.join("control")).unwrap();
    let (paths, notes) = locate(Some(&file), &[], &[]);
    assert_eq!(paths[2], moved);
    assert!(notes.len() == 1 && notes[0].contains(&format!("ignoring {}", left.display())), "{notes:?}");
}

#[test]
fn a_listen_address_is_a_host_with_or_without_a_port() {
    for listen in ["", "0.0.0.0", "::", "[::]", "[::1]:7000", "10.0.0.5:7000", "node1", "node1.example:7000"] {
        assert_eq!(load("", &[("STAR_CLUSTER__LISTEN", listen)], &[]).unwrap().cluster.listen, listen);
    }
    for listen in [":7000", "node1:", "node1:0", "node1:http", "[::1", "http://node1", "a b", "1:2:3"] {
        let error = load("", &[], &[("cluster.listen", listen)]).expect_err(listen);
        assert!(error.starts_with("command line: cluster.listen: ") && error.contains("host:port"), "{error}");
    }
}

#[test]
fn errors_say_which_line_which_key_and_what_is_allowed() {
    for (text, parts) in [
        ("[limits]\n\nkey_bytes = 3\n", &["FILE:3: limits.key_bytes: unknown field", "`key_bytes_max`"][..]),
        ("[store]\nkeep = true\n", &["FILE:2: store.keep: unknown field `keep`"]),
        ("[limit]\nkey_bytes_max = 3\n", &["FILE:1: limit: unknown field `limit`", "`limits`"]),
        ("\n[limit]\n", &["FILE:2: limit: unknown field `limit`", "`limits`"]),
        ("key_bytes_max = 3\n", &["FILE:1: key_bytes_max: unknown field", "`limits`"]),
        ("limits = 3\n", &["FILE:1: limits: invalid type"]),
        (
            "[limits]\nvalue_bytes_max = \"64 MX\"\n",
            &["FILE:2: limits.value_bytes_max: \"64 MX\" has the unknown unit MX", "MiB"],
        ),
        ("[limits]\nvalue_bytes_max = -1\n", &["FILE:2: limits.value_bytes_max: -1 is not", "64 MiB"]),
        ("[control]\nlease_ttl_ms = \"1 fortnight\"\n", &["FILE:2: control.lease_ttl_ms:", "min"]),
        ("[cluster]\nstars = \"many\"\n", &["FILE:2: cluster.stars: invalid type"]),
        ("[server]\nreader_io = \"circle\"\n", &["FILE:2: server.reader_io: unknown variant `circle`", "`epoll`"]),
        ("[log]\nlevel = \"info\"\n[log\n", &["FILE:3: "]),
        ("[log]\nlevel = \"info\"\nlevel = \"info\"\n", &["FILE:3: duplicate key"]),
        ("limits.key_bytes_max = true", &["FILE:1: limits.key_bytes_max: true is not"]),
        (
            "[cluster]\nservers = [{name = \"a\", addr = \"h:1\", port = 3}]",
            &["FILE:2: cluster.servers: unknown field `port`"],
        ),
    ] {
        let error = refusal(text);
        for part in parts {
            assert!(error.contains(part), "{text:?}: {error:?} does not say {part:?}");
        }
    }
    let error = load("", &[("STAR_LIMITS__KEY_BYTES_MAX", "wide")], &[]).unwrap_err();
    assert!(
        error.starts_with("environment variable STAR_LIMITS__KEY_BYTES_MAX: limits.key_bytes_max: \"wide\" is not"),
        "{error}"
    );
    let error = load("", &[("STAR_LIMITS__KEYS", "3\nx = 4")], &[]).unwrap_err();
    assert!(error.contains("limits.keys: unknown field `keys`"), "{error}");
    let error = load("", &[], &[("server.reader_io", "circle")]).unwrap_err();
    assert!(error.starts_with("command line: server.reader_io: unknown variant `circle`"), "{error}");
    let error = load("", &[], &[("route", "chain")]).unwrap_err();
    assert!(error.contains("section.key"), "{error}");
    let missing = Config::load(Some(Path::new("/nonexistent/config.toml")), std::iter::empty(), &[]);
    assert!(matches!(missing, Err(ConfigError::Unreadable { .. })));
}

#[test]
fn zones_in_the_list_of_servers_are_read_and_written() {
    let text = r#"cluster.servers = [{ name = "a", addr = "h:1", zone = "east" }, { name = "b", addr = "h:2" }]"#;
    let config = load(text, &[("STAR_SERVER__ZONE", "1")], &[]).unwrap();
    assert_eq!(Vec::from_iter(config.cluster.zones.clone()), owned(&[("a", "east")]));
    assert_eq!(config.server.zone, "1");
    assert_eq!(toml::Table::try_from(&config).unwrap().try_into::<Config>().unwrap(), config);
}

#[test]
fn values_that_do_not_go_together_are_refused() {
    for (text, parts) in [
        (
            "[cluster]\nservers = [{name = \"a\", addr = \"h:1\"}, {name = \"a\", addr = \"h:2\"}]",
            &["FILE:2: cluster.servers: two servers are named \"a\""][..],
        ),
        (
            "[cluster]\nservers = [{name = \"a\", addr = \"h:1\"}, {name = \"b\", addr = \"h:1\"}]",
            &["two servers have the address h:1"],
        ),
        ("[cluster]\nservers = []", &["FILE:2: cluster.servers: a cluster needs at least one server"]),
        ("[cluster]\nservers = [{name = \"a\", addr = \"h\"}]", &["not host:port"]),
        ("[cluster]\nname = \"a/b\"", &["FILE:2: cluster.name:"]),
        ("[cluster]\nstars = 0", &["FILE:2: cluster.stars: 0 is not between 1 and 1024"]),
        ("[cluster]\nreplicas = 65", &["FILE:2: cluster.replicas: 65 is not between 0 and 64"]),
        ("[server]\nzone = \"east \"", &["FILE:2: server.zone: \"east \" is not a zone name"]),
        (
            "[cluster]\nservers = [{name = \"a\", addr = \"h:1\", zone = \"a,b\"}]",
            &["FILE:2: cluster.servers: \"a,b\" is not a zone name"],
        ),
        (
            "[control]\nlease_drift_margin_ms = 301",
            &["FILE:2: control.lease_drift_margin_ms: 301 is not between 2 and 300"],
        ),
        ("[control]\nbackend = \"redis\"\nredis_url = \"localhost\"", &["FILE:3: control.redis_url:", "redis://"]),
        ("[limits]\nbuffer_bytes_max = 1", &["FILE:2: limits.buffer_bytes_max:", "limits.value_bytes_max"]),
        ("[limits]\npartial_bytes_max = \"95 MiB\"", &["FILE:2: limits.partial_bytes_max:", "longest frame"]),
        ("[limits]\nunread_bytes_max = 1", &["FILE:2: limits.unread_bytes_max:", "limits.value_bytes_max"]),
        ("[store]\ncapacity_bytes = \"32 MiB\"", &["FILE:2: store.capacity_bytes:", "limits.value_bytes_max"]),
        ("[server]\nwriters = 0", &["FILE:2: server.writers: 0 is not between 1 and 64"]),
        ("[server]\nwriters = 9", &["FILE:2: server.writers: 9 write threads on each of 5 servers", "only 40"]),
        (
            "[server]\nwriters = 8\n[store]\ncapacity_bytes = \"511 MiB\"",
            &["FILE:2: server.writers:", "value_bytes_max"],
        ),
        ("[log]\nlevel = \"a=b=c\"", &["FILE:2: log.level:", "debug"]),
        ("[triton]\nhttp = \"localhost\"", &["FILE:2: triton.http:", "not host:port"]),
        ("[triton]\ngrpc = \"127.0.0.1:8000\"", &["FILE:2: triton.grpc: 127.0.0.1:8000 is also triton.http"]),
        ("[triton]\nprogram = \"bin/tritonserver\"", &["FILE:2: triton.program:", "absolute path"]),
        // The other side of the same fault: what was not set is named as a default.
        ("[control]\nlease_ttl_ms = 100", &["default value: control.lease_drift_margin_ms:"]),
    ] {
        let error = refusal(text);
        for part in parts {
            assert!(error.contains(part), "{text:?}: {error:?} does not say {part:?}");
        }
    }
}

#[test]
fn files_are_read_as_editors_save_them() {
    let text = "[log]\nlevel = \"debug\" # für uns\n";
    let wide = |order: fn(u16) -> [u8; 2]| -> Vec<u8> {
        std::iter::once(0xfeff).chain(text.encode_utf16()).flat_map(order).collect()
    };
    let mut marked = b"\xef\xbb\xbf".to_vec();
    marked.extend(text.as_bytes());
    for bytes in [wide(u16::to_le_bytes), wide(u16::to_be_bytes), marked] {
        let file = file("");
        std::fs::write(file.path(), bytes).unwrap();
        assert_eq!(Config::load(Some(file.path()), std::iter::empty(), &[]).unwrap().log.level, "debug");
    }
    let file = file("");
    std::fs::write(file.path(), b"# f\xfcr uns\n").unwrap();
    let error = Config::load(Some(file.path()), std::iter::empty(), &[]).unwrap_err().to_string();
    assert!(error.contains("not in UTF-8"), "{error}");
}

#[test]
fn what_was_copied_from_a_page_is_accepted_or_named() {
    assert_eq!(load("[cluster]\nstars = \"4\"\n", &[], &[]).unwrap().cluster.stars, 4);
    for (text, cause) in [
        ("```toml\n[log]\n```\n", "FILE:1: "),
        ("[log]\nlevel\u{a0}= \"debug\"\n", "non-breaking space"),
        ("[log]\nlevel = \u{201c}debug\u{201d}\n", "typographic quotes"),
    ] {
        let refusal = refusal(text);
        assert!(refusal.contains(cause), "{refusal}");
    }
    assert!(refusal("```toml\n[log]\n").contains("not part of the configuration"));
}

#[test]
fn an_error_does_not_show_the_password() {
    let refusal = refusal("[control]\nbackend = \"redis\"\nredis_url = \"valkey://me:hunter2@127.0.0.1:1/0\"\n");
    assert!(!refusal.contains("hunter2") && refusal.contains("valkey://...@127.0.0.1:1/0"), "{refusal}");
}

#[test]
fn limits_follow_the_largest_value_unless_they_are_set() {
    let mut config = Config::default();
    let effective = |config: &Config| {
        config.validate().expect("a valid configuration");
        let server = config.limits.server();
        [
            config.limits.buffer_bytes() as usize,
            server.outbox_bytes_max,
            server.partial_bytes_max,
            server.unread_bytes_max,
        ]
        .map(|bytes| bytes >> 20)
    };
    config.limits.memory_bytes_max = 256 << 20;
    assert_eq!(effective(&config), [64, 256, 112, 16]);
    config.limits.memory_bytes_max = 64 << 30;
    assert_eq!(effective(&config), [256, 256, 512, 512]);
    config.limits.value_bytes_max = 2 << 30;
    config.server.writers = 4;
    assert_eq!(effective(&config), [4096, 4096, 6144, 8192]);
    config.limits.outbox_bytes_max = 3 << 30;
    assert_eq!(effective(&config), [4096, 3072, 6144, 6144]);
}
