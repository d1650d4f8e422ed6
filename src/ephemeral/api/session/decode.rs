//! Decodes the frames that a client sends. Pushes and acks are validated as on their HTTP routes.

use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use super::{Echo, Frame, Operation};
use crate::api::ack::{self, AckBody};
use crate::api::pop::make_subscriber;
use crate::api::push::{self, PushBody, RawTtl};
use crate::api::{group_name, members, partition_name, queue_name};
use crate::types::{Call, Command, Member, MemberId, Pop, Push};
use queen_api::json::{
    Fields, Items, NoString, NullableText, Object, Text, describe, excerpt, parse_object, required,
};
use queen_api::{BodyBytes, Request, strict_json};
use queen_types::{GroupName, ReplyAddress, RequestError, limits};

const ID_BYTES_MAX: usize = 128;
/// The largest integer that every JSON parser reads exactly.
const INTEGER_ID_MAX: u64 = (1 << 53) - 1;

/// A WebSocket message is not a JSON object or array, or has too many frames.
#[derive(Debug, PartialEq, Eq)]
pub struct MalformedMessage;

/// The fields of any frame, before validation. `op` may come last, so it cannot guide the parser.
#[derive(Default)]
struct FrameBody<'a> {
    /// The keys that are present, by their position in `KEYS`.
    keys: KeySet,
    op: Option<Cow<'a, str>>,
    id: Option<&'a RawValue>,
    is_quiet: bool,
    payload: Option<&'a RawValue>,
    subscription: Option<u64>,
    credit: Option<u64>,
    auto_ack: Option<bool>,
    token: Option<Cow<'a, str>>,
    tenant: Option<Cow<'a, str>>,
    is_request: bool,
    waits_for_responder: bool,
    subscriber: Option<Cow<'a, str>>,
    is_responder: bool,
    label: Option<&'a RawValue>,
    after: Option<Cow<'a, str>>,
    limit: Option<u64>,
    is_forwarded: bool,
    /// Only brokers may send this, `purpose`, `position` and `member`.
    reply_to: Option<Cow<'a, str>>,
    purpose: Option<Cow<'a, str>>,
    position: Option<Cow<'a, str>>,
    member: Option<Cow<'a, str>>,
    /// Also has the queue and partition of other operations.
    push: PushBody<'a>,
    /// Also has the group of a subscription.
    ack: AckBody<'a>,
}

type KeySet = u32;

/// The most frequent keys come first.
const KEYS: &[&str] = &[
    "op",
    "id",
    "quiet",
    "queue",
    "payload",
    "ttlMs",
    "request",
    "subscription",
    "credit",
    "messages",
    "partition",
    "ttlSeconds",
    "group",
    "autoAck",
    "acks",
    "token",
    "tenant",
    "waitForResponder",
    "publish",
    "replyTo",
    "purpose",
    "subscriber",
    "responder",
    "position",
    "label",
    "member",
    "after",
    "limit",
];

/// Returns the keys in `names` and those that every frame may have.
const fn key_set(names: &[&str]) -> KeySet {
    let mut set = 0b111;
    let mut pair = 0;
    while pair < names.len() * KEYS.len() {
        let key = pair % KEYS.len();
        if KEYS[key].eq_ignore_ascii_case(names[pair / KEYS.len()]) {
            set |= 1 << key;
        }
        pair += 1;
    }
    set
}

impl<'a> Fields<'a> for FrameBody<'a> {
    const NAME: &'static str = "a frame";
    const KEYS: &'static [&'static str] = KEYS;

    fn read<A: MapAccess<'a>>(&mut self, key: usize, map: &mut A) -> Result<(), A::Error> {
        let name = KEYS[key];
        if self.keys & 1 << key != 0 {
            return Err(A::Error::custom(format_args!("duplicate key {name:?}")));
        }
        self.keys |= 1 << key;
        let must_be = |expected| A::Error::custom(format_args!("{name} must be {expected}"));
        let optional_flag = |map: &mut A| {
            let value: Result<Option<bool>, _> = strict_json::next_value(map);
            value.map_err(|_| must_be("true or false"))
        };
        let flag = |map: &mut A| optional_flag(map).map(Option::unwrap_or_default);
        let count = |map: &mut A| {
            strict_json::next_value(map).map_err(|_| must_be("a whole number, not below 0"))
        };
        match name {
            "op" => self.op = Some(map.next_value_seed(Text(name))?),
            "id" => self.id = map.next_value()?,
            "quiet" => self.is_quiet = flag(map)?,
            "payload" => self.payload = Some(map.next_value()?),
            "subscription" => self.subscription = count(map)?,
            "credit" => self.credit = count(map)?,
            "autoAck" => self.auto_ack = optional_flag(map)?,
            "token" => self.token = map.next_value_seed(NullableText(name))?,
            "tenant" => self.tenant = map.next_value_seed(NullableText(name))?,
            "request" => self.is_request = flag(map)?,
            "waitForResponder" => self.waits_for_responder = flag(map)?,
            "replyTo" => self.reply_to = map.next_value_seed(NullableText(name))?,
            "purpose" => self.purpose = map.next_value_seed(NullableText(name))?,
            "subscriber" => self.subscriber = map.next_value_seed(NullableText(name))?,
            "responder" => self.is_responder = flag(map)?,
            "position" => self.position = map.next_value_seed(NullableText(name))?,
            "label" => self.label = map.next_value()?,
            "member" => self.member = map.next_value_seed(NullableText(name))?,
            "after" => self.after = map.next_value_seed(NullableText(name))?,
            "limit" => self.limit = count(map)?,
            "group" | "acks" => read_into(&mut self.ack, name, map)?,
            _ => read_into(&mut self.push, name, map)?,
        }
        Ok(())
    }

    fn nested_items(&self) -> usize {
        self.push.nested_items() + self.ack.nested_items()
    }
}

fn read_into<'a, F: Fields<'a>, A: MapAccess<'a>>(
    body: &mut F,
    name: &str,
    map: &mut A,
) -> Result<(), A::Error> {
    let key = F::KEYS.iter().position(|key| *key == name);
    body.read(key.expect("a key of the HTTP body"), map)
}

/// Decodes a WebSocket message. An invalid frame does not affect the others.
///
/// # Errors
/// The message cannot be split into frames.
pub fn decode(message: BodyBytes<'_>) -> Result<Vec<Frame<'_>>, MalformedMessage> {
    let text = str::from_utf8(message.text).map_err(|_| MalformedMessage)?;
    if text.trim_ascii_start().starts_with('{') {
        let raw: &RawValue = serde_json::from_str(text).map_err(|_| MalformedMessage)?;
        return Ok(decode_separately([raw], message));
    }
    let all = Items { key: "a message", max: limits::SESSION_FRAMES_MAX, finish: Ok };
    if let Ok(bodies) = parse(text, all) {
        return Ok(Vec::from_iter(bodies.into_iter().map(|body| validate(body, message))));
    }
    let frames = parse(text, RawFrames).map_err(|_| MalformedMessage)?;
    Ok(decode_separately(frames, message))
}

/// Decodes a command that [`super::encode::forwarded`] has encoded on another broker.
pub fn decode_forwarded<'a>(request: &Request<'a>) -> Result<Command<'a>, RequestError> {
    let mut body: FrameBody<'a> = parse_object(request.body)?;
    body.keys &= !const { key_set(&["replyTo", "purpose", "position", "member"]) };
    body.is_forwarded = true;
    let purpose = body.purpose.take();
    match validate(body, request.body).operation? {
        Operation::Command(command) => Ok(command),
        Operation::Subscribe { pop, credit, .. } => Ok(Command::Pop(match purpose.as_deref() {
            Some("registration") => pop.registration(),
            Some("busy") => pop.busy_notice(),
            _ => pop.with_credit(credit),
        })),
        _ => Err(RequestError::bad_request("this operation cannot be forwarded")),
    }
}

fn parse<'a, S: DeserializeSeed<'a>>(text: &'a str, seed: S) -> serde_json::Result<S::Value> {
    let mut deserializer = serde_json::Deserializer::from_str(text);
    let value = seed.deserialize(&mut deserializer)?;
    deserializer.end()?;
    Ok(value)
}

/// Parses each frame again, so that an error can be reported under the right id.
fn decode_separately<'a>(
    frames: impl IntoIterator<Item = &'a RawValue>,
    message: BodyBytes<'a>,
) -> Vec<Frame<'a>> {
    let mut items = 0;
    let decode_one = |raw: &'a RawValue| {
        let parsed = parse(raw.get(), Object::<FrameBody<'a>>(PhantomData));
        items += parsed.as_ref().map_or(0, FrameBody::nested_items);
        let problem = match parsed {
            Ok(body) if items <= limits::BATCH_ITEMS_MAX => return validate(body, message),
            Ok(_) => format!(
                "a WebSocket message may have at most {} messages and acks in total",
                limits::BATCH_ITEMS_MAX
            ),
            Err(err) => format!("the frame is not valid: {}", describe(&err)),
        };
        Frame { echo: recover_echo(raw), operation: Err(RequestError::bad_request(problem)) }
    };
    frames.into_iter().map(decode_one).collect()
}

/// Reads the id and the queue from an invalid frame, as far as possible.
fn recover_echo(frame: &RawValue) -> Echo<'_> {
    #[derive(Default, Deserialize)]
    struct Known<'a> {
        #[serde(borrow)]
        op: Option<&'a RawValue>,
        id: Option<&'a RawValue>,
        queue: Option<&'a RawValue>,
    }
    let object = Some(frame.get()).filter(|text| text.starts_with('{'));
    let known: Known<'_> =
        object.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
    let is_push = known.op.is_some_and(|op| op.get() == "\"push\"");
    let queue = known.queue.filter(|_| is_push).and_then(|raw| Text("queue").deserialize(raw).ok());
    Echo {
        id: known.id.map(RawValue::get).filter(|id| is_valid_id(id)).map(Cow::Borrowed),
        queue: queue.map(shorten),
        wants_success: false,
    }
}

fn shorten(queue: Cow<'_, str>) -> Cow<'_, str> {
    if queue.len() > limits::NAME_BYTES_MAX { excerpt(&queue).into() } else { queue }
}

fn integer_id(json: &str) -> Option<u64> {
    json.parse().ok().filter(|&id| id <= INTEGER_ID_MAX)
}

fn is_valid_id(json: &str) -> bool {
    (json.starts_with('"') && json.len() <= ID_BYTES_MAX + 2) || integer_id(json).is_some()
}

fn validate<'a>(body: FrameBody<'a>, message: BodyBytes<'a>) -> Frame<'a> {
    let id = body.id.map(RawValue::get);
    let is_push = body.op.as_deref() == Some("push");
    let echo = Echo {
        id: id.filter(|id| is_valid_id(id)).map(Cow::Borrowed),
        queue: body.push.queue.clone().filter(|_| is_push).map(shorten),
        wants_success: id.is_some() && !body.is_quiet,
    };
    let operation = if id.is_some() && echo.id.is_none() {
        Err(RequestError::bad_request(format!(
            "id must be a string of up to {ID_BYTES_MAX} bytes, or an integer from 0 to \
             {INTEGER_ID_MAX}"
        )))
    } else {
        operation(body, message)
    };
    Frame { echo, operation }
}

fn operation<'a>(
    mut body: FrameBody<'a>,
    message: BodyBytes<'a>,
) -> Result<Operation<'a>, RequestError> {
    let op = required(body.op.take(), "op")?;
    let unexpected = body.keys & !accepted_keys(&op)?;
    if unexpected != 0 {
        let key = KEYS[unexpected.trailing_zeros() as usize];
        return Err(RequestError::bad_request(format!("{op} has no field {key:?}; remove it")));
    }
    let credit = body.credit.map(|credit| credit.min(limits::CREDIT_MAX.into()) as u32);
    Ok(match &*op {
        "push" => {
            if let Some(payload) = body.payload
                && body.push.messages.replace(vec![(payload, RawTtl::default())]).is_some()
            {
                return Err(RequestError::bad_request("send either payload or messages"));
            }
            let mut push = push::validate(std::mem::take(&mut body.push), message)?;
            if body.is_request || body.waits_for_responder {
                push.call = Some(Arc::new(call_of(&body, &push)?));
            }
            Operation::Command(Command::Push(push))
        }
        "credit" => Operation::Credit {
            subscription: required(body.subscription, "subscription")?,
            credit: required(credit, "credit")?,
        },
        "ack" => {
            body.ack.queue = body.push.queue;
            Operation::Command(Command::Ack(ack::validate(body.ack)?))
        }
        "subscribe" => Operation::Subscribe {
            subscription: required(body.id.and_then(|id| integer_id(id.get())), "an integer id")?,
            credit: credit.unwrap_or(0),
            pop: pop_of(body)?,
        },
        "members" => {
            let queue = queue_name(required(body.push.queue, "queue")?)?;
            Operation::Command(members::validate(queue, body.after.as_deref(), body.limit)?)
        }
        "unsubscribe" => {
            Operation::Unsubscribe { subscription: required(body.subscription, "subscription")? }
        }
        "connect" => Operation::Connect {
            token: body.token.map(Cow::into_owned),
            tenant: body.tenant.map(Cow::into_owned),
        },
        "renew" => Operation::Renew { token: required(body.token, "token")?.into_owned() },
        _ => Operation::Ping,
    })
}

fn pop_of(body: FrameBody<'_>) -> Result<Pop<'_>, RequestError> {
    let member = member_of(&body)?.map(Arc::new);
    let mut pop = Pop {
        queue: queue_name(required(body.push.queue, "queue")?)?,
        partition: partition_name(body.push.partition.flatten())?,
        group: group_name(body.ack.group.flatten())?.unwrap_or(GroupName::QUEUE_MODE),
        batch: 0,
        wait_ms: None,
        since: None,
        is_subscription: true,
        auto_ack: body.auto_ack.unwrap_or(body.subscriber.is_some()),
        subscriber: None,
        member,
    };
    if body.subscriber.is_some() || body.is_responder {
        make_subscriber(&mut pop, body.subscriber, body.position.as_deref(), body.is_responder)?;
    }
    Ok(pop)
}

/// Returns a new member for a client's `subscribe`, or the one that a forwarded pop names, if any.
fn member_of(body: &FrameBody<'_>) -> Result<Option<Member>, RequestError> {
    let label = body.label.map(members::validate_label).transpose()?;
    if !body.is_forwarded {
        return Ok(Some(Member::new(label)));
    }
    Ok(body.member.as_deref().and_then(MemberId::parse).map(|id| Member { id, label }))
}

/// Validates a request. If it comes from a client, the session must fill in the address.
fn call_of(body: &FrameBody<'_>, push: &Push<'_>) -> Result<Call, RequestError> {
    let require = |holds: bool, problem: &str| {
        if holds { Ok(()) } else { Err(RequestError::bad_request(problem)) }
    };
    let id = body.id.map_or("", RawValue::get);
    require(body.is_request, "waitForResponder applies only to requests; set request to true")?;
    require(
        !(push.is_publish && body.waits_for_responder),
        "a published request cannot wait for a responder; remove waitForResponder",
    )?;
    require(id.starts_with('"'), "a request needs a string as its id, which is the call id")?;
    require(push.payloads.len() == 1, "a request has exactly one message")?;
    require(matches!(push.ttls_ms[..], [Some(_)]), "a request needs a TTL; set ttlMs")?;
    let is_reply = push.queue.as_str().starts_with(ReplyAddress::PREFIX);
    require(!is_reply, "a push to a reply address cannot be a request; remove request")?;
    Ok(Call {
        address: body.reply_to.as_deref().and_then(ReplyAddress::of).unwrap_or_default(),
        id: id.into(),
        waits_for_responder: body.waits_for_responder,
    })
}

fn accepted_keys(op: &str) -> Result<KeySet, RequestError> {
    Ok(match op {
        "push" => {
            const {
                key_set(&["queue", "partition", "payload", "messages", "ttlMs", "ttlSeconds"])
                    | key_set(&["request", "waitForResponder", "publish"])
            }
        }
        "credit" => const { key_set(&["subscription", "credit"]) },
        "ack" => const { key_set(&["queue", "group", "acks"]) },
        "subscribe" => {
            const {
                key_set(&["queue", "partition", "group", "autoAck", "credit"])
                    | key_set(&["subscriber", "responder", "label"])
            }
        }
        "members" => const { key_set(&["queue", "after", "limit"]) },
        "unsubscribe" => const { key_set(&["subscription"]) },
        "connect" => const { key_set(&["token", "tenant"]) },
        "renew" => const { key_set(&["token"]) },
        "ping" => const { key_set(&[]) },
        _ => {
            return Err(RequestError::bad_request(format!(
                "unknown op {:?}; use connect, renew, push, subscribe, credit, ack, unsubscribe, \
                 members or ping",
                excerpt(op)
            )));
        }
    })
}

/// Reads an array of unparsed frames, and stops at the limit on their number.
struct RawFrames;

impl<'a> DeserializeSeed<'a> for RawFrames {
    type Value = Vec<&'a RawValue>;

    fn deserialize<D: Deserializer<'a>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_any(NoString(self))
    }
}

impl<'a> Visitor<'a> for RawFrames {
    type Value = Vec<&'a RawValue>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an array of frames")
    }

    fn visit_seq<A: SeqAccess<'a>>(self, mut array: A) -> Result<Self::Value, A::Error> {
        let mut frames = Vec::new();
        while let Some(frame) = array.next_element()? {
            if frames.len() == limits::SESSION_FRAMES_MAX {
                return Err(A::Error::custom("too many frames"));
            }
            frames.push(frame);
        }
        Ok(frames)
    }
}
