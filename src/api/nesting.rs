//! Checks JSON nesting depth.

use serde::de::IgnoredAny;

use queen_json_scan as scan;

/// Whether `json` is valid, and its arrays and objects are nested more than `max` levels deep.
pub fn is_deeper_than(json: &str, max: usize) -> bool {
    let bytes = json.as_bytes();
    // Fast path: most payloads have fewer than `max` opening brackets in total.
    if bytes.len() <= max || memchr::memchr2_iter(b'[', b'{', bytes).take(max + 1).count() <= max {
        return false;
    }
    scan::value(bytes, max).is_none() && serde_json::from_str::<IgnoredAny>(json).is_ok()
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
