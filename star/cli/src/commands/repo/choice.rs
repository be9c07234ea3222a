//! Chooses the run that a command reads.

use clap::Args;
use star_backup::{
    repository::{Repository, RunId, RunState, Search, Sighting, format::RunRecord},
    restore::Options,
};
use star_core::Clock;
use star_s3::restore::is_part_of_bucket;

use super::{list::ended, site, state_name};
use crate::{commands::s3::rollback::past_time, error::CliError, output};

/// An error names at most so many runs.
const NAMED_RUNS_MAX: usize = 5;

type Chosen = (RunId, RunRecord);

#[derive(Debug, Args)]
pub(crate) struct RunArgs {
    /// The run, by its name or number [default: the latest one]
    #[arg(long, value_name = "RUN", help_heading = "Repository options")]
    run: Option<String>,
    /// The last run that had ended by this time: a date, a date with a time, or an age such as 2d. Without a zone, it is in UTC
    #[arg(long, value_name = "TIME", conflicts_with = "run", help_heading = "Repository options")]
    at: Option<String>,
}

impl RunArgs {
    /// Returns whether the user has named neither a run nor a time.
    pub(crate) fn is_latest(&self) -> bool {
        self.run.is_none() && self.at.is_none()
    }

    /// Returns the named run, or else the latest one whose selection covers `prefix`.
    pub(crate) fn find(&self, repository: &Repository, prefix: &str) -> Result<Chosen, CliError> {
        Ok(match &self.at {
            Some(time) => repository.find_latest_run(Some(past_time(time, Clock.unix_ms())?), prefix)?,
            None => repository.find_run(self.run.as_deref(), prefix)?,
        })
    }

    /// Prints which run is used.
    pub(crate) fn announce(&self, repository: &Repository, (id, record): &Chosen) -> Result<(), CliError> {
        let state = repository.state_of(*id)?;
        let cluster = &record.header.cluster;
        output::note(format!("using run {id} of {}, from cluster {cluster}: {}", ended(record), state_name(state)));
        if state != RunState::Complete {
            output::note(format!("warning: run {id} may lack objects. `star repo list` shows the runs for --run"));
        }
        if let Some(later) = repository.unfinished_after(*id)?.last().filter(|_| self.is_latest()) {
            output::note(format!("warning: the later run {later} has not finished"));
        }
        Ok(())
    }

    /// Finds and prints the run for a whole site. It does not choose one without the client keys if another one has them.
    pub(crate) fn find_site(&self, repository: &Repository) -> Result<Chosen, CliError> {
        let chosen = self.find(repository, "")?;
        self.announce(repository, &chosen)?;
        if self.run.is_none()
            && site::is_missing(&chosen.1)
            && let Some(other) = site::last_with_keys(&repository.runs()?, &chosen.1)
        {
            return Err(CliError::new(format!("the latest run, {}, has no client keys, unlike run {other}", chosen.0))
                .hint(format!("use --run {other}. A later restore without --site adds the newer objects")));
        }
        Ok(chosen)
    }

    /// Checks that the `chosen` run has a selected object. If only an older run has a single key, returns that run instead.
    ///
    /// A prefix that is such a key becomes [`Options::is_one_key`].
    pub(crate) fn follow_selection(
        &self,
        repository: &Repository,
        chosen: Chosen,
        options: &mut Options,
    ) -> Result<Chosen, CliError> {
        let text = options.prefix.clone();
        // A named run may be wanted for its noncurrent versions.
        if text.is_empty() || options.only_damaged || self.run.is_some() {
            return Ok(chosen);
        }
        let (id, record) = &chosen;
        let mut search = Search::new(repository, &text);
        let has_match = search.in_run(record, !options.is_one_key)? != Sighting::Absent;
        if self.is_latest()
            && (options.is_one_key || !text.ends_with('/'))
            && search.in_run(record, false)? == Sighting::Absent
        {
            let mut history = search.in_all_runs(false)?;
            history.retain(|(older, _, sighting)| older < id && *sighting != Sighting::Absent);
            let is_key = history.iter().any(|(.., sighting)| *sighting != Sighting::Unreadable);
            // If the last of them has missed the key, an earlier value may be outdated.
            if let Some((older, _, sighting)) = history.pop().filter(|_| is_key) {
                if has_match {
                    return Err(CliError::new(format!(
                        "{text:?} is a key of an older run, and a prefix of other keys in run {id}"
                    ))
                    .hint(format!("nothing was restored. Use --key for that key, or --run {id} for the others")));
                }
                if sighting != Sighting::Unreadable {
                    options.is_one_key = true;
                    return Ok(repository.find_run(Some(&older.to_string()), &text)?);
                }
                output::note(format!("warning: run {older} may have had a later value than the runs before it"));
            }
        }
        let may_be_empty = !options.is_one_key && !is_part_of_bucket(&text);
        if has_match || may_be_empty && runs_with_objects(&mut search, options)?.iter().all(|other| other > id) {
            return Ok(chosen);
        }
        Err(nothing_selected(&mut search, *id, options))
    }
}

/// Returns the runs that have a selected object, the latest first.
fn runs_with_objects(search: &mut Search<'_>, options: &Options) -> Result<Vec<RunId>, CliError> {
    let all = search.in_all_runs(!options.is_one_key)?.into_iter().rev();
    Ok(all.filter(|(.., sighting)| matches!(sighting, Sighting::Saved(..))).map(|(id, ..)| id).collect())
}

/// Says that a run has no selected object, and names the runs that have one.
pub(crate) fn nothing_selected(search: &mut Search<'_>, run: RunId, options: &Options) -> CliError {
    let mut others = match runs_with_objects(search, options) {
        Ok(others) => others,
        Err(error) => return error,
    };
    others.sort_by_key(|other| *other > run);
    let relation = if options.is_one_key { "is" } else { "starts with" };
    let text = format!("no saved key in run {run} {relation} {:?}, so nothing was restored", options.prefix);
    let Some(best) = others.first() else {
        let folder = if options.is_one_key { " For a folder, use --prefix." } else { "" };
        return CliError::new(text).hint(format!(
            "no other run has one either. `star repo objects` lists the keys.{folder} If a run has only old versions of it, add --run"
        ));
    };
    let names: Vec<_> = others.iter().take(NAMED_RUNS_MAX).map(RunId::to_string).collect();
    let more = if others.len() > NAMED_RUNS_MAX { ", and more" } else { "" };
    CliError::new(format!("{text}. These runs have one: {}{more}", names.join(", "))).hint(format!("add --run {best}"))
}
