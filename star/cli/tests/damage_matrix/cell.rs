//! Enumerates the cases of the damage-matrix test. A case (*cell*) is one combination of cluster, damaged file, kind of fault, and timing.

use std::fmt;

use star_core::Key;

macro_rules! dimension {
    ($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $label:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum $name { $($(#[$variant_doc])* $variant,)* }

        impl $name {
            pub(crate) const ALL: [Self; [$($label),*].len()] = [$(Self::$variant),*];

            pub(crate) fn label(self) -> &'static str {
                match self { $(Self::$variant => $label,)* }
            }
        }
    };
}

dimension! {
    /// What is damaged.
    File {
        NewestLog = "newest-log",
        OlderLog = "older-log",
        Snapshot = "snapshot",
        Values = "values",
        ControlPlane = "control-plane",
        /// The journal's whole directory.
        Directory = "directory",
    }
}

dimension! {
    /// How it is damaged.
    Fault {
        HeadBit = "head-bit",
        MiddleBit = "middle-bit",
        LastBit = "last-bit",
        Short = "short",
        Missing = "missing",
        Unreadable = "unreadable",
        OlderCopy = "older-copy",
        NotMounted = "not-mounted",
        SmallHole = "hole-8k",
        LargeHole = "hole-1m",
    }
}

dimension! {
    /// Which servers are damaged.
    Extent {
        One = "one",
        /// Two servers, at the same record.
        Two = "two",
        AllDifferent = "all-different",
        AllSame = "all-same",
    }
}

dimension! {
    /// The state of the servers when the damage happens.
    When {
        Running = "running",
        Stopped = "stopped",
        Killed = "killed",
    }
}

dimension! {
    /// The setting `[journal] sync`.
    SyncMode {
        Always = "always",
        Soon = "soon",
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Cell {
    /// 1, 3, or 5. Five servers have two replicas of each star.
    pub(crate) servers: u16,
    pub(crate) sync: SyncMode,
    pub(crate) when: When,
    pub(crate) file: File,
    pub(crate) fault: Fault,
    pub(crate) extent: Extent,
}

impl Fault {
    /// Returns how many bytes it overwrites with zeros, if it is a hole.
    pub(crate) fn hole_bytes(self) -> Option<usize> {
        match self {
            Self::SmallHole => Some(8 << 10),
            Self::LargeHole => Some(1 << 20),
            _ => None,
        }
    }

    /// Returns whether the original files become available again.
    pub(crate) fn is_temporary(self) -> bool {
        matches!(self, Self::Unreadable | Self::NotMounted)
    }
}

impl Cell {
    /// Returns whether a server's entire journal is replaced by an older copy.
    pub(crate) fn rolls_back_journal(self) -> bool {
        (self.file, self.fault) == (File::Directory, Fault::OlderCopy)
    }

    /// Returns whether its cluster has files of several megabytes, in which holes fit side by side.
    pub(crate) fn has_large_files(self) -> bool {
        self.fault.hole_bytes().is_some()
    }

    pub(crate) fn all() -> Vec<Self> {
        let mut cells = Vec::new();
        for (servers, sync) in [1, 3, 5].into_iter().flat_map(|servers| SyncMode::ALL.map(|sync| (servers, sync))) {
            for (when, file) in When::ALL.into_iter().flat_map(|when| File::ALL.map(|file| (when, file))) {
                for fault in Fault::ALL {
                    cells.extend(Extent::ALL.map(|extent| Self { servers, sync, when, file, fault, extent }));
                }
            }
        }
        cells.retain(|cell| cell.exists());
        cells
    }

    /// Returns false for a combination that is meaningless or duplicates another.
    fn exists(self) -> bool {
        if self.has_large_files() {
            let extents = [Extent::AllDifferent, Extent::AllSame];
            return self.servers == 3
                && match self.file {
                    File::Snapshot => extents.contains(&self.extent),
                    File::OlderLog | File::Values => self.extent == Extent::AllDifferent,
                    _ => false,
                };
        }
        let has_fault = match self.file {
            File::Directory => matches!(self.fault, Fault::Unreadable | Fault::OlderCopy | Fault::NotMounted),
            File::ControlPlane => true,
            _ => self.fault != Fault::NotMounted,
        };
        let can_differ = match self.file {
            File::Directory | File::ControlPlane => false,
            File::NewestLog => self.fault == Fault::MiddleBit,
            _ => true,
        };
        has_fault
            && (self.servers > 1 || self.extent == Extent::One)
            && (can_differ || self.extent != Extent::AllDifferent)
    }

    /// Identifies the stopped cluster that this cell begins with.
    pub(crate) fn template(self) -> (u16, SyncMode, bool, bool) {
        (self.servers, self.sync, self.when == When::Stopped, self.has_large_files())
    }

    pub(crate) fn random(self, seed: u64) -> u64 {
        random(&self.to_string(), seed)
    }
}

impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let labels = [self.sync.label(), self.when.label(), self.file.label(), self.fault.label(), self.extent.label()];
        write!(f, "{}/{}", self.servers, labels.join("/"))
    }
}

/// Returns the random number of the cell with this name.
pub(crate) fn random(name: &str, seed: u64) -> u64 {
    mix(Key::new(name).hash() ^ mix(seed))
}

/// The output function of `SplitMix64`.
pub(crate) fn mix(number: u64) -> u64 {
    let mut z = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
