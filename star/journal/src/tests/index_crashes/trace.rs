//! Turns the output of strace into the operations on a journal's key indexes and snapshot files.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fmt,
    os::unix::ffi::OsStringExt,
    path::{Path, PathBuf},
};

use super::workload::ACKNOWLEDGED;

/// Prints each successful call of all threads on one line when it ends, with whole strings in hexadecimal.
pub(super) const FLAGS: [&str; 7] = [
    "--follow-forks",
    "--seccomp-bpf",
    "--successful-only",
    "-qq",
    "-xx",
    "--string-limit=4000000",
    "--trace=?open,openat,write,writev,pwrite64,lseek,ftruncate,copy_file_range,sendfile,fsync,fdatasync,?mkdir,mkdirat,?rename,\
     ?renameat,renameat2,?link,linkat,?unlink,unlinkat,?rmdir",
];

/// An operation on the disk. Paths are relative to the journal, and descriptors are those of the child.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Operation {
    /// Creates the file if it is missing.
    Open {
        fd: u64,
        path: PathBuf,
        truncates: bool,
    },
    /// Without `at`, it writes at the descriptor's position.
    Write {
        fd: u64,
        at: Option<usize>,
        bytes: Vec<u8>,
    },
    Seek {
        fd: u64,
        to: usize,
    },
    SetLength {
        fd: u64,
        bytes: usize,
    },
    Copy {
        from: u64,
        to: u64,
        bytes: usize,
    },
    /// The path is the one with which the descriptor was opened.
    Sync {
        fd: u64,
        path: PathBuf,
    },
    CreateDirectory(PathBuf),
    Rename(PathBuf, PathBuf),
    Link(PathBuf, PathBuf),
    Remove(PathBuf),
    /// From now on, a crash must not lose this step.
    Acknowledge(usize),
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Write { fd, bytes, .. } => write!(f, "a write of {} bytes to {fd}", bytes.len()),
            other => write!(f, "{other:?}"),
        }
    }
}

/// Returns whether the model has a path. The journal's own crash test covers the other files.
pub(super) fn is_modelled(path: &Path) -> bool {
    let path = path.to_string_lossy();
    path.is_empty() || path.starts_with("index-") || path.starts_with("star-")
}

/// Returns the bytes of all strings in an argument list.
fn strings(arguments: &str) -> Vec<u8> {
    let digits = arguments.split('"').skip(1).step_by(2).flat_map(|text| text.split("\\x").skip(1));
    digits.map(|digits| u8::from_str_radix(digits, 16).unwrap()).collect()
}

pub(super) fn parse(trace: &str, journal: &Path) -> Vec<Operation> {
    let mut parser = Parser { journal, descriptors: BTreeMap::new() };
    let calls = trace.lines().filter_map(|line| {
        let (name, rest) = line.split_once(' ')?.1.trim_start().split_once('(')?;
        let (arguments, result) = rest.rsplit_once(" = ")?;
        Some((name, arguments.trim_end().strip_suffix(')')?, result.parse::<u64>().ok()?))
    });
    calls.filter_map(|(name, arguments, result)| parser.operation(name, arguments, result)).collect()
}

struct Parser<'j> {
    journal: &'j Path,
    /// The modelled files and directories that were last opened with each descriptor.
    descriptors: BTreeMap<u64, PathBuf>,
}

impl Parser<'_> {
    /// Returns the absolute paths in the arguments. A relative one follows the descriptor of its directory.
    fn paths(&self, arguments: &[&str]) -> Vec<PathBuf> {
        let places = (0..arguments.len()).filter(|place| arguments[*place].starts_with('"'));
        let resolve = |place: usize| {
            let fd = place.checked_sub(1).and_then(|before| arguments[before].parse::<u64>().ok());
            let directory = fd.and_then(|fd| self.descriptors.get(&fd)).map(|path| self.journal.join(path));
            directory.unwrap_or_default().join(OsString::from_vec(strings(arguments[place])))
        };
        places.map(resolve).collect()
    }

    fn modelled(&self, path: &Path) -> Option<PathBuf> {
        path.strip_prefix(self.journal).ok().filter(|path| is_modelled(path)).map(Path::to_owned)
    }

    fn operation(&mut self, name: &str, text: &str, result: u64) -> Option<Operation> {
        let arguments: Vec<&str> = text.split(", ").collect();
        let number = |place: usize| arguments[place].parse::<u64>().unwrap();
        let fd = |place: usize| Some(number(place)).filter(|fd| self.descriptors.contains_key(fd));
        let path = |place: usize| self.modelled(&self.paths(&arguments)[place]);
        let written = || strings(text)[..result as usize].to_vec();
        Some(match name {
            "open" | "openat" => {
                let path = path(0);
                self.descriptors.remove(&result);
                self.descriptors.insert(result, path.clone()?);
                Operation::Open { fd: result, path: path?, truncates: text.contains("O_TRUNC") }
            }
            "write" | "writev" => Operation::Write { fd: fd(0)?, at: None, bytes: written() },
            "pwrite64" => Operation::Write { fd: fd(0)?, at: Some(number(3) as usize), bytes: written() },
            "lseek" => Operation::Seek { fd: fd(0)?, to: result as usize },
            "ftruncate" => Operation::SetLength { fd: fd(0)?, bytes: number(1) as usize },
            "copy_file_range" => Operation::Copy { from: fd(0)?, to: fd(2)?, bytes: result as usize },
            "sendfile" => Operation::Copy { from: fd(1)?, to: fd(0)?, bytes: result as usize },
            "fsync" | "fdatasync" => Operation::Sync { fd: fd(0)?, path: self.descriptors[&number(0)].clone() },
            "mkdir" | "mkdirat" => match self.paths(&arguments)[0].file_name()?.to_str()?.strip_prefix(ACKNOWLEDGED) {
                Some(step) => Operation::Acknowledge(step.parse().unwrap()),
                None => Operation::CreateDirectory(path(0)?),
            },
            "rename" | "renameat" | "renameat2" => Operation::Rename(path(0)?, path(1)?),
            "link" | "linkat" => Operation::Link(path(0)?, path(1)?),
            "unlink" | "unlinkat" | "rmdir" => Operation::Remove(path(0)?),
            _ => panic!("the call {name} is traced, but not modelled"),
        })
    }
}
