//! Computes the fingerprint of a schema script: a hash that ignores formatting and comments, so
//! that editing those does not make existing databases incompatible.

use xxhash_rust::xxh3::xxh3_64;

/// Returns 16 hex digits. Whitespace, `--` comments and `COMMENT ON` statements are ignored, also
/// inside dollar-quoted function bodies. String literals are hashed verbatim.
pub(super) fn compute(sql: &str) -> String {
    let normalized: String = tokenize(sql)
        .split_inclusive(|token| *token == ";")
        .filter(|statement| !statement.starts_with(&["COMMENT", "ON"]))
        .map(|statement| statement.join(" "))
        .collect();
    format!("{:016x}", xxh3_64(normalized.as_bytes()))
}

/// Splits SQL into words, quoted strings and single punctuation characters, dropping `--` comments.
fn tokenize(sql: &str) -> Vec<&str> {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    let mut tokens = Vec::new();
    let mut rest = sql.trim_start();
    while let Some(first) = rest.chars().next() {
        let is_comment = rest.starts_with("--");
        let end = match first {
            _ if is_comment => rest.find('\n'),
            '\'' | '"' => rest[1..].find(first).map(|index| index + 2),
            _ if is_word(first) => rest.find(|c| !is_word(c)),
            _ => Some(first.len_utf8()),
        };
        let (token, tail) = rest.split_at(end.unwrap_or(rest.len()));
        if !is_comment {
            tokens.push(token);
        }
        rest = tail.trim_start();
    }
    tokens
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignores_comments_and_whitespace() {
        let documented = "-- it's f\nSELECT  f( a ,\n b ); COMMENT ON TABLE t IS 'x; y'; -- end";
        assert_eq!(compute(documented), compute("SELECT f(a,b);"));
    }

    #[test]
    fn detects_changes_to_code_and_literals() {
        for (left, right) in
            [("a b", "ab"), ("'a b'", "'a  b'"), ("'--a'", "'--b'"), ("a < 1", "a > 1")]
        {
            assert_ne!(compute(left), compute(right), "{left}");
        }
    }
}
