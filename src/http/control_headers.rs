//! Validates the headers that control the protocol: `Host`, `Expect`, `Connection`,
//! `Content-Length` and `Transfer-Encoding`.

use super::octets::{TOKEN, eq_ignore_case, span, trim_blanks};
use super::target::is_authority;
use super::{Framing, ParseError, Version};

/// State accumulated from the control headers parsed so far.
pub(super) struct ControlHeaders<'a> {
    version: Version,
    pub(super) host: Option<&'a [u8]>,
    length: Option<u64>,
    /// A `Transfer-Encoding` header has been seen.
    has_coding: bool,
    has_unknown_coding: bool,
    has_close: bool,
    has_keep_alive: bool,
    pub(super) expect_continue: bool,
    has_unknown_expectation: bool,
    pub(super) has_browser_headers: bool,
    pub(super) has_content_encoding: bool,
}

/// Whether a header is invalid regardless of earlier headers. Always `false` for
/// `Transfer-Encoding`, whose errors depend on the preceding codings.
pub(super) fn is_always_invalid(name: &[u8], value: &[u8]) -> bool {
    let mut control = ControlHeaders::new(Version::Http11);
    let is_coding = eq_ignore_case(name, b"transfer-encoding");
    !is_coding && control.record(name, value).is_err()
}

impl<'a> ControlHeaders<'a> {
    pub(super) fn new(version: Version) -> ControlHeaders<'a> {
        ControlHeaders {
            version,
            host: None,
            length: None,
            has_coding: false,
            has_unknown_coding: false,
            has_close: false,
            has_keep_alive: false,
            expect_continue: false,
            has_unknown_expectation: false,
            has_browser_headers: false,
            has_content_encoding: false,
        }
    }

    /// Validates and records one header. `value` must be trimmed.
    #[inline]
    pub(super) fn record(
        &mut self,
        name: &[u8],
        value: &'a [u8],
    ) -> Result<(), &'static ParseError> {
        // Length and first byte rule out almost all other names without a full comparison. The
        // handlers are not inlined, to avoid register spills in the header loop.
        match (name.len(), name[0] | 0x20) {
            (4, b'h') if eq_ignore_case(name, b"host") => self.host(value),
            (6, b'e') if eq_ignore_case(name, b"expect") => {
                self.expect(value);
                Ok(())
            }
            (10, b'c') if eq_ignore_case(name, b"connection") => {
                self.connection(value);
                Ok(())
            }
            (14, b'c') if eq_ignore_case(name, b"content-length") => self.length(value),
            (16, b'c') => {
                self.has_content_encoding |= eq_ignore_case(name, b"content-encoding");
                Ok(())
            }
            (17, b't') if eq_ignore_case(name, b"transfer-encoding") => self.coding(value),
            (6, b'o') => self.note_browser(eq_ignore_case(name, b"origin")),
            (7, b'r') => self.note_browser(eq_ignore_case(name, b"referer")),
            (14, b's') => self.note_browser(eq_ignore_case(name, b"sec-fetch-site")),
            (15, b'a') => self.note_browser(eq_ignore_case(name, b"accept-language")),
            _ => Ok(()),
        }
    }

    fn note_browser(&mut self, is_browser_header: bool) -> Result<(), &'static ParseError> {
        self.has_browser_headers |= is_browser_header;
        Ok(())
    }

    #[inline(never)]
    fn host(&mut self, value: &'a [u8]) -> Result<(), &'static ParseError> {
        if self.host.replace(value).is_some() {
            return Err(&ParseError::REPEATED_HOST);
        }
        if is_authority(value) { Ok(()) } else { Err(&ParseError::BAD_HOST) }
    }

    #[inline(never)]
    fn expect(&mut self, value: &[u8]) {
        // RFC 9110 section 10.1.1: `Expect` is ignored on HTTP/1.0.
        if self.version == Version::Http10 {
            return;
        }
        if eq_ignore_case(value, b"100-continue") {
            self.expect_continue = true;
        } else {
            self.has_unknown_expectation = true;
        }
    }

    #[inline(never)]
    fn connection(&mut self, value: &[u8]) {
        if eq_ignore_case(value, b"keep-alive") {
            self.has_keep_alive = true;
            return;
        }
        for option in value.split(|&byte| byte == b',').map(trim_blanks) {
            self.has_close |= eq_ignore_case(option, b"close");
            self.has_keep_alive |= eq_ignore_case(option, b"keep-alive");
        }
    }

    #[inline(never)]
    fn length(&mut self, value: &[u8]) -> Result<(), &'static ParseError> {
        if self.length.is_some() {
            return Err(&ParseError::REPEATED_LENGTH);
        }
        if self.has_coding {
            return Err(&ParseError::CONFLICTING_LENGTH);
        }
        // RFC 9110 section 8.6 allows any number of digits. Saturate, so that an overflow fails the
        // body size limit.
        let mut length = 0u64;
        for &byte in value {
            if !byte.is_ascii_digit() {
                return Err(&ParseError::BAD_LENGTH);
            }
            length = length.saturating_mul(10).saturating_add(u64::from(byte - b'0'));
        }
        if value.is_empty() {
            return Err(&ParseError::BAD_LENGTH);
        }
        self.length = Some(length);
        Ok(())
    }

    /// Records a `Transfer-Encoding` header.
    #[inline(never)]
    fn coding(&mut self, value: &[u8]) -> Result<(), &'static ParseError> {
        if self.version == Version::Http10 {
            return Err(&ParseError::CODING_ON_1_0);
        }
        if self.length.is_some() {
            return Err(&ParseError::CONFLICTING_LENGTH);
        }
        for coding in value.split(|&byte| byte == b',').map(trim_blanks) {
            // Nothing may follow chunked, and chunked may not be applied twice.
            let chunked_came_before = self.has_coding && !self.has_unknown_coding;
            let name = &coding[..span(coding, &TOKEN)];
            if chunked_came_before || name.is_empty() {
                return Err(&ParseError::BAD_CODING);
            }
            if eq_ignore_case(name, b"chunked") && name.len() < coding.len() {
                return Err(&ParseError::BAD_CODING);
            }
            self.has_coding = true;
            self.has_unknown_coding |= !eq_ignore_case(coding, b"chunked");
        }
        Ok(())
    }

    /// Final checks: a missing `Host`, and well-formed but unsupported values.
    pub(super) fn finish(&self) -> Result<(), &'static ParseError> {
        if self.host.is_none() && self.version == Version::Http11 {
            return Err(&ParseError::MISSING_HOST);
        }
        if self.has_unknown_coding {
            return Err(&ParseError::UNKNOWN_CODING);
        }
        if self.has_unknown_expectation {
            return Err(&ParseError::UNKNOWN_EXPECTATION);
        }
        Ok(())
    }

    pub(super) fn framing(&self) -> Framing {
        assert!(!self.has_coding || self.length.is_none());
        match self.length {
            Some(length) => Framing::Length(length),
            None if self.has_coding => Framing::Chunked,
            None => Framing::None,
        }
    }

    /// Whether the connection persists after the response (RFC 9112 section 9.3).
    pub(super) fn keep_alive(&self) -> bool {
        let by_default = self.version == Version::Http11;
        !self.has_close && (by_default || self.has_keep_alive)
    }
}
