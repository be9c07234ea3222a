//! The variants in which one system is measured. In each row, the system counts with its best.

use serde::Serialize;

use super::Row;
use crate::peers::CraqLayout;

/// Where Star's clients send their requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Placement {
    /// Writes go to the key's leader, and reads to the client's own server.
    Leader,
    /// All go to the client's own server, as with JSON clients. That of a lone client is a follower.
    Nearest,
    /// All go to the leader, as for clients that are nearest to it. This is the counterpart of CRAQ's `tail`.
    Hub,
    /// Each client's writes go to all servers in turn, as Star's clients send large values.
    Rotating,
}

/// A variant of a system. In JSON it is one field of its cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(super) enum Layout {
    #[serde(rename = "layout")]
    Craq(CraqLayout),
    #[serde(rename = "placement")]
    Star(Placement),
}

impl Layout {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Craq(layout) => layout.name(),
            Self::Star(Placement::Leader) => "leader",
            Self::Star(Placement::Nearest) => "nearest",
            Self::Star(Placement::Hub) => "hub",
            Self::Star(Placement::Rotating) => "rotating",
        }
    }
}

/// The layouts that one cluster serves.
#[derive(Debug)]
pub(super) enum Layouts {
    /// A single one, which the report does not name.
    Unnamed,
    /// The placements of each row.
    Star,
    /// One or more that have the same chains.
    Craq(Vec<CraqLayout>),
}

impl Layouts {
    pub(super) fn of_row(&self, row: &Row) -> Vec<Option<Layout>> {
        match self {
            Self::Unnamed => vec![None],
            Self::Star => row.placements().iter().map(|placement| Some(Layout::Star(*placement))).collect(),
            Self::Craq(layouts) => layouts.iter().map(|layout| Some(Layout::Craq(*layout))).collect(),
        }
    }

    /// Returns the layout that determines CRAQ's chains.
    pub(super) fn chains(&self) -> CraqLayout {
        if let Self::Craq(layouts) = self { layouts[0] } else { CraqLayout::default() }
    }
}
