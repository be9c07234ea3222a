//! The operations and headers of object lock.

use super::{Call, call::Target};
use crate::{
    body::Source,
    error::{Code, Result, ensure},
    http::{
        Request, Response,
        text::{iso_time, parse_iso_time},
        xml::Element,
    },
    store::{Bucket, DefaultRetention, Labels, Mode, Retention, Versioning},
};

const MODE: &str = "x-amz-object-lock-mode";
const UNTIL: &str = "x-amz-object-lock-retain-until-date";
const LEGAL_HOLD: &str = "x-amz-object-lock-legal-hold";
/// 100 years.
const DAYS_MAX: u64 = 36_525;

fn check_enabled(bucket: &Bucket) -> Result<()> {
    ensure!(bucket.has_object_lock, InvalidRequest, "the bucket does not have object lock enabled");
    Ok(())
}

fn parse_retention(
    mode: Option<&str>,
    until: Option<&str>,
    invalid: Code,
    reached_ms: u64,
) -> Result<Option<Retention>> {
    if mode.or(until).is_none() {
        return Ok(None);
    }
    let parsed = mode.and_then(Mode::parse).zip(until.and_then(parse_iso_time));
    let (mode, until_ms) = parsed.ok_or_else(|| {
        invalid.because("a retention needs the mode GOVERNANCE or COMPLIANCE, and a date in ISO 8601")
    })?;
    ensure!(until_ms > reached_ms, InvalidArgument, "a retention must end in the future");
    Ok(Some(Retention { mode, until_ms }))
}

fn status(is_on: bool) -> &'static str {
    if is_on { "ON" } else { "OFF" }
}

fn parse_status(text: &str, invalid: Code) -> Result<bool> {
    [true, false]
        .into_iter()
        .find(|is_on| status(*is_on) == text)
        .ok_or_else(|| invalid.because("a legal hold is ON or OFF"))
}

pub(super) fn from_headers(request: &Request, bucket: &Bucket, reached_ms: u64) -> Result<Labels> {
    let retention = parse_retention(request.header(MODE), request.header(UNTIL), Code::InvalidArgument, reached_ms)?;
    let legal_hold = request.header(LEGAL_HOLD).map(|text| parse_status(text, Code::InvalidArgument)).transpose()?;
    if retention.is_some() || legal_hold.is_some() {
        check_enabled(bucket)?;
    }
    Ok(Labels { retention, legal_hold, ..Labels::default() })
}

pub(super) fn add_headers(response: Response, labels: &Labels) -> Response {
    response
        .with_optional(MODE, labels.retention.map(|retention| retention.mode.name()))
        .with_optional(UNTIL, labels.retention.map(|retention| iso_time(retention.until_ms)))
        .with_optional(LEGAL_HOLD, labels.legal_hold.map(status))
}

pub(super) fn configuration(bucket: &Bucket) -> Result<Response> {
    ensure!(
        bucket.has_object_lock,
        ObjectLockConfigurationNotFoundError,
        "the bucket does not have object lock enabled"
    );
    let rule = bucket.default_retention.map(|DefaultRetention { mode, count, is_in_years }| {
        let default = Element::new("DefaultRetention").field("Mode", mode.name());
        Element::new("Rule").with(default.field(if is_in_years { "Years" } else { "Days" }, count))
    });
    Ok(Response::xml(&Element::new("ObjectLockConfiguration").field("ObjectLockEnabled", "Enabled").with_all(rule)))
}

fn parse_default(rule: &Element) -> Result<DefaultRetention> {
    let malformed = || {
        Code::MalformedXML.because("DefaultRetention needs the mode GOVERNANCE or COMPLIANCE, and either Days or Years")
    };
    let default = rule.child("DefaultRetention").ok_or_else(malformed)?;
    let days = default.parsed::<i64>("Days")?;
    let years = default.parsed::<i64>("Years")?;
    let (mode, count) = default.text_of("Mode").and_then(Mode::parse).zip(days.xor(years)).ok_or_else(malformed)?;
    let default = DefaultRetention { mode, count: count.try_into().unwrap_or(0), is_in_years: years.is_some() };
    ensure!(
        (1..=DAYS_MAX).contains(&default.days()),
        InvalidRetentionPeriod,
        "the period must be between 1 day and 100 years"
    );
    Ok(default)
}

pub(super) async fn configure(call: &Call, configuration: &Element) -> Result<Response> {
    ensure!(
        configuration.required("ObjectLockEnabled")? == "Enabled",
        MalformedXML,
        "ObjectLockEnabled must be Enabled"
    );
    let default = configuration.child("Rule").map(parse_default).transpose()?;
    let change = |bucket: &mut Bucket| {
        ensure!(
            bucket.versioning == Versioning::Enabled,
            InvalidBucketState,
            "object lock needs versioning. Enable that first"
        );
        bucket.configure_lock(default, call.is_admin())
    };
    call.store().buckets().update(&call.request.bucket, change).await.map(|_| Response::default())
}

async fn read<T>(call: &Call, target: &Target, part: impl Fn(Labels) -> Option<T>) -> Result<T> {
    check_enabled(&target.bucket)?;
    part(call.find(target).await?.object.meta.labels)
        .ok_or_else(|| Code::NoSuchObjectLockConfiguration.because("the version has no such lock"))
}

async fn write(
    call: &Call,
    target: &Target,
    new: &Labels,
    change: impl Fn(&mut Labels) -> Result<()>,
) -> Result<Response> {
    check_enabled(&target.bucket)?;
    call.change_labels(target, new, change).await.map(|_| Response::default())
}

pub(super) async fn retention(call: &Call, target: &Target) -> Result<Response> {
    let Retention { mode, until_ms } = read(call, target, |labels| labels.retention).await?;
    Ok(Response::xml(
        &Element::new("Retention").field("Mode", mode.name()).field("RetainUntilDate", iso_time(until_ms)),
    ))
}

pub(super) async fn set_retention(call: &Call, target: &Target, source: &mut Source) -> Result<Response> {
    let body = call.read_xml(source).await?;
    let reached_ms = call.store().cluster.time().await?.reached_ms;
    let new = parse_retention(body.text_of("Mode"), body.text_of("RetainUntilDate"), Code::MalformedXML, reached_ms)?;
    let change = |labels: &mut Labels| {
        let old = std::mem::replace(&mut labels.retention, new);
        old.map_or(Ok(()), |old| old.check_change(new, call.bypasses_governance(target), reached_ms))
    };
    write(call, target, &Labels { retention: new, ..Labels::default() }, change).await
}

pub(super) async fn legal_hold(call: &Call, target: &Target) -> Result<Response> {
    let is_on = read(call, target, |labels| labels.legal_hold).await?;
    Ok(Response::xml(&Element::new("LegalHold").field("Status", status(is_on))))
}

pub(super) async fn set_legal_hold(call: &Call, target: &Target, source: &mut Source) -> Result<Response> {
    let is_on = parse_status(call.read_xml(source).await?.required("Status")?, Code::MalformedXML)?;
    let change = |labels: &mut Labels| {
        // Otherwise every key that may delete could lift the hold first. Unlike rights, a key's policy can withhold this action.
        let may_lift = call.is_admin() || call.has_key_policy();
        let is_lifted = labels.legal_hold.replace(is_on) == Some(true) && !is_on;
        ensure!(!is_lifted || may_lift, AccessDenied, "only an admin key may lift a legal hold");
        Ok(())
    };
    write(call, target, &Labels { legal_hold: Some(is_on), ..Labels::default() }, change).await
}
