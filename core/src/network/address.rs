//! Parses server addresses given on a command line.

/// Expands `text` to `host:port`. `:1234` and `1234` mean a port of 127.0.0.1. The error names the accepted forms.
pub fn address(text: &str) -> Result<String, String> {
    let port = text.strip_prefix(':').unwrap_or(text);
    if let Ok(port) = port.parse::<u16>() {
        return Ok(format!("127.0.0.1:{port}"));
    }
    match text.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => Ok(text.to_owned()),
        _ => Err("expected a port or host:port".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_may_be_ports_alone() {
        assert_eq!(address(":1235").as_deref(), Ok("127.0.0.1:1235"));
        assert_eq!(address("5200").as_deref(), Ok("127.0.0.1:5200"));
        assert_eq!(address("10.0.0.1:80").as_deref(), Ok("10.0.0.1:80"));
        assert!(address("localhost").is_err() && address(":99999").is_err() && address("").is_err());
    }
}
