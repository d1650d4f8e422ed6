//! Describes a route for the OpenAPI document. The doc comments of fields become their
//! descriptions.

use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::Serialize;

pub(crate) type SchemaFn = fn(&mut SchemaGenerator) -> Schema;

/// The sections of the API reference, in order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub enum Tag {
    #[serde(rename = "Ephemeral queues")]
    Ephemeral,
    #[serde(rename = "Durable queues")]
    Durable,
    #[serde(rename = "Consumer groups")]
    Groups,
    #[serde(rename = "Dead letters")]
    DeadLetters,
    #[serde(rename = "Stored messages")]
    Messages,
    Traces,
    Statistics,
    #[serde(rename = "KV, locks and timers")]
    State,
    Streams,
    #[serde(rename = "Policies and grants")]
    Policies,
    System,
}

/// The parameters, body and response of a route. The route table has its path and access level.
pub struct Doc {
    pub tag: Tag,
    /// A unique imperative phrase, from which the operation id is derived.
    pub summary: &'static str,
    pub note: &'static str,
    /// The limits on the memory and the work of one request, in whole sentences.
    pub bounds: &'static str,
    /// The structs whose fields are the query parameters.
    pub queries: [Option<SchemaFn>; 2],
    /// The schema, and whether the body is required.
    pub body: Option<(SchemaFn, bool)>,
    pub status: u16,
    /// A further status and its meaning; see [`Doc::or_status`].
    pub other_status: Option<(u16, &'static str)>,
    pub response: Option<SchemaFn>,
    /// The media type of a response that is not JSON.
    pub text_type: Option<&'static str>,
}

impl Doc {
    pub const fn new(tag: Tag, summary: &'static str) -> Doc {
        Doc {
            tag,
            summary,
            note: "",
            bounds: "",
            queries: [None; 2],
            body: None,
            status: 200,
            other_status: None,
            response: None,
            text_type: None,
        }
    }

    pub const fn note(self, note: &'static str) -> Doc {
        Doc { note, ..self }
    }

    pub const fn bounds(self, bounds: &'static str) -> Doc {
        Doc { bounds, ..self }
    }

    /// Adds the fields of `T` as query parameters. May be called twice.
    pub const fn query<T: JsonSchema>(mut self) -> Doc {
        assert!(self.queries[0].is_none());
        self.queries = [self.queries[1], Some(T::json_schema)];
        self
    }

    pub const fn body<T: JsonSchema>(mut self) -> Doc {
        self.body = Some((SchemaGenerator::subschema_for::<T>, true));
        self
    }

    pub const fn optional_body<T: JsonSchema>(mut self) -> Doc {
        self.body = Some((SchemaGenerator::subschema_for::<T>, false));
        self
    }

    pub const fn returns<T: JsonSchema>(mut self) -> Doc {
        self.response = Some(SchemaGenerator::subschema_for::<T>);
        self
    }

    /// Like [`Doc::returns`], with status 201.
    pub const fn creates<T: JsonSchema>(mut self) -> Doc {
        self.status = 201;
        self.returns::<T>()
    }

    pub const fn returns_text(mut self, media_type: &'static str) -> Doc {
        self.text_type = Some(media_type);
        self
    }

    /// Adds a status that has the same body as a success, or none if it is 204.
    pub const fn or_status(mut self, status: u16, meaning: &'static str) -> Doc {
        self.other_status = Some((status, meaning));
        self
    }
}

// The schema of a value that is either an `A` or a `B`.
#[derive(JsonSchema)]
#[schemars(untagged, inline)]
pub enum Or<A, B> {
    First(A),
    Second(B),
}

// The schema of a list that is sent either as an array or as `{"operations": [...]}`.
#[derive(JsonSchema)]
#[schemars(untagged, inline)]
pub enum Batch<T> {
    Bare(Vec<T>),
    Wrapped { operations: Vec<T> },
}
