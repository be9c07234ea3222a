//! `star ls --long` and `--delimiter`: listings of objects' descriptions and common prefixes.

use serde_json::json;
use star::{ListEntry, StarClient};

use super::{LsArgs, PAGE_KEYS, note_limit, print_lines, print_with_nul};
use crate::{
    args::GlobalArgs,
    commands::stat::JsonInfo,
    error::{CliError, CliResult, Exit},
    output,
};

/// Prints at most `limit` entries.
pub(super) async fn print(global: &GlobalArgs, args: &LsArgs, client: &StarClient, limit: usize) -> CliResult {
    let delimiter = args.delimiter.as_deref().unwrap_or_default();
    let mut after = None::<String>;
    let mut left = limit;
    let mut more = true;
    let mut all = Vec::new();
    while more && left > 0 {
        let page = client.scan(&args.prefix, delimiter, after.as_deref(), left.min(PAGE_KEYS) as u32).await?;
        left = left.saturating_sub(page.entries.len());
        after = page.entries.last().map(|entry| entry.key.clone());
        more = page.more && after.is_some();
        if global.json { all.extend(page.entries) } else { print_page(args, page.entries)? }
    }
    if global.json {
        print_json(args, all, more)?;
    } else if more {
        note_limit(limit);
    }
    Ok(Exit::Done)
}

fn print_page(args: &LsArgs, entries: Vec<ListEntry>) -> Result<(), CliError> {
    let line = |entry: ListEntry| if args.long { long_line(&entry, args.human_readable) } else { entry.key };
    let lines: Vec<String> = entries.into_iter().map(line).collect();
    if args.null { print_with_nul(&lines) } else { print_lines(&lines) }
}

fn long_line(entry: &ListEntry, human_readable: bool) -> String {
    let info = entry.object.as_ref();
    let time = info.and_then(|info| info.modified_ms).map(output::time);
    let size = info.map(|info| if human_readable { output::bytes(info.size) } else { info.size.to_string() });
    let [time, size] = [time, size].map(|field| field.unwrap_or_else(|| "-".to_owned()));
    format!("{time:20} {size:>13}  {}", output::printable(&entry.key))
}

fn print_json(args: &LsArgs, entries: Vec<ListEntry>, more: bool) -> std::io::Result<()> {
    let mut objects = Vec::new();
    let mut keys = Vec::new();
    let mut prefixes = Vec::new();
    for entry in entries {
        match entry.object {
            Some(info) if args.long => objects.push(JsonInfo::new(entry.key, info)),
            Some(_) => keys.push(entry.key),
            None => prefixes.push(entry.key),
        }
    }
    if args.long {
        output::json_line(&json!({"objects": objects, "prefixes": prefixes, "more": more}))
    } else {
        output::json_line(&json!({"keys": keys, "prefixes": prefixes, "more": more}))
    }
}
