//! The filter that selects dead letters for a bulk purge or replay.
//!
//! Validation is strict, because ignoring a misspelled key or an empty value would widen a
//! destructive operation. For the same reason, selecting everything takes an explicit `all=true`.

use schemars::JsonSchema;
use serde::Deserialize;

use crate::queue::api::validate;
use crate::types::DeadLetterFilter;
use queen_api::series::parse_time_us;
use queen_api::{ApiError, Request};

/// `Flag` is `bool` in a JSON body and `String` in a query string.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "DeadLetterFilter")]
pub(super) struct FilterParams<Flag> {
    queue: Option<String>,
    consumer_group: Option<String>,
    partition: Option<String>,
    /// The earliest time of failure, in ISO 8601.
    from: Option<String>,
    /// The exclusive end of the time range.
    to: Option<String>,
    /// Required if there is no other filter.
    all: Option<Flag>,
}

/// Reads the filter from either the query string or the body.
pub(super) fn decode(request: &Request<'_>) -> Result<DeadLetterFilter, ApiError> {
    if request.body.is_empty() {
        let params: FilterParams<String> = request.query()?;
        let all = validate::flag("all", params.all.as_deref().map(Into::into))?;
        params.validate(all)
    } else if request.raw_query.is_empty() {
        let params: FilterParams<bool> = request.json()?;
        let all = params.all.unwrap_or(false);
        params.validate(all)
    } else {
        Err(ApiError::bad_request(
            "pass the filter in the body or in the query string, not in both",
        ))
    }
}

impl<Flag> FilterParams<Flag> {
    fn validate(self, all: bool) -> Result<DeadLetterFilter, ApiError> {
        let time =
            |field, text: Option<String>| text.map(|text| parse_time_us(field, &text)).transpose();
        let filter = DeadLetterFilter {
            queue: validate::optional_name("queue", self.queue)?,
            group: validate::optional_name("consumerGroup", self.consumer_group)?,
            partition: validate::optional_name("partition", self.partition)?,
            from_us: time("from", self.from)?,
            last_us: time("to", self.to)?.map(|to_us| to_us - 1),
            except_queues: Vec::new(),
        };
        if let (Some(from_us), Some(last_us)) = (filter.from_us, filter.last_us)
            && from_us > last_us + 1
        {
            return Err(ApiError::bad_request("`from` must not be later than `to`"));
        }
        match (all, filter == DeadLetterFilter::default()) {
            (true, false) => {
                Err(ApiError::bad_request("`all=true` cannot be combined with other filters"))
            }
            (false, true) => Err(ApiError::bad_request(
                "a filter is required: queue, consumerGroup, partition, from, to, or `all=true`",
            )),
            _ => Ok(filter),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::queue::api::testing::{assert_rejected, with_request};

    #[test]
    fn query_and_body_are_equivalent() {
        let filter = |query, body| with_request(query, body, decode).unwrap();
        let expected = DeadLetterFilter {
            queue: Some("q".into()),
            group: Some("g/1".into()),
            partition: Some("p".into()),
            from_us: Some(0),
            // `to` is exclusive, as in the listing.
            last_us: Some(999_999),
            except_queues: Vec::new(),
        };
        let query =
            "queue=q&consumerGroup=g%2F1&partition=p&from=1970-01-01&to=1970-01-01T00:00:01Z";
        let body = r#"{"queue":"q","consumerGroup":"g/1","partition":"p",
                       "from":"1970-01-01","to":"1970-01-01T00:00:01Z","all":null}"#;
        assert_eq!(filter(query, ""), expected);
        assert_eq!(filter("", body), expected);
        let all = DeadLetterFilter::default();
        assert_eq!(filter("all=true", ""), all);
        assert_eq!(filter("", r#"{"all":true,"queue":null}"#), all);
    }

    #[test]
    fn rejects_empty_and_malformed_filters() {
        for (query, body, expected) in [
            ("", "", "a filter is required"),
            ("all=false", "", "a filter is required"),
            ("", "{}", "a filter is required"),
            ("", r#"{"all":false}"#, "a filter is required"),
            ("queue=%0a", "", "queue must not"),
            ("queue=%ff", "", "malformed"),
            ("consumerGroup=%0a", "", "consumerGroup must not"),
            ("partition=%0a", "", "partition must not"),
            ("from=yesterday", "", "from must be"),
            ("queue=q&to=17", "", "to must be"),
            ("queue=q&partiton=p", "", "unknown parameter"),
            ("queue=q&partition=", "", "partition must not be empty"),
            ("all=maybe", "", "all must be"),
            ("queue=a&queue=b", "", "duplicate"),
            ("queue=a&all=true", "", "cannot be combined"),
            ("from=2024-01-02&to=2024-01-01", "", "must not be later"),
            ("", r#"{"queue":"q","group":"g"}"#, "unknown field"),
            ("", "[]", "object"),
            ("", r#"{"queue":1}"#, "queue"),
            ("", r#"{"all":"true"}"#, "expected a boolean"),
            ("queue=q", r#"{"partition":"p"}"#, "not in both"),
        ] {
            assert_rejected(with_request(query, body, decode), expected);
        }
        let long = format!("queue={}", "x".repeat(513));
        assert_eq!(
            with_request(&long, "", decode).unwrap_err().kind,
            queen_api::ErrorKind::NameTooLong
        );
    }
}
