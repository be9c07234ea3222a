//! Reads the headers and the XML of responses.

use hyper::HeaderMap;
use percent_encoding::percent_decode_str;

use super::{Element, RequestError, Result};

/// Returns a header's text, which is empty if the header is missing.
pub fn header<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// Parses the body of a response.
pub fn parse_xml(body: &[u8]) -> Result<Element> {
    Element::parse(body).map_err(|error| RequestError::Invalid(error.message().to_owned()))
}

/// Fails unless a document has this root. Anything else must not pass for an empty list.
pub fn expect_root(document: Element, names: &[&str]) -> Result<Element> {
    if names.contains(&&*document.name) {
        return Ok(document);
    }
    Err(RequestError::Invalid(format!("it is {} instead of {}. Check the URL and the port", document.name, names[0])))
}

/// Decodes a key of a listing, if the server has encoded it.
pub fn decode_key(page: &Element, text: &str) -> Result<String> {
    if page.text_of("EncodingType") != Some("url") {
        return Ok(text.to_owned());
    }
    let bytes = percent_decode_str(&text.replace('+', " ")).collect();
    String::from_utf8(bytes).map_err(|_| RequestError::Invalid("a listing has a key that is not UTF-8".to_owned()))
}

/// Returns whether the child with this name is `true`.
pub fn is_true(parent: &Element, name: &'static str) -> bool {
    parent.text_of(name).is_some_and(|text| text.trim().eq_ignore_ascii_case("true"))
}
