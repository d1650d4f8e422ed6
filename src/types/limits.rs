//! Fixed limits that clients can observe, and constants that several modules or tests share.
//!
//! Configurable values are in `config`. Other tuning constants are next to the code that uses them.

// Names, requests and capacity

/// Endpoints of the mesh of channels between threads. Sets of endpoints are 64-bit masks.
pub const CORES_MAX: u16 = 64;

/// A shard is a thread that serves connections and ephemeral queues. The other two endpoints are
/// reserved for the durable engine and the query pool.
pub const SHARDS_MAX: u16 = CORES_MAX - 2;

/// Length of a queue, partition or group name. Names must fit in a URL path for every SDK.
pub const NAME_BYTES_MAX: usize = 512;

/// Messages per push or pop, acks per request, and elements of any other array outside a payload.
/// Limits how long a request occupies its core.
pub const BATCH_ITEMS_MAX: usize = 10_000;

/// Message bytes that the durable acks of one request may move to the dead-letter queue. It does
/// not apply if all the acks are for one lease.
pub const ACK_DEAD_LETTER_BYTES_MAX: usize = 128 << 20;

/// Nesting depth of a JSON payload. The SDKs cannot parse deeper ones.
pub const NESTING_MAX: usize = 120;

/// Consumer groups per queue. Each adds a cursor (a read position) to the partitions that it reads.
pub const GROUPS_MAX: usize = 4_096;

/// Consumer groups that a durable request may keep in the cache while it waits for further data.
pub const REQUEST_GROUPS_MAX: usize = 64 * GROUPS_MAX;

/// Partitions of an ephemeral queue per shard.
pub const PARTITIONS_MAX: usize = 262_144;

/// Partitions times the groups that read all of them, per ephemeral queue. The product of the two
/// limits above would not fit in memory.
pub const QUEUE_CURSORS_MAX: usize = 1_048_576;

/// Ephemeral cursors per broker: enough for one in every queue.
pub const CURSORS_MAX: usize = 4_194_304;

/// Ephemeral queues per broker.
pub const QUEUES_MAX: usize = 4_194_304;

/// Tenants per broker. At the limit, a new one is rejected unless unused ones can be removed.
pub const TENANTS_MAX: usize = 10_000;

/// Length of a bearer token. Verified tokens are cached.
pub const TOKEN_BYTES_MAX: usize = 8 * 1_024;

/// Length of a token's subject, which is stored with every durable message.
pub const SUBJECT_BYTES_MAX: usize = 1_024;

/// Timeout of an ephemeral long poll.
pub const POP_WAIT_MS_MAX: u64 = 300_000;

// Durable pops and queue options

/// Timeout of a durable long poll. The SDKs expect a response by then.
pub const DURABLE_WAIT_MS_MAX: u64 = 60_000;

/// Partitions that one durable pop may lease.
pub const POP_PARTITIONS_MAX: u32 = 256;

/// Default number of partitions to lease for a pop with `autopilot=true`. It is below the maximum
/// because a pop of many partitions delays the other requests in the same commit.
pub const AUTOPILOT_PARTITIONS: u32 = 64;

/// Longest duration of an option, lease or lease extension: 3,650 days.
pub const DURABLE_SECONDS_MAX: u32 = 315_360_000;

/// Largest `retryDelay`: one day.
pub const RETRY_DELAY_MS_MAX: u32 = 86_400_000;

/// Largest `minPopWaitTime`.
pub const MIN_POP_WAIT_MS_MAX: u32 = 60_000;

/// Largest `retryLimit`.
pub const DURABLE_RETRY_LIMIT_MAX: u32 = 1_000_000;

/// Largest `maxSize`, in messages.
pub const DURABLE_SIZE_MAX: u64 = 1_000_000_000_000;

/// Length of `retentionSinkHold`, which is stored only for compatibility with the SDKs.
pub const SINK_HOLD_BYTES_MAX: usize = 64;
/// Largest `retentionSinkHoldMaxSeconds`: one year.
pub const SINK_HOLD_SECONDS_MAX: u32 = 31_536_000;

/// The error text of a dead letter is truncated to this length.
pub const FAILURE_TEXT_BYTES_MAX: usize = 4 * 1024;

// HTTP connections

/// Size of the request line and headers together. Larger requests get 431.
pub const HEAD_BYTES_MAX: usize = 64 * 1024;

/// Headers per request. More get 431.
pub const HEAD_FIELDS_MAX: usize = 128;

/// Size of one chunk's extensions, which are validated and discarded.
pub const CHUNK_EXTENSION_BYTES_MAX: usize = 4 * 1024;

/// Total size of the chunk extensions in one body.
pub const CHUNK_EXTENSIONS_BYTES_MAX: usize = 64 * 1024;

/// Reading from a connection pauses while this many of its requests await a response.
pub const PIPELINE_REQUESTS_MAX: usize = 64;

/// Reading from a connection pauses while this many response bytes are unsent.
pub const PIPELINE_RESPONSE_BYTES_MAX: usize = 1024 * 1024;

/// Request bodies and responses up to this size succeed even when their memory budget (see
/// [`crate::BufferBudget`]) is used up. Routes without payloads or lists accept no larger body.
pub const UNBUDGETED_BYTES: usize = 16 * 1024;

/// The memory that a connection or session can have when the budgets are used up: its state, and a
/// request, a response and further input of [`UNBUDGETED_BYTES`], which are not all full at once.
pub const CONNECTION_BYTES: usize = 3 * UNBUDGETED_BYTES;

/// The memory of all large TLS buffers of one thread.
pub const TLS_LARGE_BUFFERS_BYTES: usize = 48 << 20;

/// The unsent small frames that a link to another broker may always have.
pub const LINK_BYTES: usize = 2 << 20;

/// The unsent small frames of all links, beyond [`LINK_BYTES`] each.
pub const LINKS_BYTES_MAX: usize = 512 << 20;

/// The buffer of a request body or session message is at most this many times as large as the part
/// that has arrived. A client thus cannot take memory by declaring a length.
pub const INPUT_GROWTH_FACTOR: usize = 4;

/// A quarter of each budget is reserved for request bodies and responses up to this size.
pub const MEDIUM_BUFFER_BYTES: usize = 1024 * 1024;

/// A connection is closed when a write makes no progress for this long.
pub const WRITE_STALL_MS: u64 = 30_000;

/// How long input is drained after the last response, so that a TCP reset does not discard it.
pub const STAGED_CLOSE_MS: u64 = 1_000;

/// How long clients have to read their responses during shutdown, unless calls last longer.
pub const DRAIN_WRITE_MS: u64 = DRAIN_IDLE_MS + 1_500;

/// How long shutdown waits for the rest of a partially received request.
pub const DRAIN_PARTIAL_MS: u64 = 2_000;

// Sessions

/// Frames per WebSocket message.
pub const SESSION_FRAMES_MAX: usize = 1_000;
/// Larger bodies are decoded on an offload thread.
pub const INLINE_BODY_BYTES_MAX: usize = 256 * 1024;

/// Workers and subscribers per session.
pub const SESSION_MEMBERS_MAX: usize = 16_384;
/// Broadcast workers per queue. A broadcast is sent to all of them in one step.
pub const BROADCAST_WORKERS_MAX: usize = 4_096;

/// The calls that one worker may run at once.
pub const WORKER_SLOTS_MAX: u32 = 65_536;

/// The calls that a session may have in progress, as a caller and a worker together.
pub const SESSION_CALLS_MAX: usize = 65_536;

/// A session is not read while this many of its requests have no response. Long polls do not count.
pub const SESSION_REQUESTS_MAX: usize = 256;

/// The timeout of a session's call: one day.
pub const CALL_TIMEOUT_MS_MAX: u32 = 86_400_000;

/// A worker may send another part of a streamed reply while the parts that its caller has yet to
/// consume are smaller than this. Each part counts as its body and [`STREAM_PART_BYTES`].
pub const STREAM_WINDOW_BYTES: u32 = 256 * 1024;
pub const STREAM_PART_BYTES: u32 = 256;

/// The credit that a subscriber can hold.
pub const CREDIT_MAX: u32 = 1_000_000;
/// The timeout of a session's publish or request for members.
pub const QUEUE_REQUEST_TIMEOUT_MS: u32 = 60_000;
/// Unsent output above which a session gets no further calls or replies.
pub const SESSION_UNSENT_BYTES_MAX: usize = 64 << 20;

/// An end user's call or stream times out after this long at the latest, which frees its slot.
pub const USER_CALL_TIMEOUT_MS_MAX: u32 = 300_000;
/// How long shutdown waits for the sessions and connections that have no call in progress.
pub const DRAIN_IDLE_MS: u64 = 5_000;

// Ephemeral queue options

/// Size of the options JSON, which is stored as sent.
pub const OPTIONS_BYTES_MAX: usize = 64 * 1024;

/// Policies per tenant. Creating a queue may match its name against all of them.
pub const POLICIES_MAX: usize = 32;

/// Longest message TTL: 3,650 days.
pub const TTL_MS_MAX: u64 = 315_360_000_000;

/// Longest lease: one day.
pub const LEASE_MS_MAX: u64 = 86_400_000;

/// Largest `retryLimit`.
pub const RETRY_LIMIT_MAX: u64 = 1_000;

/// Largest `windowBuffer.ms`.
pub const WINDOW_MS_MAX: u64 = 60_000;

/// Largest `windowBuffer.count`.
pub const WINDOW_COUNT_MAX: u64 = 10_000;

// Shard cores

/// Messages and leases that a shard expires before it yields to requests.
pub const EXPIRE_STEP_MAX: usize = 4_096;

/// Deadlines that a shard processes before it yields to requests.
pub const DUE_STEP_MAX: usize = 128;

/// Queues per storage class that have their own Prometheus series.
pub const QUEUE_SERIES_MAX: usize = 200;

/// Durable queues whose statistics a broker keeps in memory. A small `QUEEN_MEMORY_BYTES` lowers it.
pub const MONITORED_QUEUES_MAX: usize = 131_072;

/// Length of the accept queue. The kernel caps it at `net.core.somaxconn`.
pub const LISTEN_BACKLOG: u32 = 4_096;

/// Time allowed for a graceful shutdown before the process exits anyway. Calls that outlast
/// [`DRAIN_IDLE_MS`] extend it.
pub const SHUTDOWN_MS_MAX: u64 = 10_000;

/// Capacity of the request channel between two cores. The sender buffers further requests.
pub const REQUEST_CHANNEL_SLOTS: usize = 1_024;

/// Capacity of the reply channel between two cores. The sender buffers further replies.
pub const REPLY_CHANNEL_SLOTS: usize = 1_024;

/// A shard counts as stalled once another one has waited this long for it without any progress.
pub const SHARD_STALL_MS: u64 = 2_000;

/// Pushes per queue and shard that may wait for expiry. Further ones are rejected, because no
/// quota covers waiting pushes.
pub const BLOCKED_PUSHES_MAX: usize = 1_024;

/// Blocked pushes that a shard retries before it yields to requests.
pub const BLOCKED_STEP_MAX: usize = 64;

// PostgreSQL and the durable engine

/// Default statement timeout.
pub const SESSION_STATEMENT_MS: u64 = 2_000;

/// A bulk load fails when no row arrives for this long.
pub const SESSION_LOAD_STALL_MS: u64 = 5_000;

/// PostgreSQL's `statement_timeout` fires this much earlier than the broker's timeout, so that the
/// connection stays usable.
pub const SESSION_MARGIN_MS: u64 = 200;

/// Rows per fetch of a bulk load.
pub const LOAD_STEP_ROWS: i32 = 500;

/// A client that has sent FIN has usually left, but may still be reading. Work that can be
/// cancelled continues for this long.
pub const HALF_CLOSE_GRACE_MS: u64 = 2_000;

/// A pop that has waited longer than this when a FIN arrives takes no messages. The FIN looks like a
/// half-close, but such a client has usually left, and messages written to it would be lost.
pub const HALF_CLOSE_WINDOW_MS: u64 = 500;

/// Maximum dead letters per bulk replay or purge, which keeps its commit short.
pub const DLQ_BULK_ROWS_MAX: i32 = 1_000;

/// Maximum bytes per bulk replay. The first message is replayed regardless of its size.
pub const DLQ_BULK_BYTES_MAX: i64 = 16 * 1024 * 1024;

/// Maximum number of names on one trace.
pub const TRACE_NAMES_MAX: usize = 64;

/// Default page size of trace searches.
pub const TRACE_ROWS_DEFAULT: u32 = 100;
/// Maximum page size of trace searches.
pub const TRACE_ROWS_MAX: u32 = 1_000;

/// Bytes of segments (rows of stored messages) read per page of traces. Traces beyond this limit
/// are returned without their message's payload.
pub const TRACE_SEGMENT_BYTES: i64 = 16 * 1024 * 1024;

/// Capacity of each inbox and request queue of the engine and the catalog. Further requests get 429
/// `overloaded`.
pub const ENGINE_REQUESTS_MAX: usize = 1_024;

/// Replaces [`ENGINE_REQUESTS_MAX`] for an engine with tenancy, where one tenant may use half.
pub const ENGINE_SHARED_REQUESTS_MAX: usize = 4 * ENGINE_REQUESTS_MAX;

/// Memory per broker for the decoded items of unfinished durable requests, apart from payloads.
/// Requests that need no more than [`UNBUDGETED_BYTES`] are not counted.
pub const ENGINE_ITEM_BYTES_MAX: usize = 256 << 20;

/// Durable long polls per log group. Further ones get 429 `overloaded`.
pub const DURABLE_LONG_POLLS_MAX: usize = 131_072;

/// How long a request stays queued while PostgreSQL is unresponsive before it is rejected or
/// spooled (buffered on local disk for later replay).
pub const ENGINE_QUEUE_TIMEOUT_MS: u64 = 1_500;

/// Spooled messages replayed per batch.
pub const SPOOL_READ_ENTRIES: usize = 2_000;

/// The partitions with spooled messages that a broker keeps in memory.
pub const SPOOL_INDEX_ENTRIES: usize = 100_000;

/// Spool identities whose replay positions the database keeps. Lowering this is safe. After raising
/// it, a deleted position would be taken for that of a spool that was never replayed.
pub const SPOOL_POSITIONS_MAX: i64 = 100_000;

/// The largest payload that is spooled. PostgreSQL limits a statement to 1 GiB, and a replayed
/// message shares its statement with others.
pub const SPOOL_PAYLOAD_BYTES_MAX: usize = 512 << 20;

/// Consecutive spooled messages that are dead-lettered when PostgreSQL rejects them. More
/// rejections suggest a database problem, so the replay waits instead.
pub const SPOOL_DEAD_LETTERS_MAX: u32 = 8;

/// Interval at which the catalog thread polls PostgreSQL for other brokers' changes.
pub const POLL_MS: u64 = 250;

/// Interval between checks that writes work again after one failed.
pub const WRITE_RETRY_MS: u64 = 1_000;

/// Default and maximum rows per retention step, which limits how long a concurrent push waits.
pub const RETENTION_STEP_ROWS_MAX: i32 = 1_000;

// Read routes

/// Read queries waiting for a worker. Further ones get 429 `overloaded`.
pub const PENDING_QUERIES_MAX: usize = 1_024;

/// Timeout of one statement of a read query: enough for 100,000 partitions on a busy server.
pub const QUERY_STATEMENT_TIMEOUT_MS: u64 = 15_000;

/// How long a read query may wait for a worker before it gets 503. The SDKs time out at 30 s.
pub const QUERY_QUEUE_TIMEOUT_MS: u64 = 10_000;

/// Rows per page of a durable listing.
pub const READ_ROWS_MAX: i64 = 1_000;

/// Rows per page of a consumer group listing. Higher, because the SDKs do not page these arrays.
pub const READ_GROUPS_MAX: i64 = 10_000;

/// Largest `offset` of a listing. Page by name or time to go further.
pub const READ_OFFSET_MAX: i64 = 1_000_000;

/// Largest `offset` of `/resources/partitions`, which also has to read the skipped rows.
pub const TOP_PARTITIONS_OFFSET_MAX: i64 = 10_000;

/// Stored message bytes per read response.
pub const READ_BYTES_MAX: i64 = 8 * 1024 * 1024;

/// Messages that `GET /messages` scans, newest first.
pub const MESSAGES_SCAN_MAX: i64 = 2_000;

/// Entries per `/fetch` or `/partitions/changed` request.
pub const READ_ENTRIES_MAX: usize = 1_024;

/// Largest `maxWaitMs` of a fetch.
pub const FETCH_WAIT_MS_MAX: u64 = 30_000;

/// `/fetch` requests that may long-poll at the same time. Further ones get 429.
pub const FETCHES_WAITING_MAX: usize = 64;

/// How far the `safeTime` of `/partitions/changed` trails the clock. A batch commits within this
/// time of its start, or never.
pub const SAFE_TIME_MS: u64 = 5_000;

// Worker threads

/// Interval between attempts to send replies to a shard whose channel is full.
pub const ENGINE_FLUSH_MS: u64 = 1;

/// How long startup waits for PostgreSQL before serving without it.
pub const START_WAIT_MS: u64 = 5_000;

// KV, locks, timers and streams

/// Size of a KV key or a timer key.
pub const KEY_BYTES_MAX: usize = 512;
/// Size of a KV value, as compact JSON.
pub const KV_VALUE_BYTES_MAX: usize = 64 * 1024;
/// Value bytes after which the multi-key reads of one request are truncated.
pub const KV_READ_BYTES_MAX: usize = 4 << 20;

/// Length of a stream state key, which must fit in a PostgreSQL index entry.
pub const STREAM_KEY_BYTES_MAX: usize = 2_048;

/// Size of one read of stream state, counting 64 bytes of overhead per row.
pub const STREAM_STATE_READ_BYTES_MAX: i64 = 64 << 20;
/// Permits of a semaphore.
pub const LOCK_SLOTS_MAX: usize = 1_024;
/// Permits that the `get` operations of one request may read.
pub const LOCK_READ_PERMITS_MAX: usize = 4_096;
/// The highest configurable size of a timer's payload, which the engine thread decompresses.
pub const TIMER_PAYLOAD_BYTES_MAX: u32 = 16 << 20;
/// The longest configurable delay of a timer: 100 years.
pub const TIMER_HORIZON_S_MAX: u32 = 100 * 365 * 86_400;

const _: () = assert!(WINDOW_COUNT_MAX as usize <= BATCH_ITEMS_MAX);
const _: () = assert!(WINDOW_MS_MAX <= POP_WAIT_MS_MAX);
const _: () = assert!(DURABLE_WAIT_MS_MAX <= POP_WAIT_MS_MAX);
const _: () = assert!(AUTOPILOT_PARTITIONS <= POP_PARTITIONS_MAX);
const _: () = assert!(MIN_POP_WAIT_MS_MAX as u64 <= DURABLE_WAIT_MS_MAX);
const _: () = assert!(DRAIN_WRITE_MS + DRAIN_PARTIAL_MS + STAGED_CLOSE_MS < SHUTDOWN_MS_MAX);
const _: () = assert!(QUEUE_CURSORS_MAX <= CURSORS_MAX && QUEUES_MAX <= CURSORS_MAX);
const _: () = assert!(PARTITIONS_MAX <= QUEUE_CURSORS_MAX && GROUPS_MAX <= QUEUE_CURSORS_MAX);
const _: () = assert!(CORES_MAX as u32 <= u64::BITS);
