//! The usage of the limits that all clients of a broker share. At such a limit, unrelated requests fail.

use std::sync::atomic::Ordering;

use crate::monitoring::BrokerState;
use queen_messaging::Resource;
use queen_types::limits::{CURSORS_MAX, DURABLE_LONG_POLLS_MAX, QUEUES_MAX};

pub(super) struct BudgetUsage {
    /// The `budget` label in Prometheus.
    pub(super) name: &'static str,
    /// The used part, from 0 to about 1.
    pub(super) fill: f64,
    pub(super) remedy: &'static str,
}

const FREE_QUEUES: &str = "Consume messages, give abandoned queues such as reply inboxes an expires \
    policy, or raise QUEEN_EPHEMERAL_MAX_BYTES.";
const FEWER_PARTITIONS: &str = "Empty partitions hold the memory, because their groups or \
    subscribers keep them. Reuse partitions, pop them with autoAck and without a group, set \
    groupExpiresMs, or lower QUEEN_EPHEMERAL_IMPLICIT_IDLE_S.";
const DELETE_QUEUES: &str = "Delete unused queues and groups, or give them an expires policy.";
const FEWER_CONSUMERS: &str = "Use fewer consumers.";
const FEWER_MEMBERS: &str = "Close unused subscriptions, or raise QUEEN_MESSAGING_MAX_BYTES.";
const MORE_WORKERS: &str = "Add workers, or raise QUEEN_MESSAGING_MAX_BYTES.";
const CHECK_DATABASE: &str = "Check the latency of PostgreSQL, or send fewer requests at once.";

pub(super) fn usage(broker: &BrokerState) -> Vec<BudgetUsage> {
    let BrokerState { status, registry, metrics, budgets, network, engine, queries, .. } = broker;
    let (engine, queries) = (engine.as_ref(), queries.as_ref());
    let messaging = broker.messaging.budget();
    let cores = || metrics.cores().iter();
    let core_buffer_bytes = cores().map(|core| core.connection_buffer_bytes()).max();
    let long_polls = status.engines.iter().map(|engine| engine.waiting.get()).max();
    // New requests may use half of the limit.
    let link_bytes = 2 * budgets.link_bytes.load(Ordering::Relaxed);
    let overhead_remedy = if registry.overhead().is_mostly_empty_partitions() {
        FEWER_PARTITIONS
    } else {
        FREE_QUEUES
    };
    let with_tenancy = [
        ("ephemeral_tenants", registry.tenant_fill(), "Delete the queues of unused tenants."),
        ("ephemeral_waiters", registry.overhead().waiting_fill(), FEWER_CONSUMERS),
    ];
    [
        ("ephemeral_payloads", registry.broker().fill(), FREE_QUEUES),
        ("ephemeral_overhead", registry.overhead().storage_fill(), overhead_remedy),
        (
            "ephemeral_leases",
            registry.overhead().lease_fill(),
            "Acknowledge messages, use autoAck, or raise QUEEN_EPHEMERAL_MAX_BYTES.",
        ),
        ("ephemeral_queues", registry.queue_count() as f64 / QUEUES_MAX as f64, DELETE_QUEUES),
        ("ephemeral_cursors", registry.cursors() as f64 / CURSORS_MAX as f64, DELETE_QUEUES),
        ("workers_and_subscribers", messaging.fill(Resource::MemberBytes), FEWER_MEMBERS),
        ("waiting_calls", messaging.fill(Resource::CallBytes), MORE_WORKERS),
        (
            "durable_long_polls",
            long_polls.unwrap_or(0) as f64 / DURABLE_LONG_POLLS_MAX as f64,
            FEWER_CONSUMERS,
        ),
        ("waiting_fetches", queries.map_or(0.0, |it| it.long_poll_fill()), FEWER_CONSUMERS),
        ("durable_requests", engine.map_or(0.0, |it| it.fill()), CHECK_DATABASE),
        ("database_queries", queries.map_or(0.0, |it| it.queue_fill()), CHECK_DATABASE),
        (
            "link_buffers",
            link_bytes as f64 / budgets.link_bytes_max as f64,
            "Look for a slow broker, or a slow network between the brokers.",
        ),
        (
            "request_buffers",
            budgets.requests.fill(),
            "Look for clients that send slowly, or raise QUEEN_REQUEST_BUFFER_BYTES.",
        ),
        (
            "response_buffers",
            budgets.responses.fill(),
            "Look for clients that read slowly, or raise QUEEN_RESPONSE_BUFFER_BYTES.",
        ),
        (
            "connections",
            // Anonymous connections do not count, because they are evicted to make room.
            broker.admitted_connections.get() as f64 / network.max_connections as f64,
            "Close unused connections, or raise QUEEN_MAX_CONNECTIONS.",
        ),
        (
            "connection_buffers",
            core_buffer_bytes.unwrap_or(0) as f64 / network.connection_buffer_bytes as f64,
            "Look for clients that read slowly, or raise QUEEN_CONNECTION_BUFFER_BYTES.",
        ),
    ]
    .into_iter()
    .chain(with_tenancy.into_iter().filter(|_| broker.has_tenancy))
    .map(|(name, fill, remedy)| BudgetUsage { name, fill, remedy })
    .collect()
}
