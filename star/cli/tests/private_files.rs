//! Git, `star cp` and `star sync` neither pick up nor destroy Star's keys and data.

use star_test_support::{Cluster, Place, Signal};

const FILES: &str = "find . -type f ! -path './.git/*' ! -name '*.log' | LC_ALL=C sort";

/// Returns a directory with the keys, the data and a key file of a stopped server, and a file of the user.
fn project(sections: &str) -> Place {
    let place = Place::new(1).with(sections);
    assert_eq!(place.shell("git init -q . 2>/dev/null; mkdir keys; echo mine > keys/notes"), "");
    place.run(&["keys", "init"]).expect(0);
    let mut servers = Cluster::serve(&place);
    place.run(&["set", "k", "v"]).expect(0);
    place.run(&["keys", "add", "app", "--read", "k", "--output", "my [app]"]).expect(0);
    assert_eq!(servers.stop_in_turn(Signal::TERM), [Some(0)]);
    place
}

#[test]
fn git_neither_adds_nor_cleans_keys_and_data() {
    for sections in ["", "[journal]\ndirectory = \"wal\""] {
        let place = project(sections);
        let added = place.shell("git add -A; git diff --cached --name-only | grep -v '.log$'");
        assert_eq!(added, "config.toml\nkeys/notes\n");
        let before = place.shell(FILES);
        assert_eq!(place.shell("git clean -fdq"), "");
        assert_eq!(place.shell(FILES), before);
    }
}

#[test]
fn copies_leave_keys_and_data_alone_also_those_of_earlier_releases() {
    let project = project("[journal]\ndirectory = \"wal\"");
    let other = Place::new(1);
    let _servers = Cluster::serve(&other);
    let root = project.path().to_str().unwrap();
    project.shell("rm -rf .git *.log");
    for (prefix, prepare) in [("star://new", "true"), ("star://old", "find . -name .gitignore -delete")] {
        project.shell(prepare);
        other.run(&["sync", root, prefix]).expect(0);
        let listed = other.run(&["scan", &prefix[7..]]).expect(0).stdout;
        assert_eq!(listed, format!("{0}/config.toml\n{0}/keys/notes\n", &prefix[7..]));

        let before = project.shell(&format!("{FILES} | xargs -d '\\n' cksum"));
        other.run(&["sync", prefix, root, "--delete"]).expect(0);
        for path in ["keys/ca.key", "keys/server.crt", "wal/test/a/log-999", "my [app]"] {
            other.run(&["set", &format!("{}/{path}", &prefix[7..]), "x"]).expect(0);
        }
        assert!(other.run(&["sync", prefix, root]).expect(1).stdout.contains("4 skipped"));
        other.run(&["sync", prefix, &format!("{root}/wal/test/a"), "--delete"]).expect(2);
        other.run(&["cp", &format!("{root}/keys/ca.key"), "star://named"]).expect(2);
        other.run(&["cp", &format!("{prefix}/keys/ca.key"), &format!("{root}/keys/")]).expect(2);
        assert_eq!(project.shell(&format!("{FILES} | xargs -d '\\n' cksum")), before);
    }
}
