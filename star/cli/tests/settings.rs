//! Which configuration file the program reads, and `~` in its flags and variables.

use std::fs;

use star_test_support::{Cluster, Place, Run, star};

#[test]
fn the_file_comes_from_the_flag_the_variable_the_working_directory_or_the_machine() {
    let home = tempfile::tempdir().expect("a directory");
    let work = tempfile::tempdir().expect("a directory");
    for name in ["flag", "variable", "machine"] {
        fs::write(home.path().join(name), format!("cluster.name = '{name}'")).expect("a file");
    }
    let run = |variable: &str, flags: &[&str]| {
        let mut command = star(work.path(), &[&["config", "--json"], flags].concat());
        command.env("HOME", home.path()).env("STAR_CONFIG", variable);
        Run::of(&command.env("TEST_STAR_SYSTEM_CONFIG", home.path().join("machine")).output().expect("it runs"))
    };
    let name = |variable: &str, flags: &[&str]| run(variable, flags).expect(0).json()["cluster"]["name"].clone();
    assert_eq!(name("", &[]), "machine");
    fs::write(work.path().join("config.toml"), "cluster.name = 'here'").expect("a file");
    assert_eq!(name("", &[]), "here");
    assert_eq!(name("~/variable", &[]), "variable");
    assert_eq!(name("~/variable", &["--config=~/flag"]), "flag");
    let missing = run("~/missing", &[]).expect(2);
    assert!(missing.stdout.contains("STAR_CONFIG names this file"), "{missing:#?}");
}

#[test]
fn a_tilde_in_an_argument_is_the_home_directory_unless_the_literal_path_exists() {
    let place = Place::new(1);
    let _running = Cluster::serve(&place);
    let home = tempfile::tempdir().expect("a directory");
    let run = |args: &[&str]| Run::of(&star(place.path(), args).env("HOME", home.path()).output().expect("it runs"));
    fs::write(home.path().join("in"), "from home").expect("a file");
    run(&["set", "~/key", "@~/in", "--timeout", "1.5min"]).expect(0);
    run(&["get", "~/key", "--output=~/out"]).expect(0);
    assert_eq!(fs::read_to_string(home.path().join("out")).expect("a file"), "from home");
    assert_eq!(run(&["ls"]).expect(0).stdout, "~/key\n", "a key is not a path");

    fs::create_dir(place.path().join("~")).expect("a directory");
    fs::write(place.path().join("~/in"), "literal").expect("a file");
    run(&["set", "k", "@~/in"]).expect(0);
    assert_eq!(run(&["get", "k"]).expect(0).stdout, "literal");
}

#[test]
fn star_config_prints_warnings_apart_from_the_settings() {
    let odd =
        Place::new(1).run(&["config", "--json", "--set", "cluster.servers=[{name='a',addr='0.0.0.0:7000'}]"]).expect(0);
    assert!(odd.stderr.starts_with("warning: cluster.servers: server a"), "{odd:#?}");
    assert_eq!(odd.json()["cluster"]["name"], "test");
}
