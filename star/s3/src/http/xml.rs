//! XML documents as trees of elements, without attributes and namespaces.

use std::{
    borrow::Cow,
    fmt::{Display, Write},
    str::FromStr,
};

use quick_xml::{Reader, escape::resolve_xml_entity, events::Event};
use serde::{Deserialize, Serialize};

use crate::error::{Code, Result, S3Error, ensure};

pub(crate) const DECLARATION: &str = "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n";

const SHORT_DOCUMENT_BYTES: usize = 512;
const DEPTH_MAX: usize = 16;
/// Enough for 10,000 parts with all their fields.
const ELEMENTS_MAX: usize = 100_000;

/// An element with its text or its children.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Element {
    /// Its name, without a namespace.
    pub name: Cow<'static, str>,
    /// Empty if there are children.
    pub text: String,
    /// The elements in it.
    pub children: Vec<Element>,
}

fn malformed(why: impl Display) -> S3Error {
    Code::MalformedXML.because(format!("the XML is not valid: {why}"))
}

fn write_escaped(mut text: &str, out: &mut String) {
    while let Some(at) = text.bytes().position(|byte| matches!(byte, ..b' ' | b'<' | b'>' | b'&' | b'"')) {
        out.push_str(&text[..at]);
        match text.as_bytes()[at] {
            b'<' => out.push_str("&lt;"),
            b'>' => out.push_str("&gt;"),
            b'&' => out.push_str("&amp;"),
            b'"' => out.push_str("&quot;"),
            control => write!(out, "&#x{control:x};").expect("a string can be written"),
        }
        text = &text[at + 1..];
    }
    out.push_str(text);
}

impl Element {
    pub(crate) fn new(name: impl Into<Cow<'static, str>>) -> Self {
        Self { name: name.into(), ..Self::default() }
    }

    pub(crate) fn with(self, child: Self) -> Self {
        self.with_all([child])
    }

    pub(crate) fn with_all(mut self, children: impl IntoIterator<Item = Self>) -> Self {
        self.children.extend(children);
        self
    }

    /// Adds a child that has only text.
    pub(crate) fn field(self, name: &'static str, text: impl Display) -> Self {
        self.optional(name, Some(text))
    }

    pub(crate) fn optional(self, name: &'static str, text: Option<impl Display>) -> Self {
        self.with_all(text.map(|text| Self { text: text.to_string(), ..Self::new(name) }))
    }

    /// Returns the document that has it as the root.
    pub fn to_document(&self) -> String {
        self.to_document_with([], 0)
    }

    /// Like [`Self::to_document`], with further children that exist only one at a time. They take about `more_bytes`.
    pub(crate) fn to_document_with(&self, more: impl IntoIterator<Item = Self>, more_bytes: usize) -> String {
        let mut out = String::with_capacity(SHORT_DOCUMENT_BYTES + more_bytes);
        out.push_str(DECLARATION);
        let namespace = match &*self.name {
            // Amazon's have no namespace. With one, SDKs do not recognize an error, and scripts do not find a form's result.
            "Error" | "PostResponse" => "",
            "AssumeRoleResponse" | "ErrorResponse" | "GetCallerIdentityResponse" => {
                r#" xmlns="https://sts.amazonaws.com/doc/2011-06-15/""#
            }
            _ => r#" xmlns="http://s3.amazonaws.com/doc/2006-03-01/""#,
        };
        self.write_contents(namespace, &mut out);
        more.into_iter().for_each(|child| child.write(&mut out));
        self.write_end_tag(&mut out);
        out
    }

    fn write(&self, out: &mut String) {
        let attributes = match &*self.name {
            "Grantee" if self.child("URI").is_some() => {
                r#" xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:type="Group""#
            }
            "Grantee" => r#" xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:type="CanonicalUser""#,
            _ => "",
        };
        self.write_contents(attributes, out);
        self.write_end_tag(out);
    }

    /// Writes all but the end tag.
    fn write_contents(&self, attributes: &str, out: &mut String) {
        out.push('<');
        out.push_str(&self.name);
        out.push_str(attributes);
        out.push('>');
        write_escaped(&self.text, out);
        self.children.iter().for_each(|child| child.write(out));
    }

    fn write_end_tag(&self, out: &mut String) {
        out.push_str("</");
        out.push_str(&self.name);
        out.push('>');
    }

    /// Parses a document. It must not have a DTD, so no entity can expand.
    pub fn parse(document: &[u8]) -> Result<Self> {
        let mut reader = Reader::from_str(str::from_utf8(document).map_err(malformed)?);
        reader.config_mut().expand_empty_elements = true;
        let mut current = Self::default();
        let mut parents = Vec::new();
        let mut count = 0;
        loop {
            match reader.read_event().map_err(malformed)? {
                Event::Start(tag) => {
                    count += 1;
                    ensure!(count <= ELEMENTS_MAX, MalformedXML, "the XML has more than {ELEMENTS_MAX} elements");
                    ensure!(parents.len() < DEPTH_MAX, MalformedXML, "the XML has more than {DEPTH_MAX} levels");
                    let name = tag.local_name().into_inner();
                    let is_name = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric());
                    ensure!(is_name, MalformedXML, "the names of XML elements must be letters and digits");
                    parents.push(std::mem::replace(&mut current, Self::new(name.to_owned())));
                }
                Event::End(_) => {
                    if !current.children.is_empty() {
                        current.text.clear();
                        // A list's first allocation has space for four elements.
                        current.children.shrink_to_fit();
                    }
                    current = parents.pop().ok_or_else(|| malformed("an end tag has no start"))?.with(current);
                }
                // Line ends stay as they are: a key with a carriage return must not turn into another key.
                Event::Text(text) => current.text.push_str(&text),
                Event::CData(text) => current.text.push_str(&text),
                // XML forbids it, but a key can contain it, and must be deletable as it was listed.
                Event::GeneralRef(name) if ["#0", "#x0"].contains(&&*name) => current.text.push('\0'),
                Event::GeneralRef(name) => match name.resolve_char_ref().map_err(malformed)? {
                    Some(character) => current.text.push(character),
                    None => current
                        .text
                        .push_str(resolve_xml_entity(&name).ok_or_else(|| malformed("an entity is unknown"))?),
                },
                Event::DocType(_) => return Err(malformed("a DTD is not allowed")),
                Event::Eof if parents.is_empty() && current.children.len() == 1 => {
                    return Ok(current.children.remove(0));
                }
                Event::Eof => return Err(malformed("it must have exactly one complete root element")),
                _ => {}
            }
        }
    }

    /// Returns the children with this name.
    pub fn all(&self, name: &'static str) -> impl Iterator<Item = &Self> {
        self.children.iter().filter(move |child| child.name == name)
    }

    /// Returns the first child with this name.
    pub fn child(&self, name: &'static str) -> Option<&Self> {
        self.all(name).next()
    }

    /// Returns the text of the first child with this name.
    pub fn text_of(&self, name: &'static str) -> Option<&str> {
        self.child(name).map(|child| child.text.as_str())
    }

    pub(crate) fn required(&self, name: &'static str) -> Result<&str> {
        self.text_of(name).ok_or_else(|| malformed(format!("{} lacks {name}", self.name)))
    }

    pub(crate) fn parsed<T: FromStr>(&self, name: &'static str) -> Result<Option<T>> {
        self.text_of(name)
            .map(|text| text.trim().parse().map_err(|_| malformed(format!("{name} has an invalid value"))))
            .transpose()
    }

    /// Returns the children of a configuration, which must be 1 to `limit` rules.
    pub(crate) fn rules(&self, limit: usize) -> Result<&[Self]> {
        ensure!((1..=limit).contains(&self.children.len()), MalformedXML, "there must be 1 to {limit} rules");
        Ok(&self.children)
    }
}
