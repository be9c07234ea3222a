//! Refuses the features that Star lacks. Ignoring one would store data otherwise than asked, or run another operation.

use crate::{
    error::{Result, S3Error},
    http::{Request, query},
};

pub(super) fn check(request: &Request) -> Result<()> {
    // The parameters that a read may ignore are not in this list.
    if let Some((name, _)) = request.query.iter().find(|(name, _)| !query::is_supported(name)) {
        return Err(S3Error::unsupported(format_args!("the operation or parameter {name:?}")));
    }
    for (name, rest) in request.header_names().filter_map(|name| Some((name, name.strip_prefix("x-amz-")?))) {
        let feature = match (rest, request.header(name).unwrap_or_default()) {
            (_, "") | ("storage-class", "STANDARD" | "REDUCED_REDUNDANCY") => continue,
            ("storage-class", _) => "storage classes other than STANDARD",
            ("website-redirect-location", _) => "website hosting",
            ("write-offset-bytes", _) => "appending to objects",
            ("mfa", _) => "MFA delete",
            _ if rest.starts_with("grant-") => "ACL grants. Use a bucket policy, or `star keys add`",
            _ if rest.trim_start_matches("copy-source-").starts_with("server-side-encryption") => {
                "server-side encryption"
            }
            _ => continue,
        };
        return Err(S3Error::unsupported(format_args!("{feature} ({name})")));
    }
    Ok(())
}
