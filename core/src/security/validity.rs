//! Reads the names and dates of X.509 certificates, which the TLS library does not expose. It verifies nothing.

use std::time::{Duration, UNIX_EPOCH};

const INTEGER: u8 = 0x02;
const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;
const SEQUENCE: u8 = 0x30;
const VERSION: u8 = 0xa0;

/// Certificates that expire within this time cause warnings.
pub const EXPIRY_WARNING: Duration = Duration::from_hours(30 * 24);

/// When a certificate is valid, in seconds since 1970, and its names in DER.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity<'a> {
    /// The name of the CA that has signed it.
    pub issuer: &'a [u8],
    /// Its own name.
    pub subject: &'a [u8],
    /// The start of its validity.
    pub not_before_s: u64,
    /// The end of its validity.
    pub not_after_s: u64,
}

impl<'a> Validity<'a> {
    /// Returns `None` if this is no certificate in DER.
    pub fn parse(mut der: &'a [u8]) -> Option<Self> {
        let mut certificate = take(&mut der, SEQUENCE)?;
        let mut fields = take(&mut certificate, SEQUENCE)?;
        // Certificates of version 1 omit it.
        take(&mut fields, VERSION);
        let _serial_number = take(&mut fields, INTEGER)?;
        let _algorithm = take(&mut fields, SEQUENCE)?;
        let issuer = take(&mut fields, SEQUENCE)?;
        let mut dates = take(&mut fields, SEQUENCE)?;
        let subject = take(&mut fields, SEQUENCE)?;
        Some(Self { issuer, subject, not_before_s: take_time(&mut dates)?, not_after_s: take_time(&mut dates)? })
    }
}

/// Removes the first element if it has this tag, and returns its content.
fn take<'a>(der: &mut &'a [u8], tag: u8) -> Option<&'a [u8]> {
    let (&first, mut rest) = der.strip_prefix(&[tag])?.split_first()?;
    let mut length = usize::from(first);
    if first >= 0x80 {
        let digits = rest.split_off(..length - 0x80)?;
        length = digits.iter().try_fold(0_usize, |sum, digit| Some(sum.checked_mul(256)? + usize::from(*digit)))?;
    }
    let content = rest.split_off(..length)?;
    *der = rest;
    Some(content)
}

fn take_time(der: &mut &[u8]) -> Option<u64> {
    let digits = match take(der, UTC_TIME) {
        Some(short) => [if *short.first()? < b'5' { &b"20"[..] } else { &b"19"[..] }, short].concat(),
        None => take(der, GENERALIZED_TIME)?.to_vec(),
    };
    let text = str::from_utf8(&digits).ok().filter(|text| text.len() == "YYYYMMDDhhmmssZ".len() && text.is_ascii())?;
    if text < "1970" {
        return Some(0);
    }
    let date = format!("{}-{}-{}", &text[..4], &text[4..6], &text[6..8]);
    let time = humantime::parse_rfc3339(&format!("{date}T{}:{}:{}", &text[8..10], &text[10..12], &text[12..])).ok()?;
    Some(time.duration_since(UNIX_EPOCH).ok()?.as_secs())
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    #[test]
    fn both_forms_of_dates_are_read_and_damage_causes_no_panic() {
        for (first, last) in [(1960, 1999), (2049, 2050), (1975, 9999)] {
            let mut params = CertificateParams::default();
            params.not_before = date_time_ymd(first, 2, 28);
            params.not_after = date_time_ymd(last, 12, 31);
            let der = params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().to_vec();
            let validity = Validity::parse(&der).unwrap();
            let expected = [params.not_before, params.not_after].map(|time| time.unix_timestamp().max(0) as u64);
            assert_eq!([validity.not_before_s, validity.not_after_s], expected);
            assert_eq!(validity.issuer, validity.subject);
            for at in 0..der.len() {
                assert_eq!(Validity::parse(&der[..at]), None);
                let mut damaged = der.clone();
                damaged[at] = 0xff;
                Validity::parse(&damaged);
            }
        }
    }
}
