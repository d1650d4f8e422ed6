//! The input of every route handler: a request that has been routed and authorized.

use std::borrow::Cow;

use serde::Deserialize;

use super::unknown::{field_names, unknown_name};
use super::{ApiError, BodyBytes, strict_json};
use queen_auth::Principal;
use queen_http::{Head, ParseError, decode_path_segment, form_pairs};
use queen_types::{TenantId, TimerLimits};

/// A routed and authorized request. It borrows from the connection's read buffer.
#[derive(Debug)]
pub struct Request<'a> {
    pub tenant: TenantId,
    pub principal: Principal,
    /// The matched route's path pattern, such as `/api/v1/pop/queue/{queue}`.
    pub pattern: &'static str,
    /// The path, not percent-decoded.
    pub raw_path: &'a [u8],
    /// The query string without its `?`, not percent-decoded.
    pub raw_query: &'a [u8],
    pub body: BodyBytes<'a>,
    /// The broker's timeout for long polls that do not specify one.
    pub pop_default_timeout_ms: u64,
    pub timer_limits: TimerLimits,
    /// The request line and headers. `None` for requests that are sent between brokers.
    pub head: Option<&'a Head<'a>>,
}

impl<'a> Request<'a> {
    /// Returns the percent-decoded path segment for `{name}`. It may be empty.
    ///
    /// # Errors
    /// 400 if the decoded segment is not UTF-8.
    ///
    /// # Panics
    /// If the route's pattern has no such parameter.
    pub fn param(&self, name: &str) -> Result<Cow<'a, str>, ApiError> {
        Ok(self.optional_param(name)?.expect("parameter is missing from the route pattern"))
    }

    /// Like [`Request::param`], for a handler shared by routes with and without the parameter.
    pub fn optional_param(&self, name: &str) -> Result<Option<Cow<'a, str>>, ApiError> {
        let is_slash = |byte: &u8| *byte == b'/';
        let pattern = self.pattern.as_bytes().split(is_slash);
        // The last segment keeps its slashes, which only a `{*name}` can have matched.
        let mut segments = pattern.clone().zip(self.raw_path.splitn(pattern.count(), is_slash));
        let found = segments.find(
            |(pattern, _)| matches!(pattern, [b'{', inner @ .., b'}'] if inner == name.as_bytes()),
        );
        found
            .map(|(_, segment)| decode_path_segment(segment))
            .transpose()
            .map_err(|err| ApiError::bad_request(malformed("path", err)))
    }

    /// Returns the values of all headers with the given lowercase name.
    pub fn headers(&self, name: &'static str) -> impl Iterator<Item = &[u8]> {
        self.head.into_iter().flat_map(move |head| head.fields(name))
    }

    /// Deserializes the query string.
    ///
    /// # Errors
    /// 400 if it is not UTF-8, has an unknown or repeated parameter or one without `=`, or does not
    /// match `T`.
    pub fn query<T: Deserialize<'a>>(&self) -> Result<T, ApiError> {
        self.query_allowing(&[])
    }

    /// Like [`Request::query`], but skips the parameters in `others`.
    pub fn query_allowing<T: Deserialize<'a>>(&self, others: &[&str]) -> Result<T, ApiError> {
        let known = [field_names::<T>(), others].concat();
        for pair in form_pairs(self.raw_query) {
            // serde_urlencoded would silently replace invalid UTF-8.
            let (key, _) = pair.map_err(|err| ApiError::bad_request(malformed("query", err)))?;
            if !known.contains(&&*key) {
                return Err(ApiError::bad_request(unknown_name("parameter", &key, &known)));
            }
        }
        require_values(self.raw_query).map_err(ApiError::bad_request)?;
        serde_urlencoded::from_bytes(self.raw_query)
            .map_err(|err| ApiError::bad_request(format!("invalid query: {err}")))
    }

    /// Checks that the query string has no parameters.
    pub fn reject_query(&self) -> Result<(), ApiError> {
        query_values(self.raw_query, []).map(drop).map_err(ApiError::bad_request)
    }

    /// Deserializes the JSON body.
    ///
    /// # Errors
    /// 400, naming the offending field, if the body is empty, malformed or nested too deeply, or
    /// does not match `T`. Unlike in plain serde, unknown fields are errors, and an array never
    /// matches a struct.
    pub fn json<T: Deserialize<'a>>(&self) -> Result<T, ApiError> {
        self.body
            .as_str()
            .and_then(|text| strict_json::parse("body", text))
            .map_err(ApiError::bad_request)
    }

    /// Builds a request of the default tenant. `target` is a path with an optional query string.
    #[doc(hidden)]
    pub fn for_test(pattern: &'static str, target: &'a str, body: &'a str) -> Request<'a> {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        Request {
            tenant: TenantId::DEFAULT,
            principal: Principal::UNCHECKED,
            pattern,
            raw_path: path.as_bytes(),
            raw_query: query.as_bytes(),
            body: BodyBytes::borrowed(body.as_bytes()),
            pop_default_timeout_ms: 30_000,
            timer_limits: TimerLimits::MAX,
            head: None,
        }
    }
}

/// Returns the values of `keys` in a query string. Other keys, and keys without `=`, are errors.
///
/// Hot routes use this instead of [`Request::query`]: it allocates only for values with escapes.
pub fn query_values<'a, const COUNT: usize>(
    query: &'a [u8],
    keys: [&str; COUNT],
) -> Result<[Option<Cow<'a, str>>; COUNT], String> {
    let mut values = [const { None }; COUNT];
    let rest = str::from_utf8(query).map_or(query, |it| read_plain_pairs(it, &keys, &mut values));
    for pair in form_pairs(rest) {
        let (key, value) = pair.map_err(|err| malformed("query", err))?;
        let Some(index) = keys.iter().position(|known| *known == key) else {
            return Err(unknown_name("parameter", &key, &keys));
        };
        if values[index].replace(value).is_some() {
            return Err(format!("the query has {} more than once", keys[index]));
        }
    }
    if !rest.is_empty() {
        require_values(rest)?;
    }
    Ok(values)
}

/// Returns the first key of a query string that has no `=`. An empty value, as in `key=`, is a value.
pub fn key_without_value(query: &[u8]) -> Option<Cow<'_, str>> {
    let mut keys = query.split(|&byte| byte == b'&').filter(|pair| !pair.contains(&b'='));
    keys.find_map(|key| Some(form_pairs(key).next()?.ok()?.0))
}

fn require_values(query: &[u8]) -> Result<(), String> {
    key_without_value(query).map_or(Ok(()), |key| Err(format!("{key} needs a value")))
}

/// Stores values up to the first pair with an escape or an unknown or repeated key. Returns the rest.
// Inlined, so that the keys are compared as constants.
#[inline(always)]
fn read_plain_pairs<'a>(
    mut query: &'a str,
    keys: &[&str],
    values: &mut [Option<Cow<'a, str>>],
) -> &'a [u8] {
    // The position of `=` rules out most keys without a comparison.
    while let Some(index) = keys
        .iter()
        .position(|key| query.as_bytes().get(key.len()) == Some(&b'=') && query.starts_with(key))
        && values[index].is_none()
    {
        let rest = &query[keys[index].len() + 1..];
        let Some(end) = rest.bytes().position(|byte| matches!(byte, b'&' | b'%' | b'+')) else {
            values[index] = Some(rest.into());
            return &[];
        };
        let Some(next) = rest[end..].strip_prefix('&') else {
            break;
        };
        values[index] = Some(rest[..end].into());
        query = next;
    }
    query.as_bytes()
}

/// Parses a boolean parameter, which is false if it is absent.
#[inline]
pub fn query_flag(key: &str, text: Option<&str>) -> Result<bool, String> {
    let Some(text) = text else {
        return Ok(false);
    };
    let is_one_of = |words: [&str; 4]| words.iter().any(|word| text.eq_ignore_ascii_case(word));
    if is_one_of(["true", "1", "yes", "on"]) {
        Ok(true)
    } else if is_one_of(["false", "0", "no", "off"]) {
        Ok(false)
    } else {
        Err(format!("{key} must be true or false"))
    }
}

fn malformed(part: &str, err: ParseError) -> String {
    format!("the {part} is malformed: {}", err.text)
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn plain_pairs_decode_like_any_others(query in "((a|ab|ba|c|%61)=([a=é+&]|%41?){0,2}&){0,3}(c=?a?)?") {
            let keys = ["ab", "a", "ba", "c"];
            // An empty pair is not plain, and has no other effect.
            let general = format!("&{query}");
            assert_eq!(query_values(query.as_bytes(), keys), query_values(general.as_bytes(), keys));
        }
    }
}
