//! Finds the servers that refuse most writes as `OVERLOADED`.

use std::collections::BTreeMap;

use star_core::{
    health::{Problem, ProblemKind, list},
    status::{OVERLOADED_FIELD, field},
};

/// `texts` has the status of each server, by name.
pub(super) fn find(texts: &BTreeMap<String, String>) -> Option<Problem> {
    let overloaded = texts.iter().filter(|(_, text)| field(text, OVERLOADED_FIELD) == Some(true));
    let names: Vec<&str> = overloaded.map(|(name, _)| name.as_str()).collect();
    if names.is_empty() {
        return None;
    }
    let cause = format!("most writes at {} are refused as OVERLOADED", list(&names));
    let action = "send fewer writes at once, or raise the limit that the clients' errors name";
    Some(Problem::new(ProblemKind::Overloaded, &names, cause, action))
}
