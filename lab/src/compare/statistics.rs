//! The ratio of two systems' figures, with its confidence interval.

use std::fmt;

/// A ratio is precise if its interval is within this share of it.
const PRECISION: f64 = 0.10;

/// The 97.5th percentile of Student's t-distribution, for 1, 2, … degrees of freedom. The last one serves for all further ones.
const T: [f64; 30] = [
    12.706, 4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306, 2.262, 2.228, 2.201, 2.179, 2.160, 2.145, 2.131, 2.120,
    2.110, 2.101, 2.093, 2.086, 2.080, 2.074, 2.069, 2.064, 2.060, 2.056, 2.052, 2.048, 2.045, 2.042,
];

/// The geometric mean of the rounds' ratios.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Ratio {
    pub(super) mean: f64,
    /// The 95 % interval reaches from the mean divided by this to the mean multiplied by it. One round gives none.
    factor: Option<f64>,
}

impl Ratio {
    /// Returns `None` without a positive, finite ratio.
    pub(super) fn of(ratios: impl Iterator<Item = f64>) -> Option<Self> {
        let logs: Vec<f64> = ratios.map(f64::ln).filter(|log| log.is_finite()).collect();
        let freedom = logs.len().checked_sub(1)?;
        let count = logs.len() as f64;
        let mean = logs.iter().sum::<f64>() / count;
        let factor = (freedom > 0).then(|| {
            let variance = logs.iter().map(|log| (log - mean).powi(2)).sum::<f64>() / freedom as f64;
            (T[freedom.min(T.len()) - 1] * (variance / count).sqrt()).exp()
        });
        Some(Self { mean: mean.exp(), factor })
    }

    pub(super) fn is_precise(self) -> bool {
        self.factor.is_some_and(|factor| factor <= 1.0 + PRECISION)
    }

    /// Returns whether the whole interval is above 1.
    pub(super) fn exceeds_one(self) -> bool {
        self.factor.is_some_and(|factor| self.mean > factor)
    }
}

impl fmt::Display for Ratio {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mean = self.mean;
        let Some(factor) = self.factor else { return write!(formatter, "{mean:.2} (one round)") };
        let warning = if self.is_precise() { "" } else { "; wider than ±10 %" };
        write!(formatter, "{mean:.2} ({:.2} to {:.2}{warning})", mean / factor, mean * factor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(ratios: &[f64]) -> Option<String> {
        Ratio::of(ratios.iter().copied()).map(|ratio| ratio.to_string())
    }

    #[test]
    fn an_interval_says_when_it_is_too_wide() {
        assert_eq!(shown(&[]), None);
        assert_eq!(shown(&[0.0, f64::INFINITY, f64::NAN]), None);
        assert_eq!(shown(&[1.5]).as_deref(), Some("1.50 (one round)"));
        // The logarithms are 0 and ±ln 2: the standard error is ln 2 / √3, and t is 4.303.
        assert_eq!(shown(&[0.5, 1.0, 2.0]).as_deref(), Some("1.00 (0.18 to 5.60; wider than ±10 %)"));
        assert_eq!(shown(&[1.9, 2.0, 2.1, 2.0, 2.0]).as_deref(), Some("2.00 (1.91 to 2.09)"));
    }

    #[test]
    fn more_rounds_make_a_noisy_ratio_precise() {
        let after = |rounds| Ratio::of([1.0, 1.44].into_iter().cycle().take(rounds)).expect("a ratio");
        assert!(!after(4).is_precise() && !after(4).exceeds_one());
        assert!(after(40).is_precise() && after(40).exceeds_one());
    }
}
