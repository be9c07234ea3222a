//! Opens the data that each release has written. `data/releases/README.md` describes it.

mod crashes;
mod expected;
mod future;
mod site;
mod steps;
mod tracer;

use std::{collections::BTreeSet, fs};

use star_test_support::Signal;

use self::site::{DataSet, RELEASES, Site};

/// Checks that the program finds everything, accepts writes, and still has everything after a restart.
fn opens(data: DataSet) {
    let mut site = Site::unpack(data);
    site.start();
    site.verify();
    site.change();
    site.stop(Signal::TERM);
    site.start();
    site.verify();
    site.fail_over();
}

/// Defines the tests of each state of each archive. The crash tests are for `make soak`, and the gate has a sample in [`crashes`].
macro_rules! data_sets {
    ($($module:ident $release:literal { $($name:ident: $($state:ident)+;)+ })+) => {
        const ARCHIVES: &[&str] = &[$($(concat!($release, "/", stringify!($name), ".tar.xz"),)+)+];

        $(mod $module {
            $(mod $name {
                $(data_sets!(@tests $release $name $state);)+
            })+
        })+
    };
    (@tests $release:literal backup $state:ident) => {
        #[test]
        fn $state() {
            crate::migrate::opens(crate::migrate::DataSet::new($release, "backup", stringify!($state)));
        }
    };
    (@tests $release:literal $name:ident $state:ident) => {
        mod $state {
            use crate::migrate::DataSet;

            const DATA: DataSet = DataSet::new($release, stringify!($name), stringify!($state));

            #[test]
            fn opens() {
                crate::migrate::opens(DATA);
            }

            mod soak {
                #[test]
                fn survives_every_cut_under_ptrace() {
                    crate::migrate::crashes::cut_at_operations(super::DATA, 1);
                }
            }
        }
    };
}

data_sets! {
    from_0_1_0 "0.1.0" {
        store: stopped killed;
        cluster: stopped killed;
    }
    from_0_1_1 "0.1.1" {
        store: stopped killed;
        cluster: stopped killed rebooted;
        journal: stopped killed rebooted;
        memory_journal: stopped killed;
        write_threads: stopped rebooted;
        backup: file;
    }
    from_0_1_2 "0.1.2" {
        store: stopped killed;
        automatic_store: stopped killed;
        cluster: stopped rebooted;
        journal: stopped killed rebooted;
        memory_journal: stopped killed;
        write_threads: stopped rebooted;
        closed: stopped rebooted;
        single: stopped rebooted;
        backup: file;
    }
    from_0_2_0 "0.2.0" {
        store: stopped killed;
        automatic_store: stopped killed;
        cluster: stopped rebooted;
        journal: stopped killed rebooted;
        memory_journal: stopped killed;
        write_threads: stopped rebooted;
        index_and_disks: stopped rebooted;
        closed: stopped rebooted;
        single: stopped rebooted;
        backup: file;
    }
    from_0_3_0 "0.3.0" {
        store: stopped killed;
        automatic_store: stopped killed;
        cluster: stopped killed rebooted;
        witness: stopped killed;
        journal: stopped killed rebooted;
        memory_journal: stopped killed;
        write_threads: stopped rebooted;
        index_and_disks: stopped killed rebooted;
        closed: stopped rebooted;
        single: stopped killed;
        backup: file repository;
    }
}

#[test]
fn every_archive_has_tests() {
    let mut found = BTreeSet::new();
    for release in fs::read_dir(RELEASES).unwrap().flatten() {
        for file in fs::read_dir(release.path()).into_iter().flatten().flatten() {
            found.insert(format!("{}/{}", release.file_name().display(), file.file_name().display()));
        }
    }
    found.retain(|path| path.ends_with(".tar.xz"));
    assert_eq!(found, ARCHIVES.iter().map(|path| (*path).to_owned()).collect());
}
