//! Limits the client input that an error message repeats.

const EXCERPT_CHARS_MAX: usize = 64;

/// Truncates client input for quoting in an error message.
pub fn excerpt(text: &str) -> String {
    match text.char_indices().nth(EXCERPT_CHARS_MAX) {
        None => text.to_owned(),
        Some((end, _)) => format!("{}...", &text[..end]),
    }
}
