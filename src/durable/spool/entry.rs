//! The binary encoding of one spooled message, used in spool files and in replay requests.
//!
//! `log` and `api` call these methods, and add their own framing around the bytes.

use bytes::{Buf, BufMut, Bytes};

use crate::types::{SegmentWriter, SpoolEntry, records};
use queen_types::TenantId;

impl SpoolEntry {
    /// Appends the planned offset (or -1), the tenant, the length-prefixed queue and partition
    /// names, and the message as a one-record segment.
    pub fn write(&self, bytes: &mut Vec<u8>) {
        bytes.put_i64_le(self.planned_offset.unwrap_or(-1));
        bytes.put_u128_le(self.tenant.as_u128());
        for name in [&self.queue, &self.partition] {
            let length = u16::try_from(name.len()).expect("name length fits in u16");
            bytes.put_u16_le(length);
            bytes.put_slice(name.as_bytes());
        }
        let mut writer = SegmentWriter::default();
        writer.push(&self.record);
        bytes.put_slice(&writer.finish());
    }

    /// Reads only the tenant of an encoded entry.
    pub(super) fn read_tenant(body: &[u8]) -> Option<TenantId> {
        body.get(size_of::<i64>()..)?.try_get_u128_le().ok().map(TenantId::from_u128)
    }

    /// Decodes an entry. Returns `None` if it is truncated or malformed.
    pub fn read(body: &[u8]) -> Option<SpoolEntry> {
        let mut bytes = Bytes::copy_from_slice(body);
        let planned_offset = Some(bytes.try_get_i64_le().ok()?).filter(|offset| *offset >= 0);
        let tenant = TenantId::from_u128(bytes.try_get_u128_le().ok()?);
        let mut name = || -> Option<Box<str>> {
            let length = usize::from(bytes.try_get_u16_le().ok()?);
            let text = (length <= bytes.len()).then(|| bytes.split_to(length))?;
            Some(std::str::from_utf8(&text).ok()?.into())
        };
        let queue = name()?;
        let partition = name()?;
        Some(SpoolEntry {
            tenant,
            queue,
            partition,
            planned_offset,
            record: records(&bytes).next()?,
        })
    }
}

#[cfg(test)]
pub(crate) mod test {
    use std::fs;
    use std::ops::Deref;
    use std::path::{Path, PathBuf};

    use uuid::Uuid;

    use super::*;
    use crate::types::Record;

    /// A temporary directory, removed on drop.
    #[derive(Debug)]
    pub(crate) struct TempDir(PathBuf);

    impl TempDir {
        pub(crate) fn new() -> TempDir {
            let path = std::env::temp_dir().join(format!("queen-spool-{}", Uuid::new_v4()));
            fs::create_dir_all(&path).expect("create directory");
            TempDir(path)
        }
    }

    impl Deref for TempDir {
        type Target = Path;

        fn deref(&self) -> &Path {
            &self.0
        }
    }

    impl Drop for TempDir {
        fn drop(&mut self) {
            fs::remove_dir_all(&self.0).expect("exists");
        }
    }

    pub(crate) fn entry(number: u64) -> SpoolEntry {
        SpoolEntry {
            tenant: TenantId::DEFAULT,
            queue: "orders".into(),
            partition: format!("p{number}").into(),
            planned_offset: (number % 2 == 1).then_some(7),
            record: Record {
                lifetime: None,
                message_id: Uuid::from_u128(u128::from(number) + 1),
                transaction_id: Bytes::from(format!("t{number}")),
                created_us: 1_000 + number as i64,
                trace_id: None,
                producer: None,
                encrypted: false,
                payload: Bytes::from_static(b"{\"a\":1}"),
            },
        }
    }

    #[test]
    fn round_trips_and_rejects_truncation() {
        let mut bytes = Vec::new();
        entry(7).write(&mut bytes);
        assert_eq!(SpoolEntry::read(&bytes), Some(entry(7)));
        for end in 0..bytes.len() {
            assert_eq!(SpoolEntry::read(&bytes[..end]), None, "cut at {end}");
        }
    }
}
