//! What the two checkers of histories say, for people and scripts.

use std::time::Duration;

use serde_json::{Value, json};
use star_core::Clock;

use crate::{
    History,
    linearizable::{Verdict, versions, wgl},
};

/// What both checkers say.
#[derive(Debug)]
pub struct Judgement {
    /// Operations in the history.
    pub operations: usize,
    /// Keys that they are on.
    pub keys: usize,
    /// The name, the verdict and the running time of each checker.
    pub verdicts: [(&'static str, Verdict, Duration); 2],
}

impl Judgement {
    /// Judges a history; the search of each key may try so many states.
    pub fn of(history: &History, states_max: usize) -> Self {
        let timed = |name, check: &dyn Fn() -> Verdict| {
            let begin = Clock.now();
            let verdict = check();
            (name, verdict, Clock.now().since(begin))
        };
        let by_versions = timed("versions", &|| versions::check(history));
        let by_search = timed("search", &|| wgl::check(history, states_max));
        Self { operations: history.operations().len(), keys: history.keys(), verdicts: [by_versions, by_search] }
    }

    /// Whether a checker found an order, and none found that there is none.
    pub fn is_linearizable(&self) -> bool {
        self.yes() > 0 && !self.is_violated()
    }

    /// How many of the checkers found an order.
    pub fn yes(&self) -> usize {
        self.verdicts.iter().filter(|(_, verdict, _)| verdict.is_linearizable()).count()
    }

    fn is_violated(&self) -> bool {
        self.verdicts.iter().any(|(_, verdict, _)| verdict.is_violation())
    }

    /// Whether one checker says yes and the other no: then one of them is wrong.
    pub fn is_contradiction(&self) -> bool {
        self.is_violated() && self.yes() > 0
    }

    /// One word for scripts.
    pub fn word(&self) -> &'static str {
        match (self.is_linearizable(), self.is_violated()) {
            (true, _) => "linearizable",
            (false, true) => "not linearizable",
            (false, false) => "undecided",
        }
    }

    /// All of it, for `--json`.
    pub fn json(&self) -> Value {
        let checkers: serde_json::Map<_, _> = self
            .verdicts
            .iter()
            .map(|(name, verdict, took)| {
                let mut fields = json!({"seconds": took.as_secs_f64()});
                match verdict {
                    Verdict::Linearizable => fields["verdict"] = "linearizable".into(),
                    Verdict::Violation(violation) => {
                        fields["verdict"] = "not linearizable".into();
                        fields["key"] = violation.key.as_str().into();
                        fields["why"] = violation.why.as_str().into();
                        fields["operations"] = violation.lines.clone().into();
                    }
                    Verdict::Undecided { key, why } => {
                        fields["verdict"] = "undecided".into();
                        fields["key"] = key.as_str().into();
                        fields["why"] = why.as_str().into();
                    }
                }
                ((*name).to_owned(), fields)
            })
            .collect();
        json!({
            "verdict": self.word(),
            "linearizable": self.is_linearizable(),
            "operations": self.operations,
            "keys": self.keys,
            "checkers": checkers,
        })
    }
}
