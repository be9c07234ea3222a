//! The bytes of a new object: a word of the command line, a file, or stdin.

use std::{
    fs::{File, Metadata},
    io::{self, IsTerminal, Read, Seek},
    os::fd::AsFd,
    path::PathBuf,
    sync::Arc,
};

use star_core::config::expand_home;

use super::{LONG_BYTES, blocking};
use crate::{error::CliError, output};

/// The most bytes of a pipe that are buffered to find out whether it is short.
pub(super) const SHORT_STREAM_BYTES: u64 = 8 << 20;

/// `@FILE` reads a smaller file like a pipe, because the files of `/proc` and `/sys` do not have the size that they report.
const SIZED_FILE_BYTES_MIN: u64 = 64 << 10;

const PIECE_BYTES: u64 = 1 << 20;

#[derive(Debug)]
pub(crate) struct Input {
    name: String,
    /// `None` after the end.
    file: Option<Arc<File>>,
    /// Bytes that were read, and not returned yet.
    buffer: Vec<u8>,
    /// The expected length.
    size: Option<u64>,
    /// The state of a regular file when it was opened. Reads fail if it changes.
    opened: Option<Metadata>,
}

impl Input {
    pub(crate) fn of_bytes(buffer: Vec<u8>) -> Self {
        Self { name: "the value".to_owned(), file: None, size: Some(buffer.len() as u64), buffer, opened: None }
    }

    /// Reads a regular file, which must keep the size and the modification time of `opened`.
    pub(crate) fn of_file(name: String, file: File, opened: Metadata) -> Self {
        Self { name, file: Some(Arc::new(file)), buffer: Vec::new(), size: Some(opened.len()), opened: Some(opened) }
    }

    /// Opens what a word of the command line stands for: `@FILE`, `-` for stdin, `@@…` for a word that begins with @, or the word
    /// itself. Without a word, it opens stdin.
    pub(crate) async fn of_word(word: Option<&str>) -> Result<Self, CliError> {
        match word {
            None if io::stdin().is_terminal() => Err(CliError::usage("no value given")
                .hint("pass VALUE, @FILE, or - to type it (end with Ctrl-D): star set KEY VALUE")),
            // Scripts that lack the value run with an empty stdin: nothing must take an object's place by mistake.
            None => match Self::of_stdin().await? {
                input if input.buffer.is_empty() => Err(CliError::usage("no value given, and stdin is empty")
                    .hint("to store an empty value, run: star set KEY ''")),
                input => Ok(input),
            },
            Some("-") => Self::of_stdin().await,
            Some(word) => match word.strip_prefix('@') {
                Some(rest) if rest.starts_with('@') => Ok(Self::of_bytes(rest.into())),
                Some(path) => Self::of_path(expand_home(path.into())).await,
                None => Ok(Self::of_bytes(word.into())),
            },
        }
    }

    async fn of_stdin() -> Result<Self, CliError> {
        let file = File::from(io::stdin().as_fd().try_clone_to_owned()?);
        let size = file.metadata().ok().filter(has_size).map(|found| found.len());
        Self::of_stream("stdin".to_owned(), file, size).await
    }

    async fn of_path(path: PathBuf) -> Result<Self, CliError> {
        let name = output::printable(&path.to_string_lossy());
        let opened = blocking(move || File::open(path).and_then(|file| Ok((file.metadata()?, file)))).await;
        match opened.map_err(|error| unreadable(&name, error))? {
            (found, _) if found.is_dir() => Err(CliError::usage(format!("{name} is a directory"))
                .hint("copy its files with `star cp -r DIR star://PREFIX`")),
            (found, file) if has_size(&found) => Ok(Self::of_file(name, file, found)),
            (_, file) => Self::of_stream(name, file, None).await,
        }
    }

    async fn of_stream(name: String, file: File, size: Option<u64>) -> Result<Self, CliError> {
        let mut input = Self { name, file: Some(Arc::new(file)), buffer: Vec::new(), size, opened: None };
        input.fill(SHORT_STREAM_BYTES + 1).await?;
        if input.file.is_none() {
            input.size = Some(input.buffer.len() as u64);
        }
        Ok(input)
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Returns the expected length, or `None` for a long pipe.
    pub(crate) fn size(&self) -> Option<u64> {
        self.size
    }

    pub(crate) fn is_long(&self) -> bool {
        self.size.is_none_or(|size| size > LONG_BYTES)
    }

    /// Returns whether this is a regular file whose size is binding.
    pub(super) fn is_file(&self) -> bool {
        self.opened.is_some()
    }

    /// Returns a second reader of a regular file, for use after this one. It needs [`Self::rewind`].
    pub(super) fn duplicate(&self) -> Self {
        let file = self.file.clone();
        Self { name: self.name.clone(), file, buffer: Vec::new(), size: self.size, opened: self.opened.clone() }
    }

    /// Returns to the beginning of a regular file.
    pub(super) fn rewind(&self) -> Result<(), CliError> {
        self.file.as_deref().map_or(Ok(()), |mut file| file.rewind()).map_err(|error| unreadable(&self.name, error))
    }

    /// Returns the next bytes, or `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<u8>>, CliError> {
        self.fill(PIECE_BYTES).await?;
        Ok(Some(std::mem::take(&mut self.buffer)).filter(|piece| !piece.is_empty()))
    }

    /// Returns all bytes. If there are more than `bytes_max`, it returns `None`, and [`Self::next`] still yields all of them.
    pub(crate) async fn read_all(&mut self, bytes_max: u64) -> Result<Option<Vec<u8>>, CliError> {
        self.fill(bytes_max.saturating_add(1)).await?;
        Ok((self.buffer.len() as u64 <= bytes_max).then(|| std::mem::take(&mut self.buffer)))
    }

    /// Returns the error for a file that changed during the read.
    pub(super) fn changed(&self) -> CliError {
        CliError::new(format!("{} changed while it was read, and was not stored", self.name)).hint("try again")
    }

    /// Reads until the buffer has this many bytes, or the input ends.
    async fn fill(&mut self, bytes: u64) -> Result<(), CliError> {
        let wanted = bytes.saturating_sub(self.buffer.len() as u64);
        let Some(file) = self.file.clone().filter(|_| wanted > 0) else { return Ok(()) };
        let mut buffer = std::mem::take(&mut self.buffer);
        buffer.reserve_exact(wanted.min(self.size.unwrap_or(SHORT_STREAM_BYTES).saturating_add(1)) as usize);
        let read = blocking(move || {
            (&*file).take(wanted).read_to_end(&mut buffer)?;
            Ok((buffer, file.metadata()?))
        });
        let (buffer, now) = read.await.map_err(|error| unreadable(&self.name, error))?;
        let state = |found: &Metadata| (found.len(), found.modified().ok());
        if self.opened.as_ref().is_some_and(|opened| state(opened) != state(&now)) {
            return Err(self.changed());
        }
        if (buffer.len() as u64) < bytes {
            self.file = None;
        }
        self.buffer = buffer;
        Ok(())
    }
}

fn has_size(found: &Metadata) -> bool {
    found.is_file() && found.len() >= SIZED_FILE_BYTES_MIN
}

fn unreadable(name: &str, error: io::Error) -> CliError {
    CliError::from(error).context(format!("cannot read {name}"))
}

#[cfg(test)]
mod tests {
    use std::{fs, time::UNIX_EPOCH};

    use super::*;

    async fn read(word: &str, bytes_max: u64) -> Result<Option<Vec<u8>>, CliError> {
        Input::of_word(Some(word)).await?.read_all(bytes_max).await
    }

    #[tokio::test]
    async fn a_word_is_itself_a_file_or_escaped() {
        assert_eq!(read("plain", 10).await.expect("a word"), Some(b"plain".to_vec()));
        assert_eq!(read("@@at", 10).await.expect("a word"), Some(b"@at".to_vec()));
        assert!(read("@/does/not/exist", 10).await.is_err());
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("value");
        let word = format!("@{}", path.display());
        for length in [10, PIECE_BYTES, PIECE_BYTES + 1] {
            let bytes: Vec<u8> = (0..length).map(|place| (place / 3) as u8).collect();
            fs::write(&path, &bytes).expect("a file");
            assert!(read(&word, length).await.expect("a file").as_ref() == Some(&bytes));
            let mut input = Input::of_word(Some(&word)).await.expect("a file");
            assert!(input.read_all(length - 1).await.expect("a file").is_none(), "one byte too many");
            let mut pieces = Vec::new();
            while let Some(piece) = input.next().await.expect("a piece") {
                pieces.extend(piece);
            }
            assert!(pieces == bytes);
        }
    }

    #[tokio::test]
    async fn a_file_that_changes_during_the_read_is_refused() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("value");
        for new_length in [PIECE_BYTES, 2 * PIECE_BYTES, 3 * PIECE_BYTES] {
            let file = File::create(&path).expect("a file");
            file.set_len(2 * PIECE_BYTES).and_then(|()| file.set_modified(UNIX_EPOCH)).expect("a file");
            let mut input = Input::of_path(path.clone()).await.expect("a file");
            input.next().await.expect("the first piece");
            fs::write(&path, vec![1; new_length as usize]).expect("a file");
            assert!(input.next().await.is_err_and(|error| error.message().contains("changed")), "{new_length}");
        }
    }
}
