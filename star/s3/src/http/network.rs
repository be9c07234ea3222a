//! Ranges of IP addresses in CIDR notation.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    str::FromStr,
};

use crate::error::{Code, S3Error};

/// The length of the prefix `::ffff:0:0/96`, below which IPv6 embeds IPv4.
const MAPPED_PREFIX_BITS: u32 = 96;

/// A range of IP addresses, such as `10.0.0.0/8` or `2001:db8::/32`. An address without a prefix length is a range of one.
///
/// An IPv4-mapped address such as `::ffff:10.0.0.1` counts as IPv4. No IPv6 range contains an IPv4 address, not even `::/0`.
///
/// ```
/// let network: star_s3::Network = "10.0.0.0/8".parse()?;
/// assert!(network.contains("10.1.2.3".parse()?));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Network {
    first: IpAddr,
    prefix_bits: u32,
}

impl Network {
    /// Returns whether the address is in this range.
    pub fn contains(&self, address: IpAddr) -> bool {
        masked(address.to_canonical(), self.prefix_bits) == Some(self.first)
    }

    fn parse(text: &str) -> Option<Self> {
        let (address, length) = text.split_once('/').map_or((text, None), |(address, length)| (address, Some(length)));
        let address: IpAddr = address.parse().ok()?;
        let mut prefix_bits: u32 = match length {
            Some(length) if length.starts_with('+') => return None,
            Some(length) => length.parse().ok()?,
            None if address.is_ipv4() => Ipv4Addr::BITS,
            None => Ipv6Addr::BITS,
        };
        let canonical = address.to_canonical();
        if canonical != address {
            prefix_bits = prefix_bits.checked_sub(MAPPED_PREFIX_BITS)?;
        }
        Some(Self { first: masked(canonical, prefix_bits)?, prefix_bits })
    }
}

/// Clears the bits behind the prefix. Returns `None` if the prefix is longer than the address.
fn masked(address: IpAddr, prefix_bits: u32) -> Option<IpAddr> {
    Some(match address {
        IpAddr::V4(address) => {
            let mask = u32::MAX.unbounded_shl(Ipv4Addr::BITS.checked_sub(prefix_bits)?);
            Ipv4Addr::from_bits(address.to_bits() & mask).into()
        }
        IpAddr::V6(address) => {
            let mask = u128::MAX.unbounded_shl(Ipv6Addr::BITS.checked_sub(prefix_bits)?);
            Ipv6Addr::from_bits(address.to_bits() & mask).into()
        }
    })
}

impl FromStr for Network {
    type Err = S3Error;

    fn from_str(text: &str) -> Result<Self, S3Error> {
        Self::parse(text).ok_or_else(|| {
            Code::InvalidArgument.because(format!("{text:?} is neither an IP address nor a range such as 10.0.0.0/8"))
        })
    }
}

impl fmt::Display for Network {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.first, self.prefix_bits)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_ends_at_its_prefix() {
        for (text, shown, inside, outside) in [
            ("10.1.2.3/9", "10.0.0.0/9", "10.127.255.255", "10.128.0.0"),
            ("10.0.0.1", "10.0.0.1/32", "::ffff:10.0.0.1", "10.0.0.0"),
            ("::ffff:10.0.0.0/104", "10.0.0.0/8", "10.255.0.1", "11.0.0.0"),
            ("0.0.0.0/0", "0.0.0.0/0", "255.255.255.255", "::"),
            ("::/0", "::/0", "ffff::1", "::ffff:10.0.0.1"),
            ("::1", "::1/128", "::1", "0.0.0.1"),
            ("2001:DB8::/33", "2001:db8::/33", "2001:db8:7fff::1", "2001:db8:8000::"),
        ] {
            let network: Network = text.parse().unwrap();
            assert_eq!(network.to_string(), shown);
            assert!(network.contains(inside.parse().unwrap()), "{text}");
            assert!(!network.contains(outside.parse().unwrap()), "{text}");
        }
    }

    #[test]
    fn a_malformed_range_is_refused() {
        for text in ["", "host", "10/8", "10.0.0.0/", "10.0.0.0/33", "10.0.0.0/+8", "::/129", "::ffff:10.0.0.0/8"] {
            assert!(text.parse::<Network>().is_err(), "{text}");
        }
    }
}
