//! What is pushed: a model directory as Triton knows it, or one ONNX file.

use std::{
    collections::BTreeSet,
    fs, io,
    io::Read,
    path::{Component, Path, PathBuf},
    time::SystemTime,
};

use serde_json::{Map, Value};

use crate::{ModelError, onnx::summarize, pbtxt};

const CONFIG: &str = "config.pbtxt";
/// Runs an ONNX model with onnxruntime. It tells Triton the inputs and outputs itself.
const ONNX_PY: &str = include_str!("onnx_model.py");
/// How deep directories may lie in each other.
const DEPTH_MAX: usize = 16;
/// How the hidden files of version control, editors and downloads begin, after the dot.
const TOOL_FILES: [&str; 7] = ["git", "cache", "DS_Store", "_", "ipynb_checkpoints", "idea", "vscode"];

/// A model on this machine, ready to be pushed.
#[derive(Clone, Debug, PartialEq)]
pub struct Source {
    /// Triton's configuration of the model, without its name.
    pub(crate) config: Map<String, Value>,
    /// Where each file comes from, by its path in the model.
    pub(crate) files: Vec<(String, Content)>,
    bytes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Content {
    File(PathBuf),
    Text(&'static str),
}

impl Content {
    /// Returns a file's size and modification time, which change when it is written or replaced.
    pub(crate) fn state(&self) -> Result<Option<(u64, SystemTime)>, ModelError> {
        let Self::File(path) = self else { return Ok(None) };
        let state = fs::metadata(path).and_then(|found| Ok((found.len(), found.modified()?)));
        state.map(Some).map_err(|error| ModelError::unreadable(path, &error))
    }

    pub(crate) fn open(&self) -> Result<Box<dyn Read + Send>, ModelError> {
        match self {
            Self::File(path) => Ok(Box::new(fs::File::open(path).map_err(|error| self.unreadable(&error))?)),
            Self::Text(text) => Ok(Box::new(text.as_bytes())),
        }
    }

    /// What an error of reading it is called.
    pub(crate) fn unreadable(&self, error: &io::Error) -> ModelError {
        match self {
            Self::File(path) => ModelError::unreadable(path, error),
            Self::Text(_) => ModelError::unreadable(Path::new("model.py"), error),
        }
    }
}

impl Source {
    /// Looks at a model directory or an `.onnx` file.
    pub fn open(path: &Path) -> Result<Self, ModelError> {
        let about = fs::metadata(path).map_err(|error| ModelError::unreadable(path, &error))?;
        let (config, files) = if about.is_dir() { directory(path)? } else { onnx(path)? };
        let length = |content: &Content| match content {
            Content::File(path) => fs::metadata(path).map_or(0, |about| about.len()),
            Content::Text(text) => text.len() as u64,
        };
        let bytes = files.iter().map(|(_, content)| length(content)).sum();
        Ok(Self { config, files, bytes })
    }

    /// The length of all files together.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }
}

/// The configuration of a model in Python. Triton completes it with what the model says of itself.
fn python() -> Map<String, Value> {
    Map::from_iter([("backend".to_owned(), "python".into())])
}

type Parts = (Map<String, Value>, Vec<(String, Content)>);

fn directory(path: &Path) -> Result<Parts, ModelError> {
    let mut files = Vec::new();
    collect(path, "", 0, &mut files)?;
    files.sort_by(|one, other| one.0.cmp(&other.0));
    let shown = path.display();
    if !files.iter().any(|(name, _)| is_in_version(name)) {
        let cure = "a model directory has config.pbtxt and its files in 1/, such as 1/model.py";
        return Err(ModelError::wrong(format!("{shown} has no version directory with files"), cure));
    }
    let Some(place) = files.iter().position(|(name, _)| name == CONFIG) else {
        if files.iter().any(|(name, _)| name.ends_with("/model.py")) {
            return Ok((python(), files));
        }
        let cure = "write one, or push the .onnx file itself: its configuration is then generated";
        return Err(ModelError::wrong(format!("{shown} has no {CONFIG}"), cure));
    };
    files.remove(place);
    let file = path.join(CONFIG);
    let text = star_core::bounded::read_text(&file).map_err(|error| ModelError::unreadable(&file, &error))?;
    let mut config = pbtxt::to_json(&text).map_err(|why| {
        ModelError::wrong(format!("{}, {why}", file.display()), "correct this line; Triton would refuse it, too")
    })?;
    // A model goes by the name that it is pushed under.
    config.remove("name");
    if config.get("parameters").is_some_and(|parameters| !parameters.is_object()) {
        let cure = "write each as: parameters { key: \"…\" value { string_value: \"…\" } }";
        return Err(ModelError::wrong(format!("the parameters in {} have no keys", file.display()), cure));
    }
    Ok((config, files))
}

/// Returns whether an entry is no part of a model: what tools leave behind, and what is hidden outside the version directories.
fn is_left_out(under: &str, name: &str) -> bool {
    let Some(hidden) = name.strip_prefix('.') else { return name == "__pycache__" };
    !is_in_version(under) || TOOL_FILES.iter().any(|start| hidden.starts_with(start)) || hidden.ends_with("_cache")
}

fn is_in_version(path: &str) -> bool {
    path.split_once('/').is_some_and(|(top, _)| top.parse::<u64>().is_ok())
}

/// Adds the model's files below a directory.
fn collect(path: &Path, under: &str, depth: usize, files: &mut Vec<(String, Content)>) -> Result<(), ModelError> {
    if depth > DEPTH_MAX {
        let cure = "check for a symbolic link to a parent directory";
        return Err(ModelError::wrong(format!("{} has too many nested directories", path.display()), cure));
    }
    let unreadable = |error: io::Error| ModelError::unreadable(path, &error);
    for entry in fs::read_dir(path).map_err(unreadable)? {
        let entry = entry.map_err(unreadable)?;
        let (path, name) = (entry.path(), entry.file_name());
        let Some(name) = name.to_str() else {
            return Err(ModelError::wrong(format!("{} has a name that is not UTF-8", path.display()), "rename it"));
        };
        if is_left_out(under, name) {
            continue;
        }
        if name.starts_with('.') {
            let cure = "rename it if the model needs it, and otherwise move it out of the version directory";
            return Err(ModelError::wrong(format!("{} is hidden, and may hold credentials", path.display()), cure));
        }
        let about = fs::metadata(&path).map_err(|error| ModelError::unreadable(&path, &error))?;
        if about.is_dir() {
            collect(&path, &format!("{under}{name}/"), depth + 1, files)?;
        } else if about.is_file() {
            files.push((format!("{under}{name}"), Content::File(path)));
        }
    }
    Ok(())
}

fn onnx(path: &Path) -> Result<Parts, ModelError> {
    let mut first = [0];
    let read = fs::File::open(path).and_then(|mut file| file.read(&mut first));
    read.map_err(|error| ModelError::unreadable(path, &error))?;
    // Every writer of protocol buffers begins with the first field, here the number of the format.
    if first != [0x08] {
        let cure =
            "give an .onnx file or a model directory; where the file is a pointer of Git LFS, run `git lfs pull`";
        return Err(ModelError::wrong(format!("{} is not an ONNX model", path.display()), cure));
    }
    let mut files = vec![
        ("1/model.onnx".to_owned(), Content::File(path.to_owned())),
        ("1/model.py".to_owned(), Content::Text(ONNX_PY)),
    ];
    for location in external_data(path)? {
        let (name, file) = (format!("1/{location}"), path.with_file_name(&location));
        let is_inside = Path::new(&location).components().all(|part| matches!(part, Component::Normal(_)));
        if !is_inside || files.iter().any(|(known, _)| *known == name) {
            let cure = "save it again with its weights beside it: onnx.save(model, path, save_as_external_data=True)";
            return Err(ModelError::wrong(
                format!("{} keeps weights at the unusable path {location:?}", path.display()),
                cure,
            ));
        }
        if !file.is_file() {
            let what = format!("{} keeps weights in {}, which is missing", path.display(), file.display());
            return Err(ModelError::wrong(what, "copy that file together with the model"));
        }
        files.push((name, Content::File(file)));
    }
    Ok((python(), files))
}

/// Returns the relative paths of an ONNX model's external data. Refuses a model that Triton cannot run.
fn external_data(path: &Path) -> Result<BTreeSet<String>, ModelError> {
    let summary = fs::File::open(path).and_then(|file| summarize(&file, file.metadata()?.len()));
    let summary = summary.map_err(|error| match error.kind() {
        io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => ModelError::wrong(
            format!("{} is cut off, or is not an ONNX model", path.display()),
            "download or export it again",
        ),
        _ => ModelError::unreadable(path, &error),
    })?;
    if let Some(name) = summary.non_tensors.first() {
        let what = format!(
            "the input or output {name:?} of {} is not a tensor, and Triton supports only tensors",
            path.display()
        );
        let cure = "export it with tensors only; for scikit-learn: to_onnx(model, x, options={\"zipmap\": False})";
        return Err(ModelError::wrong(what, cure));
    }
    Ok(summary.locations.iter().map(|location| location.trim_start_matches("./").to_owned()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::onnx::tests::model;

    fn wrong(path: &Path) -> String {
        let error = Source::open(path).expect_err("it does not fit");
        format!("{error}; {}", error.cure().expect("a cure"))
    }

    #[test]
    fn a_directory_is_a_model_with_a_version() {
        let place = tempfile::tempdir().expect("a directory");
        let path = place.path();
        assert!(wrong(&path.join("none")).contains("none"));
        assert!(wrong(path).contains("no version directory"));
        for directory in ["1/__pycache__", "1/deep", ".git"] {
            fs::create_dir_all(path.join(directory)).expect("a directory");
        }
        for file in ["1/weights", "1/__pycache__/x", "1/deep/w", ".git/x", "1/.gitkeep", ".env", "labels.txt"] {
            fs::write(path.join(file), "123").expect("a file");
        }
        assert!(wrong(path).contains("no config.pbtxt"));
        fs::write(path.join("1/model.py"), "pass").expect("a file");
        assert_eq!(Source::open(path).expect("a model").config, python());
        fs::write(path.join(CONFIG), "name: \"other\"\nmax_batch_size: ").expect("a file");
        assert!(wrong(path).contains("config.pbtxt, line 2: the file ends"));
        fs::write(path.join(CONFIG), "name: \"other\"\nmax_batch_size: 4").expect("a file");
        let source = Source::open(path).expect("a model");
        assert_eq!(source.config, Map::from_iter([("max_batch_size".to_owned(), 4.into())]));
        let names: Vec<_> = source.files.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!((names, source.bytes()), (vec!["1/deep/w", "1/model.py", "1/weights", "labels.txt"], 13));
        fs::write(path.join("1/deep/.table"), "123").expect("a file");
        assert!(wrong(path).contains("1/deep/.table is hidden"));
        for file in ["1/deep/.table", ".env"] {
            fs::remove_file(path.join(file)).expect("the file");
        }
        std::os::unix::fs::symlink(path, path.join("1/loop")).expect("a link");
        assert!(wrong(path).contains("too many nested directories"));
    }

    #[test]
    fn an_onnx_file_brings_its_weights() {
        let place = tempfile::tempdir().expect("a directory");
        let path = place.path().join("m.onnx");
        fs::write(&path, "version https://git-lfs").expect("a file");
        assert!(wrong(&path).contains("m.onnx is not an ONNX model; "));
        for (bytes, error) in [
            (model("m.onnx.data", 1), "m.onnx.data, which is missing"),
            (model("../m.onnx", 1), "unusable path"),
            (model("/etc/passwd", 1), "unusable path"),
            (model("model.py", 1), "unusable path"),
            (model("m.onnx", 4), "output \"y\""),
            (model("m.onnx", 1)[..20].to_vec(), "is cut off"),
        ] {
            fs::write(&path, bytes).expect("a file");
            assert!(wrong(&path).contains(error), "{}", wrong(&path));
        }
        fs::write(&path, model("./m.onnx.data", 1)).expect("a file");
        fs::write(place.path().join("m.onnx.data"), "w").expect("a file");
        let names: Vec<_> = Source::open(&path).expect("a model").files.into_iter().map(|(name, _)| name).collect();
        assert_eq!(names, ["1/model.onnx", "1/model.py", "1/m.onnx.data"]);
    }
}
