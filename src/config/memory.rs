//! Derives the defaults of the memory budgets from one total, `QUEEN_MEMORY_BYTES`.
//!
//! The fractions leave room for copies, the allocator and the kernel. `tests/memory_limit.py`
//! checks them under overload.

use super::Config;
use super::parse::Loader;
use super::settings::{Settings, TOTAL_BYTES_MAX, TOTAL_BYTES_MIN};
use queen_types::limits::{
    ENGINE_ITEM_BYTES_MAX, LINKS_BYTES_MAX, MONITORED_QUEUES_MAX, READ_BYTES_MAX, SHARDS_MAX,
};
use queen_types::{UserLimits, UserTotals};

const MIB: u64 = 1 << 20;

/// Set aside for the program itself and the processes of embedded PostgreSQL.
const RESERVED_BYTES: u64 = 128 * MIB;

/// The memory of the broker and its embedded PostgreSQL, and the limits that follow from it but
/// have no setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryTotal {
    /// `None` if there is no limit.
    pub bytes: Option<u64>,
}

impl MemoryTotal {
    pub(super) fn new(setting: Option<u64>, cgroup_limit: Option<u64>) -> MemoryTotal {
        let bytes = setting.or(cgroup_limit).filter(|&bytes| bytes <= TOTAL_BYTES_MAX);
        MemoryTotal { bytes: bytes.map(|bytes| bytes.max(TOTAL_BYTES_MIN)) }
    }

    /// Divides the memory that is not reserved. At most half of the total is reserved.
    fn fraction(self, divisor: u64) -> u64 {
        self.bytes.map_or(u64::MAX, |bytes| (bytes - RESERVED_BYTES.min(bytes / 2)) / divisor)
    }

    /// The most shards by default. Each has buffers of its own, and its own arena in the allocator.
    pub(super) fn shards_max(self) -> u16 {
        self.fraction(128 * MIB).clamp(1, SHARDS_MAX.into()) as u16
    }

    /// The limit on the decoded items of durable requests.
    pub fn item_bytes(self) -> usize {
        self.fraction(32).min(ENGINE_ITEM_BYTES_MAX as u64) as usize
    }

    /// The size of the payloads after which a fetch or listing ends.
    pub fn page_bytes(self) -> i64 {
        self.fraction(256).min(READ_BYTES_MAX as u64) as i64
    }

    /// The most durable queues with statistics in memory. Each takes up to 4 KiB, in the engine's
    /// meter and in the samples and snapshots of monitoring.
    pub fn monitored_queues_max(self) -> usize {
        self.fraction(32 << 10).min(MONITORED_QUEUES_MAX as u64) as usize
    }

    /// The limit on the unsent small frames of all links to other brokers.
    pub fn link_bytes(self) -> usize {
        self.fraction(8).min(LINKS_BYTES_MAX as u64) as usize
    }

    /// The size of a connection's buffers in the kernel, or `None` to let them grow to several MiB.
    /// Version 2 of control groups counts them towards the limit.
    pub fn socket_buffer_bytes(self) -> Option<u32> {
        let bytes = self.fraction(8_192).max(64 << 10);
        (bytes < MIB / 2).then_some(bytes as u32)
    }
}

impl Loader {
    /// Lowers the budgets that are not set explicitly.
    pub(super) fn fit_budgets(&self, settings: &mut Settings, total: MemoryTotal) {
        let Settings { server, ephemeral, durable, .. } = settings;
        for (name, value, divisor) in [
            ("QUEEN_EPHEMERAL_MAX_BYTES", &mut ephemeral.ephemeral_max_bytes, 16),
            ("QUEEN_EPHEMERAL_QUEUE_MAX_BYTES", &mut ephemeral.ephemeral_queue_max_bytes, 32),
            ("QUEEN_MESSAGING_MAX_BYTES", &mut ephemeral.messaging_max_bytes, 16),
            ("QUEEN_DURABLE_CACHE_BYTES", &mut durable.durable_cache_bytes, 16),
            ("QUEEN_DEDUP_CACHE_BYTES", &mut durable.dedup_cache_bytes, 32),
            ("QUEEN_REQUEST_BUFFER_BYTES", &mut server.request_buffer_bytes, 32),
            ("QUEEN_RESPONSE_BUFFER_BYTES", &mut server.response_buffer_bytes, 32),
            ("QUEEN_CONNECTION_BUFFER_BYTES", &mut server.connection_buffer_bytes, 32),
            ("QUEEN_MAX_BODY_BYTES", &mut server.max_body_bytes, 64),
            ("QUEEN_POP_MAX_BYTES", &mut durable.pop_max_bytes, 128),
            ("QUEEN_MAX_CONNECTIONS", &mut server.max_connections, 256 << 10),
        ] {
            if !self.is_set(name) {
                *value = total.fraction(divisor).min(*value);
            }
        }
    }
}

pub(super) fn user_limits(Settings { jwt, server, .. }: &Settings) -> UserLimits {
    let message_bytes = jwt.user_max_message_bytes;
    UserLimits {
        sessions: jwt.user_max_sessions,
        message_bytes,
        operations_per_s: jwt.user_rate,
        unsent_bytes: (server.response_buffer_bytes / 3).clamp(message_bytes, 128 * message_bytes),
    }
}

impl Config {
    /// The part of each budget that all end users together may use.
    ///
    /// Unsent output may reach twice the response budget, and they get half of that. The minimums
    /// leave room for the largest message of a user, also with tenancy.
    pub fn user_totals(&self) -> UserTotals {
        let Config { server, ephemeral, user_limits, .. } = self;
        let three_eighths = |bytes: u64| bytes / 8 * 3;
        let batch_bytes = user_limits.batch_bytes();
        UserTotals {
            sessions: (3 * server.max_connections as u64 / 4).max(1),
            subscription_bytes: three_eighths(ephemeral.messaging_max_bytes / 2),
            call_bytes: (ephemeral.messaging_max_bytes / 4).max(2 * batch_bytes),
            input_bytes: three_eighths(server.request_buffer_bytes as u64).max(3 * batch_bytes),
            output_bytes: server.response_buffer_bytes as u64,
            has_tenancy: self.tenancy.header,
        }
    }

    /// Describes the total and the budgets in effect, for the startup log.
    pub fn memory_summary(&self) -> String {
        let Config { server, ephemeral, durable, .. } = self;
        let mib = |bytes: u64| format!("{}MiB", (bytes as f64 / MIB as f64 * 10.0).round() / 10.0);
        let budgets = [
            ("ephemeral", ephemeral.max_bytes),
            ("ephemeral_queue", ephemeral.queue_max_bytes),
            ("messaging", ephemeral.messaging_max_bytes),
            ("durable_cache", durable.cache_bytes as u64),
            ("dedup_cache", durable.dedup_cache_bytes as u64),
            ("request_buffer", server.request_buffer_bytes as u64),
            ("response_buffer", server.response_buffer_bytes as u64),
            ("connection_buffer", server.connection_buffer_bytes as u64),
            ("body", server.max_body_bytes as u64),
            ("pop", durable.pop_max_bytes as u64),
            ("user_unread", self.user_limits.unsent_bytes),
        ];
        format!(
            "total={} {} connections={}",
            self.memory.bytes.map_or("unlimited".to_owned(), mib),
            budgets.map(|(name, bytes)| format!("{name}={}", mib(bytes))).join(" "),
            server.max_connections
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::tests::load_on;
    use crate::{CgroupLimits, Host};

    fn load(cgroup_limit: u64, flags: &[&str]) -> Config {
        let cgroup = CgroupLimits { cpus: None, memory_bytes: Some(cgroup_limit) };
        let host = Host { usable_cpus: &Vec::from_iter(0..16), cgroup, ..Host::default() };
        load_on(&host, flags, &[]).unwrap()
    }

    #[test]
    fn budgets_follow_the_setting_or_else_the_control_group() {
        let small = load(256 * MIB, &[]);
        assert_eq!(
            small.memory_summary(),
            "total=256MiB ephemeral=8MiB ephemeral_queue=4MiB messaging=8MiB durable_cache=8MiB dedup_cache=4MiB \
             request_buffer=4MiB response_buffer=4MiB connection_buffer=4MiB body=2MiB pop=1MiB \
             user_unread=1.3MiB connections=512"
        );
        assert_eq!(small.server.shards, 1);
        assert_eq!(load(64 << 30, &["--memory-bytes=256MiB"]), small);
        assert_eq!(load(1, &[]).server.request_buffer_bytes, 1 << 20);
    }

    #[test]
    fn a_large_total_changes_no_default() {
        let unlimited = load(i64::MAX as u64, &[]);
        assert_eq!(unlimited.memory.bytes, None);
        assert_eq!(Config { memory: unlimited.memory, ..load(17 << 30, &[]) }, unlimited);
        assert_eq!(unlimited.memory.socket_buffer_bytes(), None);
    }

    #[test]
    fn limits_of_end_users_follow_the_budgets() {
        let limits = |total, flags: &[&str]| {
            let config = load(total * MIB, flags);
            let totals = config.user_totals();
            (config.user_limits.unsent_bytes >> 10, totals.output_bytes >> 10, totals.sessions)
        };
        assert_eq!(limits(256, &[]), (1_365, 4_096, 384));
        assert_eq!(limits(512, &[]), (4_096, 12_288, 1_152));
        assert_eq!(limits(2_048, &[]), (8_192, 61_440, 5_760));
        let flags = ["--response-buffer-bytes=128MiB", "--max-connections=4000"];
        assert_eq!(limits(256, &flags), (8_192, 131_072, 3_000));
    }

    #[test]
    fn explicit_settings_override_the_total() {
        let flags = ["--ephemeral-max-bytes=1GiB", "--max-connections=9000", "--shards=4"];
        let Config { ephemeral, server, .. } = load(256 * MIB, &flags);
        assert_eq!(
            (ephemeral.max_bytes, server.max_connections, server.shards),
            (1 << 30, 9000, 4)
        );
    }
}
