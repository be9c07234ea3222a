//! Lists the objects below a prefix, one page at a time.

use std::collections::VecDeque;

use star::{ClientError, ObjectInfo, StarClient};

const PAGE_ENTRIES: u32 = 1000;

/// A cursor over the objects below a prefix. A *path* is a key without the prefix.
#[derive(Debug)]
pub(super) struct Objects {
    client: StarClient,
    prefix: String,
    page: VecDeque<(String, ObjectInfo)>,
    after: Option<String>,
    more: bool,
}

impl Objects {
    pub(super) fn new(client: &StarClient, prefix: &str) -> Self {
        Self { client: client.clone(), prefix: prefix.to_owned(), page: VecDeque::new(), after: None, more: true }
    }

    /// Returns the path of the next object, without advancing.
    pub(super) async fn peek(&mut self) -> Result<Option<&str>, ClientError> {
        while self.page.is_empty() && self.more {
            let listing = self.client.scan(&self.prefix, "", self.after.as_deref(), PAGE_ENTRIES).await?;
            self.more = listing.more;
            self.after = listing.entries.last().map(|entry| entry.key.clone()).or(self.after.take());
            for entry in listing.entries {
                // S3 clients mark a folder with an empty object whose key ends with `/`.
                let info = entry.object.filter(|info| info.size > 0 || !entry.key.ends_with('/'));
                self.page.extend(entry.key.strip_prefix(&self.prefix).map(str::to_owned).zip(info));
            }
        }
        Ok(self.page.front().map(|(path, _)| path.as_str()))
    }

    pub(super) async fn next(&mut self) -> Result<Option<(String, ObjectInfo)>, ClientError> {
        self.peek().await?;
        Ok(self.page.pop_front())
    }

    /// Returns the object at a path. Calls must pass ascending paths.
    pub(super) async fn find(&mut self, path: &str) -> Result<Option<ObjectInfo>, ClientError> {
        while self.peek().await?.is_some_and(|next| next < path) {
            self.page.pop_front();
        }
        Ok(self.page.front().filter(|(next, _)| next == path).map(|(_, info)| info.clone()))
    }

    /// Returns whether there are keys below the path that [`Self::next`] has just returned.
    pub(super) async fn is_folder(&mut self, path: &str) -> Result<bool, ClientError> {
        // Only keys such as `a.txt` sort between `a` and `a/b`, so most paths need no request.
        let following = self.peek().await?.and_then(|next| next.strip_prefix(path)?.bytes().next());
        if following.is_none_or(|byte| byte > b'/') {
            return Ok(false);
        }
        Ok(!self.client.list(&format!("{}{path}/", self.prefix), None, 1).await?.keys.is_empty())
    }
}
