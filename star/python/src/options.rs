//! Converts the keyword arguments of writes, which `starstore.options.WriteOptions` lists.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use pyo3::{
    exceptions::{PyTypeError, PyValueError},
    prelude::*,
    types::{PyDateTime, PyDelta, PyDict, PyMapping},
};
use star_client::WriteOptions;
use star_core::{Version, message::Condition, object::Expiry};

/// Converts an argument that is given in seconds.
pub(crate) fn duration(name: &str, seconds: f64) -> PyResult<Duration> {
    Duration::try_from_secs_f64(seconds)
        .map_err(|_| PyValueError::new_err(format!("{name} must be a finite number of seconds >= 0, not {seconds}")))
}

/// Converts an argument that is a number of seconds or a `timedelta`.
pub(crate) fn time_span(name: &str, value: &Bound<'_, PyAny>) -> PyResult<Duration> {
    if value.is_instance_of::<PyDelta>() { value.extract() } else { duration(name, value.extract()?) }
}

/// Like [`time_span`], where `None` means no limit.
pub(crate) fn time_limit(name: &str, value: Option<&Bound<'_, PyAny>>) -> PyResult<Duration> {
    value.map_or(Ok(Duration::MAX), |value| time_span(name, value))
}

/// Converts the argument of `expire`: a time span, a `datetime`, or `None` for never.
pub(crate) fn expiry(value: &Bound<'_, PyAny>) -> PyResult<Expiry> {
    if value.is_none() {
        Ok(Expiry::Never)
    } else if value.is_instance_of::<PyDateTime>() {
        expiry_at(value)
    } else {
        time_span("ttl", value).map(Expiry::after)
    }
}

/// Converts the keyword arguments of a conditional write.
pub(crate) fn condition(if_version: Option<u64>, if_absent: bool) -> PyResult<Condition> {
    match (if_version, if_absent) {
        (None, false) => Ok(Condition::Always),
        (None, true) => Ok(Condition::IfAbsent),
        (Some(version), false) => Ok(Condition::IfVersion(Version(version))),
        (Some(_), true) => Err(PyValueError::new_err("give if_version or if_absent, not both")),
    }
}

/// Converts all keyword arguments of a write.
pub(crate) fn write_options(arguments: Option<&Bound<'_, PyDict>>) -> PyResult<(WriteOptions, Condition)> {
    let mut options = WriteOptions::default();
    let mut if_version = None;
    let mut if_absent = false;
    for (name, value) in arguments.into_iter().flatten() {
        match name.extract::<&str>()? {
            "if_version" => if_version = value.extract()?,
            "if_absent" => if_absent = value.extract()?,
            "content_type" => options.attributes.content_type = value.extract()?,
            "ttl" | "expires" | "metadata" if value.is_none() => {}
            "ttl" | "expires" if options.expiry != Expiry::Never => {
                return Err(PyValueError::new_err("give ttl or expires, not both"));
            }
            "expires" => options.expiry = expiry_at(&value)?,
            "ttl" => options = options.ttl(time_span("ttl", &value)?),
            "keep" if value.extract()? => options = options.keep(),
            "keep" => {}
            "metadata" => options.attributes.metadata = metadata(&value)?,
            other => {
                return Err(PyTypeError::new_err(format!(
                    "unexpected keyword argument {other:?}: a write takes if_version, if_absent, ttl, expires, content_type, metadata and keep"
                )));
            }
        }
    }
    Ok((options, condition(if_version, if_absent)?))
}

fn expiry_at(value: &Bound<'_, PyAny>) -> PyResult<Expiry> {
    let since_1970 = value.extract::<SystemTime>().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    let at_ms = since_1970.and_then(|time| u64::try_from(time.as_millis()).ok());
    at_ms.map(Expiry::AtMs).ok_or_else(|| PyTypeError::new_err("expires must be a datetime with a time zone"))
}

fn metadata(value: &Bound<'_, PyAny>) -> PyResult<BTreeMap<String, String>> {
    let items = || value.cast::<PyMapping>()?.items()?.iter().map(|item| item.extract()).collect::<PyResult<_>>();
    items().map_err(|_| PyTypeError::new_err("metadata must map str to str: convert other values with str()"))
}
