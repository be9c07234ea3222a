//! A model of a disk that promises only what POSIX does. A file's bytes are durable after its sync, and a name after that of its directory.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
    rc::Rc,
};

use xxhash_rust::xxh3::{Xxh3, xxh3_64, xxh3_128};

use super::trace::{Operation, is_modelled};

/// What survives besides the durable state.
#[derive(Clone, Copy, Debug)]
pub(super) enum Crash {
    /// Everything.
    Kill,
    Nothing,
    /// All changes of directories.
    Names,
    /// The last change of each directory.
    LastName,
    /// All bytes of files.
    Bytes,
    /// Some changes of each directory, and some bytes of each file.
    Random(u64),
}

/// The bytes of a file, with their hash.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Contents(Rc<[u8]>, u128);

impl Contents {
    fn new(bytes: &[u8]) -> Self {
        Self(bytes.into(), xxh3_128(bytes))
    }
}

/// The files of a journal, and its directories as `None`.
pub(super) type Image = BTreeMap<PathBuf, Option<Contents>>;

/// An atomic change of a directory: each name gets a node, or is removed.
type Change = Vec<(OsString, Option<usize>)>;

enum Node {
    File {
        current: Contents,
        durable: Contents,
    },
    /// All changes in order, and how many of them are durable.
    Directory {
        changes: Vec<Change>,
        durable: usize,
    },
}

const ROOT: usize = 0;

pub(super) struct Disk {
    nodes: Vec<Node>,
    /// The node and the position of each descriptor.
    descriptors: BTreeMap<u64, (usize, usize)>,
}

fn entries<'c>(changes: impl Iterator<Item = &'c Change>) -> BTreeMap<&'c OsString, usize> {
    let latest: BTreeMap<_, _> = changes.flatten().map(|(name, node)| (name, *node)).collect();
    latest.into_iter().filter_map(|(name, node)| Some((name, node?))).collect()
}

fn name_of(path: &Path) -> OsString {
    path.file_name().unwrap().to_owned()
}

impl Disk {
    pub(super) fn new() -> Self {
        Self { nodes: vec![Node::Directory { changes: Vec::new(), durable: 0 }], descriptors: BTreeMap::new() }
    }

    fn find(&self, path: &Path) -> Option<usize> {
        path.iter().try_fold(ROOT, |node, name| {
            let Node::Directory { changes, .. } = &self.nodes[node] else { return None };
            changes.iter().flatten().rfind(|(changed, _)| changed == name)?.1
        })
    }

    /// Changes the directory that has `path`.
    fn change(&mut self, path: &Path, change: Change) {
        let parent = self.find(path.parent().unwrap()).expect("the directory exists");
        let Node::Directory { changes, .. } = &mut self.nodes[parent] else { panic!("{path:?} is in a file") };
        changes.push(change);
    }

    fn create(&mut self, path: &Path, node: Node) -> usize {
        self.nodes.push(node);
        self.change(path, vec![(name_of(path), Some(self.nodes.len() - 1))]);
        self.nodes.len() - 1
    }

    fn edit(&mut self, fd: u64, edit: impl FnOnce(&mut Vec<u8>, &mut usize)) {
        let (node, position) = self.descriptors.get_mut(&fd).unwrap();
        let Node::File { current, .. } = &mut self.nodes[*node] else { return };
        let mut bytes = current.0.to_vec();
        edit(&mut bytes, position);
        *current = Contents::new(&bytes);
    }

    fn write(&mut self, fd: u64, at: Option<usize>, written: &[u8]) {
        self.edit(fd, |bytes, position| {
            let start = at.unwrap_or(*position);
            bytes.resize(bytes.len().max(start + written.len()), 0);
            bytes[start..][..written.len()].copy_from_slice(written);
            *position += if at.is_none() { written.len() } else { 0 };
        });
    }

    pub(super) fn apply(&mut self, operation: &Operation) {
        match operation {
            Operation::Open { fd, path, truncates } => {
                let empty = Node::File { current: Contents::new(&[]), durable: Contents::new(&[]) };
                let node = self.find(path).unwrap_or_else(|| self.create(path, empty));
                self.descriptors.insert(*fd, (node, 0));
                if *truncates {
                    self.edit(*fd, |bytes, _| bytes.clear());
                }
            }
            Operation::Write { fd, at, bytes } => self.write(*fd, *at, bytes),
            Operation::Seek { fd, to } => self.descriptors.get_mut(fd).unwrap().1 = *to,
            Operation::SetLength { fd, bytes: length } => self.edit(*fd, |bytes, _| bytes.resize(*length, 0)),
            Operation::Copy { from, to, bytes: length } => {
                let mut copied = Vec::new();
                self.edit(*from, |bytes, position| {
                    copied = bytes[*position..][..*length].to_vec();
                    *position += length;
                });
                self.write(*to, None, &copied);
            }
            Operation::Sync { fd, .. } => match &mut self.nodes[self.descriptors[fd].0] {
                Node::File { current, durable } => *durable = current.clone(),
                Node::Directory { changes, durable } => *durable = changes.len(),
            },
            Operation::CreateDirectory(path) => {
                _ = self.create(path, Node::Directory { changes: Vec::new(), durable: 0 });
            }
            Operation::Rename(from, to) => {
                assert_eq!(from.parent(), to.parent());
                self.change(to, vec![(name_of(from), None), (name_of(to), self.find(from))]);
            }
            Operation::Link(from, to) => self.change(to, vec![(name_of(to), self.find(from))]),
            Operation::Remove(path) => self.change(path, vec![(name_of(path), None)]),
            Operation::Acknowledge(_) => {}
        }
    }

    /// Returns the files after a crash.
    pub(super) fn after(&self, crash: Crash) -> Image {
        let random = |seed: u64, node: usize, draw: usize| {
            xxh3_64([seed, node as u64, draw as u64].map(u64::to_le_bytes).as_flattened()) as usize
        };
        let mut image = Image::new();
        let mut unvisited = vec![(PathBuf::new(), ROOT)];
        while let Some((path, node)) = unvisited.pop() {
            let contents = match &self.nodes[node] {
                Node::File { current, durable } => Some(match crash {
                    Crash::Kill | Crash::Bytes => current.clone(),
                    Crash::Random(seed) if current != durable => {
                        Contents::new(&current.0[..current.0.len() * (random(seed, node, 0) % 3) / 2])
                    }
                    _ => durable.clone(),
                }),
                Node::Directory { changes, durable } => {
                    let survives = |place: &usize| match crash {
                        _ if place < durable => true,
                        Crash::Kill | Crash::Names => true,
                        Crash::Nothing | Crash::Bytes => false,
                        Crash::LastName => place + 1 == changes.len(),
                        Crash::Random(seed) => random(seed, node, *place).is_multiple_of(2),
                    };
                    let entries = entries((0..changes.len()).filter(survives).map(|place| &changes[place]));
                    unvisited.extend(entries.into_iter().map(|(name, node)| (path.join(name), node)));
                    None
                }
            };
            if node != ROOT {
                image.insert(path, contents);
            }
        }
        image
    }
}

pub(super) fn digest(image: &Image) -> u128 {
    let mut hasher = Xxh3::new();
    for (path, contents) in image {
        hasher.update(path.as_os_str().as_encoded_bytes());
        hasher.update(&contents.as_ref().map_or(0, |contents| contents.1).to_le_bytes());
    }
    hasher.digest128()
}

pub(super) fn write(image: &Image, journal: &Path) {
    for (path, contents) in image {
        match contents {
            Some(contents) => fs::write(journal.join(path), &contents.0).unwrap(),
            None => fs::create_dir(journal.join(path)).unwrap(),
        }
    }
}

/// Reads the modelled files of a real journal.
pub(super) fn read(journal: &Path) -> Image {
    let mut image = Image::new();
    let mut unvisited = vec![journal.to_owned()];
    while let Some(directory) = unvisited.pop() {
        for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
            let relative = path.strip_prefix(journal).unwrap().to_owned();
            if is_modelled(&relative) {
                image.insert(relative, path.is_file().then(|| Contents::new(&fs::read(&path).unwrap())));
                unvisited.extend(path.is_dir().then_some(path));
            }
        }
    }
    image
}
