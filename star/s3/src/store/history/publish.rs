//! Copies bytes between a version's content and the key's object.

use star_client::{ClientError, Condition, ErrorCode, Staged, Version};
use star_core::{Failure, object::RunId, planted::test_variable};

use crate::{
    error::{Code, Result, is_replaced},
    http::text::random_id,
    store::{
        Cause, Cluster, Entry, Name, Object, Space,
        versions::{is_published, unless_marker},
    },
};

/// What [`stage_content`] has found.
enum Source {
    Staged(Box<Object>, Staged),
    /// It was replaced meanwhile.
    Changed,
    /// It is missing or damaged.
    Lost,
}

/// Stores a version's content, and returns its id.
pub(in crate::store) async fn store_content(
    cluster: &Cluster,
    name: &Name,
    staged: &Staged,
    mut object: Object,
    space: Space,
) -> Result<String> {
    let key = cluster.client.colocated_key(name.content(&random_id()), name.as_str())?;
    object.info.expires_ms = None;
    object.meta.cause = Cause::default();
    staged.commit(&key, space.apply(object.options()), Condition::Always).await?;
    crash_point("stored");
    Ok(key[name.content("").len()..].to_owned())
}

async fn stage_content(cluster: &Cluster, name: &Name, entry: &Entry) -> Result<Source> {
    let Some(key) = entry.content_id().map(|id| name.content(id)) else { return Ok(Source::Lost) };
    let Some(content) = cluster.stat(&key).await? else { return Ok(Source::Lost) };
    match cluster.client.concatenate(name.as_str(), &[(key, content.info.version)]).await {
        Err(error) if is_replaced(&error) => Ok(Source::Changed),
        Err(error) if error.has_code(ErrorCode::Damaged) => Ok(Source::Lost),
        staged => Ok(Source::Staged(Box::new(content), staged?)),
    }
}

/// Fails if a stored version cannot become the key's object.
pub(super) async fn check_publishable(cluster: &Cluster, name: &Name, entry: &Entry) -> Result<()> {
    let id = &entry.id;
    match stage_content(cluster, name, entry).await? {
        Source::Lost => Err(Code::InternalError.because(format!(
            "version {id} would be current, but its content is missing or damaged. Restore it, or delete that version first"
        ))),
        // Once a change is decided, the key cannot be read until its object is written.
        Source::Staged(_, staged) => match staged.check_space(name.as_str()).await {
            Err(error) if error.has_code(ErrorCode::NoSpace) => {
                let text = format!("version {id} would be current, and its copy needs space. Delete older versions first: {error}");
                Err(ClientError::Refused(Failure::new(ErrorCode::NoSpace, text)).into())
            }
            checked => Ok(checked?),
        },
        Source::Changed => Ok(()),
    }
}

/// Makes the key's object what `newest` says, if it still has the `expected` version. Returns `false` if that must be tried again.
pub(super) async fn publish(
    cluster: &Cluster,
    name: &Name,
    newest: Option<&Entry>,
    expected: Version,
    fence: Option<RunId>,
) -> Result<bool> {
    let object = cluster.stat(name.as_str()).await?;
    let found = object.as_ref().map_or(Version(0), |object| object.info.version);
    if found != expected || is_published(newest, object.as_ref()) {
        return Ok(true);
    }
    let Some(entry) = unless_marker(newest) else {
        return cluster.delete_version(name.as_str(), expected).await.map(|_| true);
    };
    let (content, staged) = match stage_content(cluster, name, entry).await? {
        Source::Staged(content, staged) => (*content, staged),
        Source::Changed => return Ok(false),
        // A later change has deleted it, or it is damaged. The key's object then stays, as an unrecorded version.
        Source::Lost => return Ok(true),
    };
    let mut options = Space::Reserve.apply(entry.describe(content).options());
    options.fence = fence.filter(|_| expected == Version(0));
    match staged.commit(name.as_str(), options, Condition::IfVersion(expected)).await {
        Err(error) if is_replaced(&error) => Ok(false),
        outcome => Ok(outcome.map(|_| true)?),
    }
}

/// Ends the process at once if a test's file in `STAR_S3_CRASH_FILE` names this step.
pub(super) fn crash_point(step: &str) {
    if let Some(file) = test_variable("STAR_S3_CRASH_FILE")
        && std::fs::read_to_string(file).is_ok_and(|text| text.contains(step))
    {
        std::process::abort();
    }
}
