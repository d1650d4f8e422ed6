//! The function of each protocol returns the length of the first response, or `None` if that is
//! incomplete. An error response panics.

use memchr::{memchr, memrchr};

pub fn decimal(text: &[u8]) -> usize {
    let digits = text.iter().take_while(|byte| byte.is_ascii_digit());
    digits.fold(0, |number, digit| number * 10 + usize::from(digit - b'0'))
}

pub fn check(is_expected: bool, response: &[u8]) {
    assert!(is_expected, "unexpected: {}", response[..response.len().min(500)].escape_ascii());
}

/// Both HTTP servers write their header names in lower case.
pub fn http(input: &[u8]) -> Option<usize> {
    let mut end = 0;
    let mut body_bytes = 0;
    loop {
        end += memchr(b'\n', &input[end..])? + 1;
        if let Some(value) = input[end..].strip_prefix(b"content-length: ") {
            body_bytes = decimal(value.trim_ascii_start());
        } else if input[end..].starts_with(b"\r\n") {
            let response = input.get(..end + 2 + body_bytes)?;
            check(response.starts_with(b"HTTP/1.1 2"), response);
            return Some(response.len());
        }
    }
}

pub fn resp(input: &[u8]) -> Option<usize> {
    let mut end = 0;
    let mut values = 1;
    while values > 0 {
        let value = input.get(end..)?;
        // These lines are too short for `memchr` to pay.
        end += value.iter().position(|&byte| byte == b'\n')? + 1;
        check(value[0] != b'-' && value[1] != b'-', value);
        match value[0] {
            b'$' => end += decimal(&value[1..]) + 2,
            b'*' => values += decimal(&value[1..]),
            _ => {}
        }
        values -= 1;
    }
    (end <= input.len()).then_some(end)
}

pub fn nats(input: &[u8]) -> Option<usize> {
    let mut end = memchr(b'\n', input)? + 1;
    check(input[0] != b'-', input);
    if input.starts_with(b"MSG") {
        end += decimal(&input[memrchr(b' ', &input[..end])? + 1..]) + 2;
    }
    (end <= input.len()).then_some(end)
}

pub fn websocket(input: &[u8]) -> Option<usize> {
    let (header_bytes, body_bytes) = websocket_header(input)?;
    Some(header_bytes + body_bytes).filter(|&end| end <= input.len())
}

/// Returns the lengths of the header and the body.
pub fn websocket_header(input: &[u8]) -> Option<(usize, usize)> {
    Some(match *input.get(1)? {
        126 => (4, usize::from(u16::from_be_bytes(*input[2..].first_chunk()?))),
        127 => (10, u64::from_be_bytes(*input[2..].first_chunk()?) as usize),
        length => (2, usize::from(length)),
    })
}
