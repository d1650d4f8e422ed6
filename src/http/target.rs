//! Splits a request target into path and query (RFC 9112 section 3.2).

use super::octets::reg_name_span;
use super::{Method, ParseError};

pub(super) struct Target<'a> {
    pub(super) path: &'a [u8],
    pub(super) query: Option<&'a [u8]>,
}

const SCHEMES: [&[u8]; 2] = [b"http://", b"https://"];

/// Splits a target whose characters and escapes are already validated. `question` is the offset of
/// the first `?`.
pub(super) fn split<'a>(
    method: Method,
    target: &'a [u8],
    question: Option<usize>,
) -> Result<Target<'a>, &'static ParseError> {
    if method == Method::Connect {
        if !is_authority(target) {
            return Err(&ParseError::BAD_TARGET);
        }
        return Ok(Target { path: target, query: None });
    }
    let (hierarchy, query) = match question {
        Some(at) => (&target[..at], Some(&target[at + 1..])),
        None => (target, None),
    };
    match hierarchy {
        [b'/', ..] => Ok(Target { path: hierarchy, query }),
        b"*" if method == Method::Options && query.is_none() => Ok(Target { path: b"*", query }),
        _ => absolute(method, hierarchy, query),
    }
}

/// Strips the scheme and host from an absolute-form target; the broker has no virtual hosts.
fn absolute<'a>(
    method: Method,
    hierarchy: &'a [u8],
    query: Option<&'a [u8]>,
) -> Result<Target<'a>, &'static ParseError> {
    let rest = SCHEMES.iter().find_map(|expected| {
        let (scheme, rest) = hierarchy.split_at_checked(expected.len())?;
        scheme.eq_ignore_ascii_case(expected).then_some(rest)
    });
    let rest = rest.ok_or(&ParseError::BAD_TARGET)?;
    let (authority, path) = rest.split_at(memchr::memchr(b'/', rest).unwrap_or(rest.len()));
    // RFC 9110 section 4.2: no empty host, and user information is treated as an error.
    if authority.is_empty() || !is_authority(authority) {
        return Err(&ParseError::BAD_TARGET);
    }
    let path: &[u8] = match (path.is_empty(), method, query) {
        (false, ..) => path,
        // RFC 9112 section 3.2.4: the proxy form of `OPTIONS *`.
        (true, Method::Options, None) => b"*",
        (true, ..) => b"/",
    };
    Ok(Target { path, query })
}

/// Whether `text` is a host with an optional port (RFC 3986 section 3.2, without user information
/// and escapes). Accepts an empty string, which RFC 9112 section 3.2 allows for `Host`.
pub(super) fn is_authority(text: &[u8]) -> bool {
    let host_end = match text {
        [b'[', rest @ ..] => {
            let Some(length) = memchr::memchr(b']', rest) else {
                return false;
            };
            let address = &rest[..length];
            let allowed = |byte: &u8| byte.is_ascii_hexdigit() || matches!(byte, b':' | b'.');
            if address.is_empty() || !address.iter().all(allowed) {
                return false;
            }
            length + 2
        }
        _ => reg_name_span(text),
    };
    match &text[host_end..] {
        [] => true,
        [b':', port @ ..] => host_end > 0 && port.iter().all(u8::is_ascii_digit),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn authorities() {
        for text in ["", "a", "a:80", "127.0.0.1:6632", "[::1]", "[::1]:80", "a_b.c-d", "a:"] {
            assert!(is_authority(text.as_bytes()), "{text}");
        }
        for text in
            [":80", "a b", "a:b", "a@b", "[::1", "[]", "[x]", "a/b", "[::1]a", "a:1:2", "a%41"]
        {
            assert!(!is_authority(text.as_bytes()), "{text}");
        }
    }
}
