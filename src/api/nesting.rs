//! Checks JSON nesting depth without parsing or recursion.

/// Whether arrays and objects in `json` are nested more than `max` levels deep.
pub fn is_deeper_than(json: &str, max: usize) -> bool {
    let bytes = json.as_bytes();
    // Fast path: most payloads have fewer than `max` opening brackets in total.
    if bytes.len() <= max || memchr::memchr2_iter(b'[', b'{', bytes).take(max + 1).count() <= max {
        return false;
    }
    let mut depth = 0_usize;
    let mut offset = 0;
    while let Some(byte) = bytes.get(offset) {
        match byte {
            b'[' | b'{' => {
                depth += 1;
                if depth > max {
                    return true;
                }
            }
            b']' | b'}' => depth = depth.saturating_sub(1),
            b'"' => offset = string_end(bytes, offset),
            _ => {}
        }
        offset += 1;
    }
    false
}

/// Returns the offset of the closing quote of the string that opens at `start`.
fn string_end(bytes: &[u8], start: usize) -> usize {
    let mut offset = start + 1;
    while let Some(found) = memchr::memchr2(b'"', b'\\', bytes.get(offset..).unwrap_or_default()) {
        offset += found;
        if bytes[offset] == b'"' {
            return offset;
        }
        offset += 2;
    }
    bytes.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignores_siblings_and_strings() {
        let nested = |depth: usize| format!("{}{}", "[".repeat(depth), "]".repeat(depth));
        assert!(!is_deeper_than(&nested(120), 120));
        assert!(is_deeper_than(&nested(121), 120));
        assert!(!is_deeper_than(&format!("[{}]", vec!["{}"; 500].join(",")), 2));
        assert!(is_deeper_than(&format!("[{}]", vec!["[{}]"; 500].join(",")), 2));
        let string = format!("[\"{}\\\"{}\\\\\"]", "[".repeat(300), "{".repeat(300));
        assert!(!is_deeper_than(&string, 1));
        let object = format!("{}1{}", "{\"a\":".repeat(121), "}".repeat(121));
        assert!(is_deeper_than(&object, 120));
    }
}
