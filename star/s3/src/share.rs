//! Share links: presigned URLs that let their holder read one object for a limited time.

use std::time::Duration;

use hyper::Uri;

use crate::{
    AccessKey, S3Error,
    auth::v4::sign_target,
    error::{Code, ensure},
    http::text::{encode, encode_path},
    store::Name,
};

/// The longest lifetime that signature version 4 allows.
pub const LIFETIME_MAX: Duration = Duration::from_hours(7 * 24);

/// Returns a URL that reads the object `key` in `bucket` with the rights of `signer`, until `lifetime` or the signer's secret ends.
///
/// `endpoint` is the gateway's address as the link's holder reaches it, without a path. `parameters` are signed too.
///
/// ```
/// # use std::time::Duration;
/// # use star_core::security::{Rights, Secret};
/// let signer = star_s3::AccessKey::new("app".to_owned(), Secret::new("secret"), Rights::default());
/// let hour = Duration::from_secs(3600);
/// let url = star_s3::share::link(&signer, "https://S3.example.com:443/", "photos", "a b.jpg", &[], hour)?;
/// assert!(url.starts_with("https://s3.example.com/photos/a%20b.jpg?X-Amz-Algorithm="));
/// # Ok::<(), star_s3::S3Error>(())
/// ```
pub fn link(
    signer: &AccessKey,
    endpoint: &str,
    bucket: &str,
    key: &str,
    parameters: &[(&str, &str)],
    lifetime: Duration,
) -> Result<String, S3Error> {
    ensure!(
        (Duration::from_secs(1)..=LIFETIME_MAX).contains(&lifetime),
        InvalidArgument,
        "a link lasts from 1 second to 7 days. For longer, make the object public"
    );
    ensure!(
        !key.split('/').any(|part| matches!(part, "." | "..")),
        InvalidArgument,
        "browsers remove the parts \".\" and \"..\" from a link. Copy the object to a key without them"
    );
    let (scheme, host) = origin(endpoint).ok_or_else(|| {
        Code::InvalidArgument.because(format!(
            "{endpoint:?} is not a gateway's address. Use http://HOST:PORT or https://HOST, without a path"
        ))
    })?;
    let mut target = format!("/{}", encode_path(Name::new(bucket, key)?.as_str()));
    for (index, (name, value)) in parameters.iter().enumerate() {
        target.extend([if index == 0 { "?" } else { "&" }, &encode(name), "=", &encode(value)]);
    }
    Ok(format!("{scheme}://{host}{}", sign_target("GET", &host, &target, signer, lifetime.as_secs())?))
}

/// Returns the scheme, and the `Host` header that a browser sends.
fn origin(endpoint: &str) -> Option<(&'static str, String)> {
    let uri: Uri = endpoint.to_ascii_lowercase().parse().ok()?;
    let (scheme, default_port) = match uri.scheme_str()? {
        "http" => ("http", ":80"),
        "https" => ("https", ":443"),
        _ => return None,
    };
    let host = uri.authority()?.as_str();
    let is_plain = uri.path() == "/" && uri.query().is_none() && !host.contains('@');
    is_plain.then(|| (scheme, host.strip_suffix(default_port).unwrap_or(host).to_owned()))
}
