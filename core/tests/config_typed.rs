//! Settings as users type them: units, `~`, odd addresses, and the lines that errors name.

use std::{fs, path::Path, time::Duration};

use star_core::config::{
    Config, Located,
    units::{parse_duration, parse_size, seconds_in, whole_seconds_in},
};

/// Loads `text` as `config.toml` in `directory`, with `home` in that directory as the home directory.
fn locate(directory: &Path, text: &str) -> Result<Located, String> {
    let file = directory.join("config.toml");
    fs::write(&file, text).unwrap();
    let env = [("HOME".to_owned(), directory.join("home").display().to_string())];
    let located = Config::locate(Some(&file), env.into_iter(), &[]);
    located.map_err(|error| error.to_string().replace(&file.display().to_string(), "FILE"))
}

fn read(text: &str) -> Result<Located, String> {
    locate(tempfile::tempdir().unwrap().path(), text)
}

#[test]
fn sizes_have_decimal_or_binary_units() {
    for (text, bytes) in [
        ("1.5 GiB", 3 << 29),
        ("2GB", 2_000_000_000),
        ("512M", 512_000_000),
        ("2gib", 2 << 30),
        ("512Mi", 512 << 20),
        (" .5 kB ", 500),
        ("0.1 KiB", 102),
        ("64\u{a0}MiB", 64 << 20),
        ("7 B", 7),
        ("0 B", 0),
        ("7", 7),
    ] {
        assert_eq!(parse_size(text), Ok(bytes), "{text}");
    }
    for text in
        ["", "MiB", ". B", "1.5", "1,5 GiB", "1.2.3 M", ".+5 M", "-1 B", "0.5 B", "1 iB", "1 MiB x", "99 EiB", "1 ö"]
    {
        assert!(parse_size(text).is_err(), "{text}");
    }
}

#[test]
fn durations_have_fractions_and_long_units() {
    for (text, ms) in
        [("0.6s", 600), (".5 s", 500), ("600 MS", 600), ("1.5 min", 90_000), ("2m", 120_000), ("1h 30min", 5_400_000)]
    {
        assert_eq!(parse_duration(text), Ok(Duration::from_millis(ms)), "{text}");
    }
    for text in ["", "5", "0,6 s", "-1 s", "s", "1 fortnight"] {
        assert!(parse_duration(text).is_err(), "{text}");
    }
    let seconds = seconds_in(0.1..=60.0);
    assert_eq!([seconds("0.5"), seconds("500ms"), seconds("1min")], [Ok(0.5), Ok(0.5), Ok(60.0)]);
    assert!(["0", "2min", "NaN", "soon"].into_iter().all(|text| seconds(text).is_err()));
    assert_eq!(whole_seconds_in(1..=600)("1.5min"), Ok(90));
    assert!(whole_seconds_in(1..=600)("1.5").is_err());
}

#[test]
fn settings_use_these_parsers() {
    let config = read("[store]\ncapacity_bytes = \"1.5 GiB\"\n[control]\nlease_ttl_ms = \"0.7s\"").unwrap().config;
    assert_eq!((config.store.capacity_bytes, config.control.lease_ttl_ms), (3 << 29, 700));
    for (text, cause) in [
        ("[control]\nlease_ttl_ms = \"600.5 ms\"", "whole number of milliseconds"),
        ("[control]\nlease_ttl_ms = 0.6", "0.6 is not a duration"),
        ("[store]\ncapacity_bytes = \"9 EiB\"", "too large"),
    ] {
        let error = read(text).unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn a_tilde_is_the_home_directory() {
    let place = tempfile::tempdir().unwrap();
    let text = "store.directory = '~/s'\njournal.directory = '~/j'\ncontrol.directory = '~'\nservice.directory = '~/d'\n\
                triton.program = '~/t'";
    let Located { config, notes } = locate(place.path(), text).unwrap();
    let found = [
        config.store.directory,
        config.journal.directory,
        config.control.directory,
        config.service.directory,
        config.triton.program.into(),
    ];
    assert_eq!(found, ["s", "j", "", "d", "t"].map(|name| place.path().join("home").join(name)));
    assert!(notes.is_empty(), "{notes:?}");
    assert!(read("journal.directory = '~bob/j'").unwrap_err().contains("use an absolute path"));
    assert!(read("journal.directory = './~/j'").unwrap().config.journal.directory.ends_with("~/j"));
}

#[test]
fn data_in_a_directory_named_tilde_is_not_left_behind() {
    for (key, entry) in [("store", "star"), ("journal", "star"), ("control", "star"), ("service", "journal")] {
        let place = tempfile::tempdir().unwrap();
        let text = format!("{key}.directory = '~/data'");
        let literal = place.path().join("~/data");
        let expanded = place.path().join("home/data");
        fs::create_dir_all(literal.join(entry)).unwrap();
        let Located { config, notes } = locate(place.path(), &text).unwrap();
        assert_eq!(toml::Table::try_from(config).unwrap()[key]["directory"].as_str(), literal.to_str());
        assert!(notes.len() == 1 && notes[0].contains(&format!("move it to {}", expanded.display())), "{notes:?}");

        fs::create_dir_all(expanded.join(entry)).unwrap();
        let error = locate(place.path(), &text).unwrap_err();
        assert!(error.contains("have data") && error.contains(literal.to_str().unwrap()), "{error}");
    }
}

#[test]
fn odd_addresses_get_a_warning() {
    let notes = |one: &str, other: &str| {
        read(&format!("cluster.servers = [{{name = 'a', addr = '{one}'}}, {{name = 'b', addr = '{other}'}}]"))
            .unwrap()
            .notes
    };
    for odd in ["http://h:7000", "0.0.0.0:7000", "[::]:7000", "127.0.0.1:7000", "localhost:7000"] {
        let notes = notes(odd, "10.0.0.2:7000");
        assert!(notes.len() == 1 && notes[0].contains(&format!("server a has the address {odd}")), "{notes:?}");
    }
    assert!(notes("localhost:7000", "[::1]:7001").is_empty() && notes("node1:7000", "10.0.0.2:7000").is_empty());
    assert!(read("journal.directory = '$HOME/j'").unwrap().notes[0].contains("not expanded"));
}

#[test]
fn an_error_names_the_line_to_correct() {
    let a = "{ name = 'a', addr = 'h:1' }";
    for (text, line) in [
        ("\n[limit]\nkey_bytes_max = 3\n".to_owned(), 2),
        (format!("[cluster]\nservers = [\n  {a}\n  # next\n  {a},\n]\n"), 3),
        (format!("[cluster]\nservers = [\n  {a},\n\n"), 3),
        (format!("[cluster]\nservers = [\n  {a},\n  {{ name = 'b', adr = 'h:2' }},\n]\n"), 4),
        (format!("[cluster]\nservers = [\n  {a},\n  {{ name = 'b', addr = 'h' }},\n]\n"), 4),
        (format!("[cluster]\nservers = [\n  {a},\n  {a},\n]\n"), 4),
        ("[cluster]\nservers = [\n  '10.0.0.1:7000',\n]\n".to_owned(), 3),
        ("[cluster]\nname = \"x\nstars = 3\n".to_owned(), 2),
        ("[cluster]\nname = \"\"\"x\n".to_owned(), 2),
        ("[cluster]\nname =\nstars = 3\n".to_owned(), 2),
        ("[cluster]\nname\nstars = 3\n".to_owned(), 2),
        ("\n[cluster\nstars = 3\n".to_owned(), 2),
        ("[cluster]\nstars = 0\n".to_owned(), 2),
    ] {
        for saved in [text.clone(), text.replace('\n', "\r\n"), format!("\u{feff}{text}")] {
            let error = read(&saved).unwrap_err();
            assert!(error.starts_with(&format!("FILE:{line}: ")), "{saved:?}: {error}");
        }
    }
}

#[test]
fn the_ports_of_write_threads_must_be_distinct_and_exist() {
    let with_step = |step: u16| read(&format!("[server]\nwriters = 3\nwriter_port_step = {step}"));
    assert!(with_step(5).is_ok());
    assert!(with_step(1).unwrap_err().contains("a.1 and b would share port 7001"));
    assert!(with_step(30_000).unwrap_err().contains("a.2 would need a port above 65535"));
}
