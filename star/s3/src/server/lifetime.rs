//! When clients accept a chain of certificates.

use std::time::{Duration, UNIX_EPOCH};

use chrono::{DateTime, SecondsFormat, Utc};
use rustls::pki_types::CertificateDer;
use star_core::security::{EXPIRY_WARNING, Validity};

/// The dates of a chain, in seconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::struct_field_names, reason = "the suffix is the unit")]
pub(super) struct Lifetime {
    /// From the certificate and its issuer, which every client needs.
    not_before_s: u64,
    not_after_s: u64,
    /// Includes the higher intermediates. One of those may be a cross-signed root, which most clients do not need.
    pub(super) expires_s: u64,
}

fn date(seconds: u64) -> String {
    DateTime::<Utc>::from(UNIX_EPOCH + Duration::from_secs(seconds)).to_rfc3339_opts(SecondsFormat::Secs, true)
}

impl Lifetime {
    /// Follows the issuers from the first certificate. Clients ignore unrelated certificates, and have their own copy of a root.
    pub(super) fn of(chain: &[CertificateDer<'_>]) -> Option<Self> {
        let (first, others) = chain.split_first()?;
        let others: Vec<_> = others.iter().filter_map(|der| Validity::parse(der)).collect();
        let is_root = |one: &Validity<'_>| one.issuer == one.subject;
        let mut path = vec![Validity::parse(first)?];
        while let Some(child) = path.last().filter(|child| !is_root(child))
            && let Some(issuer) =
                others.iter().filter(|one| one.subject == child.issuer).max_by_key(|one| one.not_after_s)
            && !is_root(issuer)
            && !path.contains(issuer)
        {
            path.push(*issuer);
        }
        Some(Self {
            not_before_s: path.iter().take(2).map(|one| one.not_before_s).max()?,
            not_after_s: path.iter().take(2).map(|one| one.not_after_s).min()?,
            expires_s: path.iter().map(|one| one.not_after_s).min()?,
        })
    }

    /// Returns why clients reject the chain, as the end of a sentence about the certificate.
    pub(super) fn fault(self, now_s: u64) -> Option<String> {
        if now_s > self.not_after_s {
            return Some(format!("expired at {}", date(self.not_after_s)));
        }
        (now_s < self.not_before_s).then(|| format!("is not valid before {}", date(self.not_before_s)))
    }

    /// Returns a line for the log, if the chain is invalid or expires soon.
    pub(super) fn warning(self, now_s: u64) -> Option<String> {
        if let Some(fault) = self.fault(now_s) {
            return Some(format!("the certificate or its issuer {fault}, so clients reject it"));
        }
        let verb = if self.expires_s < now_s { "expired" } else { "expires" };
        (self.expires_s < now_s + EXPIRY_WARNING.as_secs())
            .then(|| format!("the certificate or an intermediate {verb} at {}", date(self.expires_s)))
    }
}
