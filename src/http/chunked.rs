//! Incremental decoder for chunked request bodies (RFC 9112 section 7.1).

use bytes::BytesMut;

use super::ParseError;
use super::octets::{TOKEN, VALUE, hex_value, is_blank};
use queen_types::limits;

/// Hex digits in a 64-bit chunk size.
const SIZE_DIGITS_MAX: u8 = 16;

/// Decodes one chunked body. Extensions and trailers are validated and discarded.
#[derive(Clone, Debug)]
pub struct ChunkedDecoder {
    state: State,
    /// Bytes left under the body size limit.
    budget_bytes: u64,
    /// Extension bytes in the current chunk.
    extension_bytes: usize,
    total_extension_bytes: usize,
    trailer_bytes: usize,
    trailer_fields: usize,
}

/// The syntax element expected next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Size { value: u64, digits: u8 },
    Extension { value: u64 },
    SizeLineFeed { value: u64 },
    Data { remaining: u64 },
    DataCarriageReturn,
    DataLineFeed,
    TrailerStart,
    TrailerName,
    TrailerValue,
    TrailerLineFeed,
    EndLineFeed,
    Complete,
    Failed(ParseError),
}

/// Result of one [`ChunkedDecoder::decode`] call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkedProgress {
    /// Input bytes consumed. Less than the input length only if `complete` is set.
    pub consumed: usize,
    /// The end of the body, trailers included, was reached.
    pub complete: bool,
}

const SIZE_START: State = State::Size { value: 0, digits: 0 };

impl ChunkedDecoder {
    /// Creates a decoder that accepts at most `limit_bytes` of decoded data.
    pub fn new(limit_bytes: u64) -> ChunkedDecoder {
        ChunkedDecoder {
            state: SIZE_START,
            budget_bytes: limit_bytes,
            extension_bytes: 0,
            total_extension_bytes: 0,
            trailer_bytes: 0,
            trailer_fields: 0,
        }
    }

    /// Decodes `input`, which may be split anywhere, and appends the data to `body`. Consumes
    /// nothing once the body is complete.
    ///
    /// # Errors
    /// The framing is malformed or exceeds a limit. Later calls return the same error.
    pub fn decode(
        &mut self,
        input: &[u8],
        body: &mut BytesMut,
    ) -> Result<ChunkedProgress, ParseError> {
        let mut at = 0;
        loop {
            match self.state {
                State::Complete => {
                    return Ok(ChunkedProgress { consumed: at, complete: true });
                }
                State::Failed(err) => return Err(err),
                _ if at == input.len() => {
                    return Ok(ChunkedProgress { consumed: at, complete: false });
                }
                State::Data { remaining } => {
                    let available = input.len() - at;
                    let taken = usize::try_from(remaining).unwrap_or(usize::MAX).min(available);
                    body.extend_from_slice(&input[at..at + taken]);
                    at += taken;
                    self.state = match remaining - taken as u64 {
                        0 => State::DataCarriageReturn,
                        remaining => State::Data { remaining },
                    };
                }
                _ => {
                    self.state = match self.next_state(input[at]) {
                        Ok(state) => state,
                        Err(err) => State::Failed(*err),
                    };
                    at += 1;
                }
            }
        }
    }

    /// Returns the state after one framing byte.
    fn next_state(&mut self, byte: u8) -> Result<State, &'static ParseError> {
        match (self.state, byte) {
            (State::Size { value, digits }, _) => self.step_size(value, digits, byte),
            (State::Extension { value }, b'\r') => Ok(State::SizeLineFeed { value }),
            (State::Extension { value }, _) if VALUE[usize::from(byte)] => {
                self.count_extension_byte()?;
                Ok(State::Extension { value })
            }
            (State::SizeLineFeed { value: 0 }, b'\n') => Ok(State::TrailerStart),
            (State::SizeLineFeed { value }, b'\n') => {
                self.budget_bytes -= value;
                Ok(State::Data { remaining: value })
            }
            (State::DataCarriageReturn, b'\r') => Ok(State::DataLineFeed),
            (State::DataLineFeed, b'\n') => Ok(SIZE_START),
            (State::EndLineFeed, b'\n') => Ok(State::Complete),
            (
                State::TrailerStart
                | State::TrailerName
                | State::TrailerValue
                | State::TrailerLineFeed,
                _,
            ) => self.step_trailer(byte),
            _ => Err(&ParseError::BAD_CHUNK),
        }
    }

    fn step_size(
        &mut self,
        value: u64,
        digits: u8,
        byte: u8,
    ) -> Result<State, &'static ParseError> {
        if let Some(digit) = hex_value(byte) {
            let value =
                value.checked_mul(16).ok_or(&ParseError::BODY_TOO_LARGE)? + u64::from(digit);
            if value > self.budget_bytes {
                return Err(&ParseError::BODY_TOO_LARGE);
            }
            if digits >= SIZE_DIGITS_MAX {
                return Err(&ParseError::BAD_CHUNK);
            }
            return Ok(State::Size { value, digits: digits + 1 });
        }
        match byte {
            _ if digits == 0 => Err(&ParseError::BAD_CHUNK),
            b'\r' => Ok(State::SizeLineFeed { value }),
            b';' => {
                self.extension_bytes = 0;
                self.count_extension_byte()?;
                Ok(State::Extension { value })
            }
            _ => Err(&ParseError::BAD_CHUNK),
        }
    }

    fn count_extension_byte(&mut self) -> Result<(), &'static ParseError> {
        self.extension_bytes += 1;
        self.total_extension_bytes += 1;
        if self.extension_bytes > limits::CHUNK_EXTENSION_BYTES_MAX
            || self.total_extension_bytes > limits::CHUNK_EXTENSIONS_BYTES_MAX
        {
            return Err(&ParseError::CHUNK_EXTENSION_TOO_LARGE);
        }
        Ok(())
    }

    fn step_trailer(&mut self, byte: u8) -> Result<State, &'static ParseError> {
        self.trailer_bytes += 1;
        if self.trailer_bytes > limits::HEAD_BYTES_MAX {
            return Err(&ParseError::HEAD_TOO_LARGE);
        }
        match (self.state, byte) {
            (State::TrailerStart, b'\r') => Ok(State::EndLineFeed),
            (State::TrailerStart, _) if TOKEN[usize::from(byte)] => {
                self.trailer_fields += 1;
                if self.trailer_fields <= limits::HEAD_FIELDS_MAX {
                    Ok(State::TrailerName)
                } else {
                    Err(&ParseError::TOO_MANY_FIELDS)
                }
            }
            (State::TrailerStart, _) if is_blank(byte) => Err(&ParseError::FOLDED_HEADER),
            (State::TrailerName, b':') => Ok(State::TrailerValue),
            (State::TrailerName, _) if TOKEN[usize::from(byte)] => Ok(State::TrailerName),
            (State::TrailerValue, b'\r') => Ok(State::TrailerLineFeed),
            (State::TrailerValue, _) if VALUE[usize::from(byte)] => Ok(State::TrailerValue),
            (State::TrailerLineFeed, b'\n') => Ok(State::TrailerStart),
            (State::TrailerStart | State::TrailerName, _) => Err(&ParseError::BAD_HEADER_NAME),
            (State::TrailerValue, _) => Err(&ParseError::BAD_HEADER_VALUE),
            _ => Err(&ParseError::BAD_LINE_END),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decoded(limit_bytes: u64, input: &[u8]) -> (Result<ChunkedProgress, ParseError>, BytesMut) {
        let mut body = BytesMut::new();
        let progress = ChunkedDecoder::new(limit_bytes).decode(input, &mut body);
        (progress, body)
    }

    #[test]
    fn stops_at_end_of_body() {
        let (progress, body) = decoded(5, b"3\r\nabc\r\n2;x\r\nde\r\n0\r\nT: v\r\n\r\nGET /");
        assert_eq!(progress, Ok(ChunkedProgress { consumed: 28, complete: true }));
        assert_eq!(&body[..], b"abcde");
    }

    #[test]
    fn size_limit_spans_chunks() {
        assert_eq!(decoded(5, b"3\r\nabc\r\n3").0, Err(ParseError::BODY_TOO_LARGE));
        assert_eq!(decoded(0, b"1").0, Err(ParseError::BODY_TOO_LARGE));
        assert!(decoded(0, b"0\r\n\r\n").0.is_ok_and(|progress| progress.complete));
        let unbounded = decoded(u64::MAX, b"ffffffffffffffff\r\nabc");
        assert_eq!(unbounded.0, Ok(ChunkedProgress { consumed: 21, complete: false }));
        assert_eq!(decoded(u64::MAX, b"10000000000000000").0, Err(ParseError::BODY_TOO_LARGE));
    }

    #[test]
    fn declared_chunk_size_is_not_preallocated() {
        let (progress, body) = decoded(u64::MAX, b"ffffffff\r\nabc");
        assert!(progress.is_ok());
        assert!(body.capacity() < 1_024);
    }

    #[test]
    fn extension_and_trailer_totals_are_limited() {
        let extension = [b"1;", &[b'e'; 4_000][..], b"\r\nx\r\n"].concat();
        assert!(decoded(1_000, &extension.repeat(16)).0.is_ok());
        let err = decoded(1_000, &extension.repeat(17)).0;
        assert_eq!(err, Err(ParseError::CHUNK_EXTENSION_TOO_LARGE));
        let trailer = [b"0\r\nT: ", &[b't'; limits::HEAD_BYTES_MAX][..]].concat();
        assert_eq!(decoded(0, &trailer).0, Err(ParseError::HEAD_TOO_LARGE));
    }
}
