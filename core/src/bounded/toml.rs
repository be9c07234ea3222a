//! Measures a TOML text without allocating, so that the parser gets only what fits.

use toml_parser::{Source, lexer::TokenKind};

/// Fails if a text has more than `tokens_max` tokens, or if more than a tenth as many may start a table or a list.
///
/// The parser keeps about 100 bytes for each token, and 1 KiB for each table. It limits the nesting to 80 levels.
///
/// ```
/// assert!(star_core::bounded::toml::check("a = 1", 10).is_ok());
/// assert!(star_core::bounded::toml::check("a.b.c = 1", 10).is_err());
/// ```
pub fn check(text: &str, tokens_max: usize) -> Result<(), String> {
    let tables_max = tokens_max / 10;
    let mut tables = 0;
    for (index, token) in Source::new(text).lex().enumerate() {
        tables += usize::from(matches!(
            token.kind(),
            TokenKind::Dot | TokenKind::LeftSquareBracket | TokenKind::LeftCurlyBracket
        ));
        if index > tokens_max || tables > tables_max {
            return Err(format!("the file has more than {tokens_max} tokens, or {tables_max} tables and lists"));
        }
    }
    Ok(())
}
