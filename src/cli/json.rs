//! Reads parts of a response without decoding the rest. A payload may be JSON that
//! `serde_json::Value` rejects or rounds, such as `"\ud83d"`, `1e999` or a 30-digit integer.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::value::RawValue;

/// JSON text that has been validated but not decoded.
pub(super) type Json = Box<RawValue>;

/// Returns an object's members, or `None` if `json` is not an object or has a key that is not valid
/// Unicode.
pub(super) fn members(json: &RawValue) -> Option<BTreeMap<String, &RawValue>> {
    serde_json::from_str(json.get()).ok()
}

/// Follows a JSON pointer through objects. Returns null if there is no such member.
pub(super) fn at<'a>(json: &'a RawValue, pointer: &str) -> &'a RawValue {
    let mut names = pointer.split('/').skip(1);
    names.try_fold(json, |json, name| members(json)?.remove(name)).unwrap_or(RawValue::NULL)
}

/// Decodes the value at `pointer`. Returns `None` if it is not a valid `T`.
pub(super) fn decode<'a, T: Deserialize<'a>>(json: &'a RawValue, pointer: &str) -> Option<T> {
    serde_json::from_str(at(json, pointer).get()).ok()
}

/// An object that is split once. [`at`] scans the whole text for each member that is read.
pub(super) struct Object<'a>(BTreeMap<String, &'a RawValue>);

impl<'a> Object<'a> {
    /// Any other value has no members.
    pub(super) fn new(json: &'a RawValue) -> Object<'a> {
        Object(members(json).unwrap_or_default())
    }

    /// Like [`at`], for a pointer that is not empty.
    pub(super) fn at(&self, pointer: &str) -> &'a RawValue {
        let path = pointer.trim_start_matches('/');
        let (name, rest) = path.split_at(path.find('/').unwrap_or(path.len()));
        self.0.get(name).map_or(RawValue::NULL, |member| at(member, rest))
    }

    /// Like [`decode`].
    pub(super) fn decode<T: Deserialize<'a>>(&self, pointer: &str) -> Option<T> {
        decode(self.at(pointer), "")
    }
}

pub(super) fn elements(array: &serde_json::Value) -> &[serde_json::Value] {
    array.as_array().map_or(&[], Vec::as_slice)
}
