//! `POST /internal/v1/spool`: a follower sends the leader the pushes that it saved on disk (its
//! spool) while they could not be committed. Only other brokers may call it.
//!
//! The body is the spool id and the replay positions before and after the entries, followed by
//! length-prefixed fields: the rejection reason (empty if none) and each entry. The response is a
//! `SpoolReplayResult` as JSON.
//!
//! `POST /internal/v1/spool/announcement` takes a [`SpoolAnnouncement`] as JSON.

use bytes::{Buf, BufMut, Bytes};
use uuid::Uuid;

use crate::replay_order::SpoolAnnouncement;
use crate::types::{Command, SpoolEntry, SpoolReplay, SpoolReplayResult};
use queen_api::{ApiError, Request};

pub fn replay(request: &Request<'_>) -> Result<Command, ApiError> {
    let replay = decode_replay(request.body.text);
    replay.map(Command::ReplaySpool).ok_or_else(|| ApiError::bad_request("malformed spool replay"))
}

pub fn announce(request: &Request<'_>) -> Result<Command, ApiError> {
    let spool = serde_json::from_slice(request.body.text);
    spool.map(Command::AnnounceSpool).map_err(|_| ApiError::bad_request("malformed announcement"))
}

pub(crate) fn encode_announcement(announcement: &SpoolAnnouncement) -> Bytes {
    serde_json::to_vec(announcement).expect("an announcement is valid JSON").into()
}

pub fn encode_replay(replay: &SpoolReplay) -> Bytes {
    let mut body = replay.spool_id.as_bytes().to_vec();
    body.put_u64(replay.from);
    body.put_u64(replay.to);
    let entries = replay.entries.iter().map(|entry| {
        let mut field = Vec::new();
        entry.write(&mut field);
        field
    });
    for field in
        [replay.rejection.clone().unwrap_or_default().into_bytes()].into_iter().chain(entries)
    {
        body.put_u32(field.len() as u32);
        body.extend(field);
    }
    body.into()
}

fn decode_replay(mut body: &[u8]) -> Option<SpoolReplay> {
    let spool_id = Uuid::from_u128(body.try_get_u128().ok()?);
    let from = body.try_get_u64().ok()?;
    let to = body.try_get_u64().ok()?;
    let mut fields = Vec::new();
    while !body.is_empty() {
        let length = body.try_get_u32().ok()? as usize;
        fields.push(body.split_off(..length)?);
    }
    let (rejection, entries) = fields.split_first()?;
    Some(SpoolReplay {
        spool_id,
        from,
        to,
        entries: entries
            .iter()
            .map(|field| SpoolEntry::read(field).filter(is_replayable))
            .collect::<Option<_>>()?,
        rejection: (!rejection.is_empty()).then(|| String::from_utf8_lossy(rejection).into()),
    })
}

/// Whether an entry meets the assumptions of the planner. The sender decrypts its entries, and an
/// encrypted one would be stored as plain text and fail an assertion in every pop. The excluded
/// times and offset could overflow.
fn is_replayable(entry: &SpoolEntry) -> bool {
    !entry.record.encrypted
        && entry.record.created_us >= 0
        && entry.planned_offset != Some(i64::MAX)
}

pub(crate) fn decode_result(body: &[u8]) -> Result<SpoolReplayResult, String> {
    serde_json::from_slice(body)
        .map_err(|error| format!("invalid response from the leader: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spool::test::entry;

    fn is_accepted(change: fn(&mut SpoolEntry)) -> bool {
        let mut changed = entry(1);
        change(&mut changed);
        let body = encode_replay(&SpoolReplay {
            spool_id: Uuid::nil(),
            from: 0,
            to: 2,
            entries: vec![entry(0), changed],
            rejection: None,
        });
        decode_replay(&body).is_some()
    }

    #[test]
    fn replay_accepts_ordinary_entries() {
        assert!(is_accepted(|_| {}));
    }

    #[test]
    fn replay_rejects_encrypted_entries() {
        assert!(!is_accepted(|entry| entry.record.encrypted = true));
    }

    #[test]
    fn replay_rejects_times_before_1970() {
        assert!(!is_accepted(|entry| entry.record.created_us = i64::MIN));
    }

    #[test]
    fn replay_rejects_the_largest_offset() {
        assert!(!is_accepted(|entry| entry.planned_offset = Some(i64::MAX)));
    }
}
