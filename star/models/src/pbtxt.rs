//! `config.pbtxt`, a protocol buffer as text, as the JSON that Triton's load request takes.

use serde_json::{Map, Number, Value};

/// The repeated fields of Triton's `ModelConfig`. The text does not tell a list of one from a single value.
const LISTS: &[&str] = &[
    "agents",
    "batch_input",
    "batch_output",
    "bool_false_true",
    "buckets",
    "control",
    "control_input",
    "cpu_execution_accelerator",
    "dim",
    "dims",
    "fp32_false_true",
    "gpu_execution_accelerator",
    "gpus",
    "graph_spec",
    "initial_state",
    "input",
    "instance_group",
    "int32_false_true",
    "metric_control",
    "model_warmup",
    "op_library_filename",
    "output",
    "preferred_batch_size",
    "profile",
    "resources",
    "secondary_devices",
    "shape",
    "source_input",
    "state",
    "step",
    "target_name",
    "versions",
];
/// How deep messages may lie in each other.
const DEPTH_MAX: usize = 32;

/// The text as JSON; else the line and what is wrong there.
pub(crate) fn to_json(text: &str) -> Result<Map<String, Value>, String> {
    let mut parser = Parser { text, at: 0 };
    parser.message(None, 0).map_err(|why| {
        let line = text[..parser.at].matches('\n').count() + 1;
        format!("line {line}: {why}")
    })
}

struct Parser<'a> {
    text: &'a str,
    at: usize,
}

impl<'a> Parser<'a> {
    /// What comes next, after blanks and comments.
    fn peek(&mut self) -> Option<char> {
        loop {
            let rest = self.text[self.at..].trim_start();
            self.at = self.text.len() - rest.len();
            if !rest.starts_with('#') {
                return rest.chars().next();
            }
            self.at += rest.find('\n').unwrap_or(rest.len());
        }
    }

    fn take(&mut self, wanted: char) -> bool {
        let is_there = self.peek() == Some(wanted);
        if is_there {
            self.at += wanted.len_utf8();
        }
        is_there
    }

    /// A name or a number.
    fn word(&mut self) -> Result<&'a str, String> {
        let next = self.peek();
        let rest = &self.text[self.at..];
        let end = rest.find(|c: char| !(c.is_ascii_alphanumeric() || "_.+-".contains(c))).unwrap_or(rest.len());
        self.at += end;
        match (end, next) {
            (0, Some(odd)) => Err(format!("expected a name or a value, found {odd:?}")),
            (0, None) => Err("the file ends too early".to_owned()),
            _ => Ok(&rest[..end]),
        }
    }

    /// Fields up to the closing bracket, or to the end of the text.
    fn message(&mut self, end: Option<char>, depth: usize) -> Result<Map<String, Value>, String> {
        if depth > DEPTH_MAX {
            return Err("brackets are nested too deeply".to_owned());
        }
        let mut fields: Vec<(&str, Vec<Value>)> = Vec::new();
        while self.peek() != end {
            let name = self.word()?;
            let has_colon = self.take(':');
            let mut values = Vec::new();
            if self.take('[') {
                while !self.take(']') {
                    values.push(self.value(depth)?);
                    self.take(',');
                }
            } else if has_colon || matches!(self.peek(), Some('{' | '<')) {
                values.push(self.value(depth)?);
            } else {
                return Err(format!("a colon is missing after {name:?}"));
            }
            if !self.take(',') {
                self.take(';');
            }
            match fields.iter_mut().find(|(known, _)| *known == name) {
                Some((_, all)) => all.append(&mut values),
                None => fields.push((name, values)),
            }
        }
        if let Some(end) = end {
            self.take(end);
        }
        let mut message = Map::new();
        for (name, values) in fields {
            message.insert(name.to_owned(), field(name, values)?);
        }
        Ok(message)
    }

    fn value(&mut self, depth: usize) -> Result<Value, String> {
        match self.peek() {
            Some(open @ ('{' | '<')) => {
                self.at += 1;
                self.message(Some(if open == '{' { '}' } else { '>' }), depth + 1).map(Value::Object)
            }
            Some('"' | '\'') => {
                let mut bytes = Vec::new();
                // Strings that follow each other are one.
                while let Some(quote @ ('"' | '\'')) = self.peek() {
                    self.string(quote, &mut bytes)?;
                }
                String::from_utf8(bytes).map(Value::String).map_err(|_| "a string that is not UTF-8".to_owned())
            }
            _ => self.word().map(plain),
        }
    }

    fn string(&mut self, quote: char, bytes: &mut Vec<u8>) -> Result<(), String> {
        let mut rest = &self.text.as_bytes()[self.at + 1..];
        loop {
            match rest.split_off_first().copied() {
                None | Some(b'\n') => return Err(UNTERMINATED.into()),
                Some(b'\\') => unescape(&mut rest, bytes)?,
                Some(byte) if byte == quote as u8 => break,
                Some(byte) => bytes.push(byte),
            }
        }
        self.at = self.text.len() - rest.len();
        Ok(())
    }
}

const UNTERMINATED: &str = "unterminated string";

/// Decodes the escape sequence that follows a backslash.
fn unescape(rest: &mut &[u8], bytes: &mut Vec<u8>) -> Result<(), String> {
    let first = rest.first().copied().filter(|byte| *byte != b'\n').ok_or(UNTERMINATED)?;
    let invalid = || format!("invalid escape \\{} in a string", first.escape_ascii());
    let (prefix, radix, digits) = match first {
        b'0'..=b'7' => (0, 8, 1..=3),
        b'x' | b'X' => (1, 16, 1..=2),
        b'u' => (1, 16, 4..=4),
        b'U' => (1, 16, 8..=8),
        _ => {
            let place = b"abfnrtv\\\"'?".iter().position(|name| *name == first).ok_or_else(invalid)?;
            bytes.push(b"\x07\x08\x0c\n\r\t\x0b\\\"'?"[place]);
            *rest = &rest[1..];
            return Ok(());
        }
    };
    let values = rest[prefix..].iter().take(*digits.end()).map_while(|byte| char::from(*byte).to_digit(radix));
    let (count, number) = values.fold((0, 0), |(count, number), digit| (count + 1, number * radix + digit));
    if !digits.contains(&count) {
        return Err(invalid());
    }
    *rest = &rest[prefix + count..];
    if matches!(first, b'u' | b'U') {
        bytes.extend(char::from_u32(number).ok_or_else(invalid)?.encode_utf8(&mut [0; 4]).bytes());
    } else {
        bytes.push(number as u8);
    }
    Ok(())
}

/// A number, `true`, `false`, or the name of an enumeration's value.
fn plain(word: &str) -> Value {
    let hexadecimal = word.strip_prefix("0x").and_then(|digits| u64::from_str_radix(digits, 16).ok());
    if let Some(number) = hexadecimal.or_else(|| word.parse().ok()) {
        return number.into();
    }
    if let Ok(number) = word.parse::<i64>() {
        return number.into();
    }
    let number = word
        .starts_with(|c: char| c.is_ascii_digit() || "+-.".contains(c))
        .then(|| word.trim_end_matches(['f', 'F']).parse().ok().and_then(Number::from_f64));
    match (number.flatten(), word) {
        (Some(number), _) => Value::Number(number),
        (None, "true") => true.into(),
        (None, "false") => false.into(),
        (None, name) => name.into(),
    }
}

/// A field's values: a map where all are pairs of key and value, a list where the field is one, else the last.
fn field(name: &str, mut values: Vec<Value>) -> Result<Value, String> {
    let is_pair = |value: &Value| value.as_object().is_some_and(|message| message.contains_key("key"));
    if !values.is_empty() && values.iter().all(is_pair) {
        let pairs = values.iter_mut().map(|pair| {
            let key = match &pair["key"] {
                Value::String(key) => key.clone(),
                other => other.to_string(),
            };
            (key, pair["value"].take())
        });
        return Ok(Value::Object(pairs.collect()));
    }
    if LISTS.contains(&name) {
        return Ok(Value::Array(values));
    }
    match (values.pop(), values.is_empty()) {
        (Some(value), true) => Ok(value),
        _ => Err(format!("{name:?} takes one value")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_configuration_becomes_json() {
        let text = r#"
            # A comment.
            name: "mlp"  backend: 'pyt' "hon"
            max_batch_size: 8
            input [ { name: "x" data_type: TYPE_FP32 dims: [ -1, 4 ] }, { name: "y", data_type: TYPE_INT64; dims: 1 } ]
            output { name: "z\n" data_type: TYPE_FP32 dims: 2 dims: 3 }
            instance_group < count: 2 kind: KIND_CPU >
            parameters { key: "a" value: { string_value: "1" } }
            parameters: { key: "b" value { string_value: "2" } }
            dynamic_batching { }
            optimization { gather_kernel_buffer_threshold: 0x10 }
            response_cache { enable: true }
            half: -0.5f
        "#;
        let expected = json!({
            "name": "mlp", "backend": "python", "max_batch_size": 8,
            "input": [
                {"name": "x", "data_type": "TYPE_FP32", "dims": [-1, 4]},
                {"name": "y", "data_type": "TYPE_INT64", "dims": [1]},
            ],
            "output": [{"name": "z\n", "data_type": "TYPE_FP32", "dims": [2, 3]}],
            "instance_group": [{"count": 2, "kind": "KIND_CPU"}],
            "parameters": {"a": {"string_value": "1"}, "b": {"string_value": "2"}},
            "dynamic_batching": {}, "optimization": {"gather_kernel_buffer_threshold": 16},
            "response_cache": {"enable": true}, "half": -0.5,
        });
        assert_eq!(to_json(text).map(Value::Object), Ok(expected));
        assert_eq!(to_json(""), Ok(Map::new()));
    }

    #[test]
    fn strings_have_the_escapes_of_protobuf() {
        let text = r#"name: "\303\251\x41\0\1011\u00e9\U0001F600\a\v\'""#;
        assert_eq!(to_json(text).unwrap()["name"], "éA\0A1é😀\x07\x0b'");
        for text in [r#"a: "\x""#, r#"a: "\u12""#, r#"a: "\Uffffffff""#, r#"a: "\q""#] {
            assert!(to_json(text).unwrap_err().contains("invalid escape"), "{text}");
        }
    }

    #[test]
    fn errors_name_the_line() {
        for (text, line) in [
            ("name: \"a\"\nbackend \"b\"", "line 2: a colon"),
            ("name: \"a\nb\"", "line 1: unterminated string"),
            ("input [ {\n name: \"x\" }", "line 2: the file ends"),
            ("a: {", "line 1: the file ends"),
            ("\n\n}", "line 3: expected a name or a value, found '}'"),
            ("name: \"a\" name: \"b\"", "line 1: \"name\" takes one"),
            ("a: \"\\", "line 1: unterminated string"),
            ("é: 1", "line 1: expected a name or a value, found 'é'"),
        ] {
            let error = to_json(text).expect_err(text);
            assert!(error.starts_with(line), "{text:?}: {error}");
        }
        assert!(to_json(&"a {".repeat(100_000)).is_err());
    }
}
