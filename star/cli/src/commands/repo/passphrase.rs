//! Reads a repository's passphrase. It is never an argument, because other users can see those.

use std::{
    env,
    fs::File,
    io::{self, IsTerminal, Read, Write},
    path::Path,
};

use rustix::termios::{LocalModes, OptionalActions, SpecialCodeIndex, tcgetattr, tcsetattr};

use crate::{
    error::{CliError, Exit},
    output,
};

const VARIABLE: &str = "STAR_REPO_PASSPHRASE";
/// A terminal's line cannot be longer.
const BYTES_MAX: usize = 4096;

/// Returns the passphrase from `file`, or else from the variable, or else from `prompt`.
pub(super) fn read(file: Option<&Path>, prompt: fn() -> Result<String, CliError>) -> Result<String, CliError> {
    if let Some(path) = file {
        let name = format!("the passphrase file {}", path.display());
        let mut bytes = Vec::new();
        File::open(path)
            .and_then(|file| file.take(BYTES_MAX as u64 + 1).read_to_end(&mut bytes))
            .map_err(|error| CliError::usage(format!("cannot read {name}: {error}")))?;
        return parse(&bytes, &name);
    }
    if let Some(value) = env::var_os(VARIABLE).filter(|value| !value.is_empty()) {
        return parse(value.as_encoded_bytes(), VARIABLE);
    }
    if !io::stdin().is_terminal() {
        return Err(CliError::usage("the repository needs a passphrase, and there is no terminal for a prompt")
            .hint("pass --passphrase-file FILE, or set STAR_REPO_PASSPHRASE_FILE or STAR_REPO_PASSPHRASE"));
    }
    prompt()
}

/// Asks for the passphrase of an existing repository.
pub(super) fn ask() -> Result<String, CliError> {
    read_hidden("Passphrase of the repository: ")
}

/// Asks twice for the passphrase of a new repository.
pub(super) fn ask_for_new() -> Result<String, CliError> {
    output::note("If you lose the passphrase, you lose every backup in this repository. It cannot be reset.");
    let passphrase = read_hidden("New passphrase: ")?;
    if read_hidden("Repeat it: ")? != passphrase {
        return Err(CliError::new("the two passphrases differ, so nothing was created"));
    }
    Ok(passphrase)
}

/// Reads a line from the terminal without its echo.
fn read_hidden(prompt: &str) -> Result<String, CliError> {
    let mut stdin = io::stdin();
    let usual = tcgetattr(&stdin)?;
    let interrupt = usual.special_codes[SpecialCodeIndex::VINTR];
    let mut hidden = usual.clone();
    // Ctrl-C ends the line instead of the process, which would leave the echo off.
    hidden.local_modes.remove(LocalModes::ECHO | LocalModes::ISIG);
    hidden.local_modes.insert(LocalModes::ICANON);
    hidden.special_codes[SpecialCodeIndex::VEOL] = interrupt;
    tcsetattr(&stdin, OptionalActions::Now, &hidden)?;
    let _ = io::stderr().write_all(prompt.as_bytes());
    let mut line = [0; BYTES_MAX];
    let length = stdin.read(&mut line);
    tcsetattr(&stdin, OptionalActions::Now, &usual)?;
    output::note("");
    let line = &line[..length?];
    if line.last() == Some(&interrupt) {
        return Err(CliError::new("interrupted").exit(Exit::Interrupted));
    }
    parse(line, "the passphrase")
}

/// Removes what editors and shells add, so that every source gives the same passphrase. `name` is the source.
fn parse(bytes: &[u8], name: &str) -> Result<String, CliError> {
    if bytes.len() > BYTES_MAX {
        return Err(CliError::usage(format!("{name} is longer than {BYTES_MAX} bytes")));
    }
    let text = star_core::text::decode(bytes).map_err(|error| {
        CliError::usage(format!("cannot read {name}: {error}")).hint("if it has random bytes, encode them with base64")
    })?;
    let text = text.trim_end_matches(['\r', '\n']);
    if text.is_empty() {
        return Err(CliError::usage(format!("{name} is empty")));
    }
    Ok(text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_line_ends_and_a_byte_order_mark_are_removed() {
        for text in [" a\nb ", " a\nb \n", "\u{feff} a\r\nb \r\n\r\n"] {
            assert_eq!(parse(text.as_bytes(), "it").expect(text), " a\nb ");
        }
        assert_eq!(parse(b"\xff\xfea\0\r\0\n\0", "it").expect("UTF-16"), "a");
        for bytes in [&b""[..], b"\r\n", b"\xff\xfea", b"f\xfcr", b"a\0", &[b'a'; BYTES_MAX + 1]] {
            assert!(parse(bytes, "it").is_err(), "{bytes:?}");
        }
    }
}
