//! Why an operation on a repository has failed.

use star_client::ClientError;

use super::{RunId, storage::StorageError};

/// Each message says what to do next.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum RepositoryError {
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(
        "{0} has no backup repository. Check the name and that its disk is mounted, or create one with `star repo init`"
    )]
    NotARepository(String),
    #[error("{0} is a backup repository already. Use it, or name another place")]
    Exists(String),
    #[error("{location} is not empty: it has {name:?}. Name a new or empty place")]
    NotEmpty { location: String, name: String },
    #[error(
        "{0} does not return or list a test file as it was written, so no backup could be restored. Use another server or disk"
    )]
    Unreliable(String),
    #[error("the passphrase is not that of {0}")]
    WrongPassphrase(String),
    #[error(
        "the files in keys/ of {0} need more than 256 MiB to decrypt, so this version of Star did not write them. Replace them from a copy"
    )]
    CostlyKey(String),
    #[error("the passphrase is empty")]
    EmptyPassphrase,
    #[error(
        "all files in keys/ of {0} are missing or damaged. Replace them from a copy: nothing can be decrypted without them"
    )]
    KeysDamaged(String),
    #[error(
        "keys/ of {0} has the keys of several repositories, whose names start differently. Move the later ones away"
    )]
    SeveralKeys(String),
    #[error(
        "{0} has a format that this version of Star does not support. Use the version that wrote it, or a newer one"
    )]
    NewerFormat(String),
    #[error("{0} was removed meanwhile, probably by a prune. Run the command again")]
    Removed(String),
    #[error("the repository has lost or changed {0}. Run `star repo verify`, and then a backup")]
    Lost(String),
    #[error("the repository has no finished run {0}. `star repo list` shows its runs")]
    NoSuchRun(String),
    #[error("{0}. Choose one of `star repo list`, and name it with --run")]
    UnclearRun(String),
    #[error(
        "both records of run {0} are missing or damaged, so nothing shows what it needs. Put them back from a copy, or give \
         the run up with `star repo prune --remove {0}`. Name every run that `star repo list` shows as unreadable"
    )]
    RunDamaged(RunId),
    #[error(
        "the repository has lost its last run {0}, which the cluster has recorded. Put its files back, or make a new backup first"
    )]
    LastRunLost(RunId),
    #[error(
        "run {0} is in progress, and may need any file. Prune when it has ended. A run that was killed counts as ended after 10 minutes"
    )]
    Running(RunId),
    #[error(
        "run {0} has the highest possible number, so Star did not write it. Remove the files runs/{0}.* and packs/*/{0}-*"
    )]
    HighestRun(RunId),
    #[error(
        "{0} has data, but no finished run. Copy any missing files into runs/, finish a backup, or name the runs to give up with --remove"
    )]
    RunsMissing(String),
    #[error("that would remove the last run. To give up the repository, delete it")]
    LastRun,
    #[error(
        "a prune has taken run {0} for abandoned, because it wrote nothing for a long time. Run the backup again, which resumes"
    )]
    Cancelled(RunId),
    #[error("the backup was interrupted. Run it again, which resumes")]
    Interrupted,
    #[error("nothing in the cluster matches {0:?}. Check the name, and that the client key may read it")]
    NoMatch(String),
    #[error("cannot use a temporary file: {0}. Set TMPDIR to a directory with enough free space")]
    Temporary(String),
    #[error(transparent)]
    Cluster(#[from] ClientError),
}

/// Turns the loss of a race with a prune into `None`.
pub(super) fn unless_removed<T>(result: Result<T, RepositoryError>) -> Result<Option<T>, RepositoryError> {
    match result {
        Err(RepositoryError::Removed(_)) => Ok(None),
        result => result.map(Some),
    }
}
