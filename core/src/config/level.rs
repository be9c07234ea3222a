//! `log.level`: what is logged, in the words of this program and of others.

use tracing_subscriber::EnvFilter;

use super::LogConfig;

const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];

/// What other programs call their levels.
const ALIASES: [(&str, &str); 7] = [
    ("warning", "warn"),
    ("err", "error"),
    ("critical", "error"),
    ("fatal", "error"),
    ("notice", "info"),
    ("verbose", "debug"),
    ("none", "off"),
];

/// How the names of modules begin that may log.
const MODULES: [&str; 8] = ["star", "craq", "raft", "openraft", "redis", "redb", "tokio", "service_manager"];

impl LogConfig {
    /// The filter that the level stands for, after what is `always` filtered. The error is for people.
    ///
    /// The library takes any other word for a module, and then logs nothing of all others. So a misspelled level is refused here.
    pub(crate) fn filter(&self, always: &str) -> Result<EnvFilter, String> {
        let invalid = |why: String| format!("{why}; use one of {}, optionally as MODULE=LEVEL", LEVELS.join(", "));
        let directives = self.level.split(',').map(directive).collect::<Result<Vec<_>, _>>().map_err(invalid)?;
        EnvFilter::try_new(format!("{always}{}", directives.join(","))).map_err(|error| invalid(error.to_string()))
    }
}

fn directive(text: &str) -> Result<String, String> {
    let (module, level) = text.rsplit_once('=').map_or((None, text), |(module, level)| (Some(module), level));
    let lower = level.trim().to_lowercase();
    let known = ALIASES.iter().find(|(alias, _)| *alias == lower);
    match (known, module) {
        (Some((_, level)), None) => Ok((*level).to_owned()),
        (Some((_, level)), Some(module)) => Ok(format!("{module}={level}")),
        (None, Some(_)) => Ok(text.to_owned()),
        (None, None) => {
            let is_level = LEVELS.contains(&&*lower) || lower.parse::<u8>().is_ok() || lower.is_empty();
            let is_module = MODULES.iter().any(|module| lower.starts_with(module));
            let is_span = lower.starts_with('[');
            if is_level || is_module || is_span {
                Ok(text.to_owned())
            } else {
                Err(format!("{level:?} is not a log level"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter(level: &str) -> Result<String, String> {
        LogConfig { level: level.to_owned(), ..LogConfig::default() }.filter("").map(|filter| filter.to_string())
    }

    #[test]
    fn levels_of_other_programs_mean_what_they_mean_there() {
        for (level, wanted) in [("warning", "warn"), ("FATAL", "error"), ("none", "off"), ("Info", "info")] {
            assert_eq!(filter(level).unwrap(), wanted, "{level}");
        }
        assert_eq!(filter("info,star_core::network=Warning").unwrap(), "star_core::network=warn,info");
    }

    #[test]
    fn a_misspelled_level_is_refused_and_does_not_silence_the_log() {
        for level in ["warnning", "information", "info,debgu", "high"] {
            let why = filter(level).unwrap_err();
            assert!(why.contains("is not a log level") && why.contains("off, error, warn"), "{why}");
        }
        for level in ["star_raft", "info,openraft", "3", "star_core=5", "info,[turn]", "[turn{star=1}]=trace"] {
            filter(level).unwrap();
        }
    }
}
