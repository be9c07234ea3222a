//! Describes a request.

/// The methods that change nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// `GET`.
    Get,
    /// `HEAD`.
    Head,
}

/// A request before it is encoded and signed.
#[derive(Clone, Debug)]
pub struct Request<'a> {
    /// The HTTP method.
    pub method: Method,
    /// Empty for a request about no bucket.
    pub bucket: &'a str,
    /// The path, which begins with a slash.
    pub path: String,
    /// The parameters of the query.
    pub query: Vec<(&'static str, String)>,
    /// The headers, except those that the client adds.
    pub headers: Vec<(&'static str, String)>,
    /// Whether status 404 counts as a success.
    pub accepts_missing: bool,
}

impl<'a> Request<'a> {
    /// Returns a GET of a bucket.
    pub fn get(bucket: &'a str) -> Self {
        Self {
            method: Method::Get,
            bucket,
            path: format!("/{bucket}"),
            query: Vec::new(),
            headers: Vec::new(),
            accepts_missing: false,
        }
    }

    /// Returns a GET of an object.
    pub fn object(bucket: &'a str, key: &str) -> Self {
        Self { path: format!("/{bucket}/{key}"), ..Self::get(bucket) }
    }

    /// Adds a parameter to the query.
    #[must_use]
    pub fn parameter(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.query.push((name, value.into()));
        self
    }

    /// Returns whether the query has this parameter.
    pub fn has(&self, parameter: &str) -> bool {
        self.query.iter().any(|(name, _)| *name == parameter)
    }

    /// Adds a header.
    #[must_use]
    pub fn header(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }
}
