//! The interface between the generator and a wire protocol (HTTP, RESP or NATS).

use crate::response::{Response, read_response};
use crate::{LoadError, Rejected};

pub trait Protocol {
    /// A complete response or server-initiated message.
    type Response<'a>;

    /// Parses the first response in `bytes` and returns it with its encoded length, or `None` if it
    /// is incomplete.
    fn read(bytes: &[u8]) -> Result<Option<(Self::Response<'_>, usize)>, LoadError>;

    /// Describes an unexpected response.
    fn to_error(response: &Self::Response<'_>) -> Rejected;
}

#[derive(Clone, Copy, Debug)]
pub struct Http;

impl Protocol for Http {
    type Response<'a> = Response<'a>;

    fn read(bytes: &[u8]) -> Result<Option<(Response<'_>, usize)>, LoadError> {
        let mut skipped = 0;
        while let Some(response) = read_response(&bytes[skipped..])? {
            let length = skipped + response.length;
            // Skip interim 1xx responses (RFC 9110, 15.2).
            if response.status >= 200 {
                return Ok(Some((response, length)));
            }
            skipped = length;
        }
        Ok(None)
    }

    fn to_error(response: &Response<'_>) -> Rejected {
        Rejected::new(Some(response.status), &response.body)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interim_responses_are_skipped() {
        let bytes = b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 204 No Content\r\n\r\nHTTP/1.1 2";
        let (response, length) = Http::read(bytes).unwrap().unwrap();
        assert_eq!((response.status, length), (204, bytes.len() - 10));
        assert!(Http::read(&bytes[..30]).unwrap().is_none());
    }
}
