//! Tests of the repository's Markdown pages: links resolve, named source files exist, the manual names no source file or commit, and the
//! configuration reference matches `config.toml`.

use std::{
    fs,
    path::{Path, PathBuf},
};

const REFERENCE_HEADING: &str = "# Configuration

This page is generated from [config.toml](../../config.toml). `star config` prints the effective settings.";

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("the repository").to_owned()
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("cannot read {}: {error}", path.display()))
}

fn has_extension(path: impl AsRef<Path>, extension: &str) -> bool {
    path.as_ref().extension().is_some_and(|found| found == extension)
}

/// Returns the files with `extension` below `directory`, without hidden directories, build output and Python environments.
fn files(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).expect("a directory") {
        let entry = entry.expect("an entry");
        let path = entry.path();
        let name = entry.file_name();
        let is_generated = name == "target" || ["CACHEDIR.TAG", "pyvenv.cfg"].iter().any(|tag| path.join(tag).exists());
        if has_extension(&path, extension) {
            found.push(path);
        } else if path.is_dir() && !is_generated && !name.to_string_lossy().starts_with('.') {
            found.extend(files(&path, extension));
        }
    }
    found
}

/// Returns the lines of a page that are outside code blocks.
fn prose(page: &str) -> impl Iterator<Item = &str> {
    page.split("```").step_by(2).flat_map(str::lines)
}

/// Returns the anchor that GitHub gives to a line, if it is a heading.
fn anchor(line: &str) -> Option<String> {
    let title = line.strip_prefix('#')?.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    Some(title.chars().filter(|&letter| letter.is_alphanumeric() || "-_".contains(letter)).collect())
}

fn resolves(page: &Path, link: &str) -> bool {
    let (file, fragment) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { page.to_owned() } else { page.with_file_name(file) };
    target.exists() && (fragment.is_empty() || prose(&read(&target)).filter_map(anchor).any(|name| name == fragment))
}

/// Splits a page into words and paths, without URLs.
fn words(page: &str) -> impl Iterator<Item = &str> {
    let words = page.split(|letter: char| !letter.is_alphanumeric() && !"_-./".contains(letter));
    words.filter(|word| !word.starts_with("//")).map(|word| word.trim_matches(['.', '/']))
}

fn is_commit(word: &str) -> bool {
    (7..=40).contains(&word.len())
        && word.chars().all(|letter| letter.is_ascii_hexdigit())
        && word.contains(char::is_numeric)
        && word.contains(char::is_alphabetic)
}

#[test]
fn all_relative_links_resolve() {
    let mut broken = Vec::new();
    for page in files(&root(), "md") {
        let text = read(&page);
        let outside_code = prose(&text).flat_map(|line| line.split('`').step_by(2));
        let links = outside_code.flat_map(|part| part.split("](").skip(1)).filter_map(|rest| rest.split(')').next());
        for link in links.filter(|link| !link.contains("://") && !resolves(&page, link)) {
            broken.push(format!("{}: {link}", page.display()));
        }
    }
    assert!(broken.is_empty(), "broken links: {broken:#?}");
}

#[test]
fn the_design_pages_name_only_source_files_that_exist() {
    let sources = files(&root(), "rs");
    let mut missing = Vec::new();
    for page in files(&root().join("DESIGN"), "md") {
        for word in words(&read(&page)).filter(|word| has_extension(word, "rs")) {
            if !sources.iter().any(|source| source.ends_with(word)) {
                missing.push(format!("{}: {word}", page.display()));
            }
        }
    }
    assert!(missing.is_empty(), "missing files: {missing:#?}");
}

#[test]
fn the_manual_names_no_source_file_or_commit() {
    for page in files(&root().join("docs"), "md") {
        for word in words(&read(&page)) {
            assert!(!has_extension(word, "rs") && !is_commit(word), "{} names {word}", page.display());
        }
    }
}

/// Converts `config.toml` to Markdown: a heading for each section and key, then the key's default and its comment.
fn configuration_reference(config: &str) -> String {
    let mut parts = vec![REFERENCE_HEADING.to_owned()];
    let mut section = "";
    let is_list = |line: &str| line.starts_with("#   ");
    let is_unset_key = |line: &str| line.starts_with("# stars = ");
    for paragraph in config.trim_end().split("\n\n") {
        let (comment, mut setting): (Vec<_>, Vec<_>) =
            paragraph.lines().partition(|line| line.starts_with('#') && !is_unset_key(line));
        if setting.first().is_some_and(|line| line.starts_with('[')) {
            section = setting.remove(0).trim_matches(['[', ']']);
            parts.push(format!("## {section}"));
        }
        if let Some((key, _)) = setting.first().and_then(|line| line.trim_start_matches("# ").split_once(" = ")) {
            parts.push(format!("### `{section}.{key}`\n\n```toml\n{}\n```", setting.join("\n")));
        }
        for lines in comment.chunk_by(|one, next| is_list(one) == is_list(next)) {
            let text = lines.iter().map(|line| line[1..].trim_start()).collect::<Vec<_>>().join("\n");
            parts.push(if is_list(lines[0]) { format!("```text\n{text}\n```") } else { text.replace('<', "\\<") });
        }
    }
    parts.join("\n\n") + "\n"
}

#[test]
fn the_configuration_reference_is_generated_from_config_toml() {
    let page = root().join("docs/reference/configuration.md");
    let generated = configuration_reference(&read(&root().join("config.toml")));
    if std::env::var_os("UPDATE_DOCS").is_some() {
        fs::write(&page, &generated).expect("the page is writable");
    }
    assert!(read(&page) == generated, "outdated: run `UPDATE_DOCS=1 cargo test -p star-cli documents::`");
}
