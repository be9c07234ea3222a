//! Patterns with the wildcards `*` and `?`.

use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Token {
    Literal(char),
    AnyOne,
    AnyMany,
}

/// A pattern in which `*` stands for any text, and `?` for one character. A backslash makes the next character literal.
///
/// ```
/// use star_core::security::Pattern;
///
/// let pattern = Pattern::new("photos/*.jp?g");
/// assert!(pattern.matches("photos/2026/cat.jpeg"));
/// assert!(pattern.may_match_under("photos/2026/") && !pattern.may_match_under("videos/"));
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub struct Pattern(Vec<Token>);

impl Pattern {
    /// Parses a pattern. Every text is one.
    pub fn new(text: &str) -> Self {
        let mut tokens = Vec::new();
        let mut characters = text.chars();
        while let Some(character) = characters.next() {
            match character {
                '*' if tokens.last() == Some(&Token::AnyMany) => {}
                '*' => tokens.push(Token::AnyMany),
                '?' => tokens.push(Token::AnyOne),
                '\\' => tokens.push(Token::Literal(characters.next().unwrap_or('\\'))),
                literal => tokens.push(Token::Literal(literal)),
            }
        }
        Self(tokens)
    }

    /// Returns whether it matches all of `text`.
    pub fn matches(&self, text: &str) -> bool {
        let mut tokens = self.0.as_slice();
        let mut rest = text.chars();
        // The tokens behind the last `*`, and the text from which they are being tried.
        let mut retry = None;
        loop {
            match tokens {
                [Token::AnyMany] => return true,
                [Token::AnyMany, after @ ..] => {
                    tokens = after;
                    retry = Some((after, rest.clone()));
                    continue;
                }
                _ => {}
            }
            let Some(character) = rest.next() else { return tokens.is_empty() };
            match (tokens, &mut retry) {
                ([token, after @ ..], _) if token.accepts(character) => tokens = after,
                (_, Some((after, start))) => {
                    start.next();
                    tokens = after;
                    rest = start.clone();
                }
                (_, None) => return false,
            }
        }
    }

    /// Returns the length of its part behind the first `*`. A match takes up to so many steps for each character of the text.
    pub fn search_length(&self) -> usize {
        self.0.iter().skip_while(|token| **token != Token::AnyMany).skip(1).count()
    }

    /// Returns whether it matches some text that begins with `prefix`.
    pub fn may_match_under(&self, prefix: &str) -> bool {
        let mut tokens = self.0.iter();
        for character in prefix.chars() {
            match tokens.next() {
                Some(Token::AnyMany) => return true,
                Some(token) if token.accepts(character) => {}
                _ => return false,
            }
        }
        true
    }

    /// Returns `true` only if it matches every text that begins with `prefix`.
    pub fn matches_all_under(&self, prefix: &str) -> bool {
        self.0.last() == Some(&Token::AnyMany) && self.matches(prefix)
    }
}

impl Token {
    fn accepts(self, character: char) -> bool {
        self == Self::AnyOne || self == Self::Literal(character)
    }
}

impl From<String> for Pattern {
    fn from(text: String) -> Self {
        Self::new(&text)
    }
}

impl From<Pattern> for String {
    fn from(pattern: Pattern) -> Self {
        let mut text = Self::new();
        for token in pattern.0 {
            match token {
                Token::AnyMany => text.push('*'),
                Token::AnyOne => text.push('?'),
                Token::Literal(special @ ('*' | '?' | '\\')) => text.extend(['\\', special]),
                Token::Literal(plain) => text.push(plain),
            }
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn matches_by_definition(tokens: &[Token], text: &[char]) -> bool {
        match (tokens, text) {
            ([], _) => text.is_empty(),
            ([Token::AnyMany, after @ ..], _) => (0..=text.len()).any(|at| matches_by_definition(after, &text[at..])),
            ([token, after @ ..], [first, rest @ ..]) => token.accepts(*first) && matches_by_definition(after, rest),
            _ => false,
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 20_000, rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn matching_follows_the_definition(source in r"[aé*?\\]{0,6}", prefix in "[aé*]{0,3}", rest in "[aé*]{0,3}") {
            let pattern = Pattern::new(&source);
            let text = format!("{prefix}{rest}");
            let is_match = matches_by_definition(&pattern.0, &text.chars().collect::<Vec<_>>());
            prop_assert_eq!(pattern.matches(&text), is_match);
            prop_assert!(!is_match || pattern.may_match_under(&prefix));
            prop_assert!(is_match || !pattern.matches_all_under(&prefix));
            prop_assert_eq!(Pattern::from(String::from(pattern.clone())), pattern);
        }
    }
}
