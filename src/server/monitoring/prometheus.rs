//! Renders the Prometheus metrics. A new metric also needs a row in `docs/operations/monitoring.md` and a step
//! in the test `every_metric_moves`.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::activity::services::{ServiceSeries, ServiceValues};
use super::backlog::{OTHER_QUEUES, QueueSeries, Sample, TopQueues};
use crate::monitoring::{BrokerState, LocalResponse, health};
use crate::status::{Database, Status};
use queen_api::openapi::{Doc, Tag};
use queen_api::{ApiError, Request};
use queen_durable::clock::ClockStatus;
use queen_ephemeral::registry::Removal;
use queen_metrics::{
    CoreCounters, Distribution, Exposition, Family, MetricsRegistry, ProcessStats, QueueTraffic,
    Value, dropped_log_lines,
};
use queen_types::limits::QUEUE_SERIES_MAX;
use queen_types::{BufferBudgets, PauseTarget, RequestTag, TenantId};

const OPENMETRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The labels that identify a queue.
#[derive(Clone, Copy, PartialEq, Eq)]
enum QueueLabels {
    Hidden,
    Queue,
    TenantAndQueue,
}

/// `GET /metrics/prometheus`. It needs no token, so it names queues only if anyone can list them.
pub(crate) fn public(broker: &BrokerState, _: &Request<'_>) -> Result<LocalResponse, ApiError> {
    let is_open = !broker.has_tenancy && !broker.has_authentication;
    Ok(render(broker, if is_open { QueueLabels::Queue } else { QueueLabels::Hidden }))
}

/// `GET /api/v1/system/metrics`: like [`public`], but always names tenants and queues.
pub(crate) fn detailed(broker: &BrokerState, _: &Request<'_>) -> Result<LocalResponse, ApiError> {
    let tenancy = broker.has_tenancy;
    Ok(render(broker, if tenancy { QueueLabels::TenantAndQueue } else { QueueLabels::Queue }))
}

fn render(broker: &BrokerState, naming: QueueLabels) -> LocalResponse {
    broker.monitor.demand.record_scrape();
    let mut out = Exposition::default();
    requests(&mut out, broker);
    sessions(&mut out, &broker.metrics);
    long_polls(&mut out, broker, naming);
    ephemeral(&mut out, broker);
    expiry(&mut out, &broker.metrics, &broker.status);
    out.gauge("queen_degraded", "1 while the broker is degraded")
        .value(u64::from(broker.monitor.is_degraded.load(Ordering::Relaxed)));
    durable(&mut out, &broker.status);
    departed(&mut out, broker);
    let family =
        out.gauge("queen_peer_unreachable", "1 for each broker that this one cannot reach");
    let links = broker.cluster.broken_links();
    for link in links.iter().filter(|link| link.from_id == broker.cluster.incarnation) {
        let peer = if naming == QueueLabels::Hidden { &link.to_id } else { &link.to_address };
        family.series(&[("peer", peer)], 1_u64);
    }
    pauses(&mut out, &broker.paused());
    let family = out.gauge("queen_thread_stalled", "1 while a background thread does not run");
    for (thread, is_stalled) in health::threads(broker) {
        family.series(&[("thread", &thread)], u64::from(is_stalled));
    }
    out.gauge("queen_unpinned_threads", "Threads that cannot be pinned to their CPUs")
        .value(broker.monitor.unpinned_threads.load(Ordering::Relaxed));
    out.counter("queen_log_dropped_lines", "Log lines that could not be written")
        .value(dropped_log_lines());
    engines(&mut out, &broker.status);
    clocks(&mut out, &broker.status);
    backlog(&mut out, &broker.monitor.backlog.load(), naming);
    services(&mut out, &broker.monitor.service_series.load(), naming);
    topics(&mut out, broker.monitor.backlog.load().ephemeral.as_ref(), naming);
    disks(&mut out, &broker.monitor.backlog.load());
    cores(&mut out, &broker.metrics);
    buffers(&mut out, &broker.budgets);
    let family = out.gauge("queen_budget_fill_ratio", "Usage of a limit that all clients share");
    for budget in super::budgets::usage(broker) {
        family.series(&[("budget", &budget.name)], Value::Ratio(budget.fill));
    }
    process(&mut out, &broker.metrics);
    LocalResponse { content_type: OPENMETRICS, body: out.into_text().into() }
}

fn requests(out: &mut Exposition, broker: &BrokerState) {
    let metrics = &broker.metrics;
    out.counter("queen_requests", "HTTP requests and session operations")
        .value(metrics.sum(CoreCounters::received_requests));
    out.counter("queen_requests_rejected", "Error responses and session errors")
        .value(metrics.sum(CoreCounters::errors));
    let routes = (broker.route_labels)().into_iter();
    let routes = routes.chain([(RequestTag::UNMATCHED.route, "other", "other")]);
    let per_core =
        |index| metrics.cores().iter().filter_map(move |core| core.responses.route(index));

    let family = out.counter("queen_http_responses", "Responses by route and status");
    for (index, method, route) in routes.clone() {
        let mut counts = BTreeMap::<_, u64>::new();
        for (status, count) in per_core(index).flat_map(|stats| stats.statuses()) {
            *counts.entry(status).or_default() += count;
        }
        for (status, count) in counts {
            family.series(&[("method", &method), ("route", &route), ("status", &status)], count);
        }
    }
    let family = out.histogram(
        "queen_http_request_duration_seconds",
        "Time to respond, except for waiting long polls",
    );
    for (index, method, route) in routes {
        let durations = Distribution::of_durations(per_core(index).map(|stats| &stats.duration_us));
        if durations.count() > 0 {
            family.series(&[("method", &method), ("route", &route)], durations);
        }
    }
}

fn departed(out: &mut Exposition, broker: &BrokerState) {
    let family = out.gauge("queen_departed_spooled", "Messages in the spools of former members");
    // A broker that has never reached its database knows no other members.
    if broker.status.catalog.is_loaded() || broker.status.get().database != Database::Unavailable {
        family.value(broker.cluster.departed().iter().map(|former| former.buffered).sum::<u64>());
    }
}

fn pauses(out: &mut Exposition, paused: &[PauseTarget]) {
    let family = out.gauge("queen_paused", "Whether a pause switch is set");
    for &target in PauseTarget::ALL {
        family.series(&[("switch", &target.switch_name())], u64::from(paused.contains(&target)));
    }
}

fn sessions(out: &mut Exposition, metrics: &MetricsRegistry) {
    let cores = || metrics.cores().iter().map(|core| &core.sessions);
    out.gauge("queen_sessions", "Open WebSocket sessions")
        .value(cores().map(|core| core.open.get()).sum::<u64>());
    out.gauge("queen_session_subscriptions", "Subscriptions of sessions")
        .value(cores().map(|core| core.subscriptions.get()).sum::<u64>());
    out.counter("queen_session_operations", "Frames received from sessions")
        .value(cores().map(|core| core.operations.get()).sum::<u64>());
    let family = out.counter("queen_session_errors", "Failed operations and ended subscriptions");
    add_codes(family, "status", cores().flat_map(|core| core.errors.counts()));
    let family = out.counter("queen_sessions_closed", "Sessions closed, by close code");
    add_codes(family, "code", cores().flat_map(|core| core.closed.counts()));
}

/// Adds one series per code, with the sum of its counts.
fn add_codes(family: &mut Family, label: &'static str, counts: impl Iterator<Item = (u16, u64)>) {
    let mut sums = BTreeMap::<u16, u64>::new();
    for (code, count) in counts {
        *sums.entry(code).or_default() += count;
    }
    for (code, sum) in sums {
        family.series(&[(label, &code)], sum);
    }
}

fn long_polls(out: &mut Exposition, broker: &BrokerState, naming: QueueLabels) {
    let family = out.gauge("queen_parked_long_polls", "Long polls waiting for a message");
    let mut others = broker.metrics.sum(|core| core.parked.get());
    if naming == QueueLabels::Queue {
        let declared = broker.registry.declared(TenantId::DEFAULT, QUEUE_SERIES_MAX);
        for queue in declared.iter().filter(|queue| &**queue.name() != OTHER_QUEUES) {
            let waiters = queue.waiters();
            family.series(&[("queue", &format!("eph:{}", queue.name()))], waiters);
            // The values are not read atomically, so their sum may exceed the total.
            others = others.saturating_sub(waiters);
        }
    }
    family.series(&[("queue", &"eph:*")], others);
    family.series(&[("queue", &OTHER_QUEUES)], broker.status.sum(|engine| engine.waiting.get()));
}

fn ephemeral(out: &mut Exposition, broker: &BrokerState) {
    let BrokerState { registry, metrics, .. } = broker;
    out.counter("queen_ephemeral_messages", "Messages by operation")
        .series(&[("verb", &"pushed")], metrics.sum(|core| core.pushed.get()))
        .series(&[("verb", &"popped")], metrics.sum(|core| core.popped.get()))
        .series(&[("verb", &"acked")], metrics.sum(|core| core.acked.get()));
    out.counter("queen_ephemeral_dropped", "Messages dropped unconsumed")
        .series(&[("cause", &"bounds")], metrics.sum(|core| core.dropped_bounds.get()))
        .series(&[("cause", &"ttl")], metrics.sum(|core| core.dropped_ttl.get()))
        .series(&[("cause", &"retry")], metrics.sum(|core| core.dropped_retry.get()))
        .series(&[("cause", &"abandoned")], metrics.sum(|core| core.dropped_abandoned.get()));
    out.counter("queen_ephemeral_abandoned", "Abandoned cursors and queues removed to make room")
        .series(&[("kind", &"cursor")], registry.abandoned().total(Removal::Cursors))
        .series(&[("kind", &"queue")], registry.abandoned().total(Removal::Queues));
    out.counter("queen_ephemeral_forwarded", "Requests forwarded to the owning broker")
        .value(metrics.sum(|core| core.forwarded.get()));
    out.counter("queen_ephemeral_wipes", "Partitions emptied because they moved to another broker")
        .value(broker.registry.wiped_partitions());
    out.gauge("queen_ephemeral_bytes", "Payload bytes in memory").value(registry.broker().used());
    out.gauge("queen_ephemeral_overhead_bytes", "Estimated memory use, excluding payloads")
        .value(registry.overhead().used_bytes());
    out.gauge("queen_ephemeral_limit_bytes", "Limit on payload bytes")
        .value(registry.config().broker_bytes);
    out.gauge("queen_ephemeral_queues", "Declared and implicit queues")
        .value(registry.queue_count() as u64);
}

fn expiry(out: &mut Exposition, metrics: &MetricsRegistry, status: &Status) {
    let durable = status.traffic();
    let family = out.counter("queen_expired", "Messages that reached their TTL");
    for (class, action, count) in [
        ("ephemeral", "dropped", metrics.sum(|core| core.dropped_ttl.get())),
        ("durable", "dlq", durable.expired.dlq as u64),
        ("durable", "forwarded", durable.expired.forwarded as u64),
        ("durable", "dropped", durable.expired.dropped as u64),
    ] {
        family.series(&[("class", &class), ("action", &action)], count);
    }
    out.counter("queen_queues_expired", "Unused queues deleted")
        .series(&[("class", &"ephemeral")], metrics.sum(|core| core.queues_expired.get()))
        .series(&[("class", &"durable")], durable.queues_expired);
    out.counter("queen_ephemeral_groups_expired", "Unused groups deleted")
        .value(metrics.sum(|core| core.groups_expired.get()));
}

fn durable(out: &mut Exposition, status: &Status) {
    let traffic = status.traffic();
    let catalog = &status.catalog;
    let state = status.get();
    out.gauge("queen_database_up", "1 while connected to PostgreSQL")
        .value(u64::from(state.database == Database::Connected));
    out.counter("queen_durable_pushed", "Messages stored").value(traffic.pushed);
    out.counter("queen_durable_popped", "Messages delivered").value(traffic.popped);
    out.counter("queen_durable_settled", "Messages that a cursor has passed")
        .value(traffic.settled);
    out.gauge("queen_durable_spooled", "Messages in the disk spool").value(status.spooled().0);
    out.counter("queen_engine_sessions", "Database sessions opened")
        .value(status.sum(|engine| engine.connection.connects()) + catalog.connection.connects());
    out.counter("queen_catalog_transactions", "Catalog commits").value(catalog.transactions());
    out.counter("queen_catalog_changes", "Changes in catalog commits").value(catalog.changes());
}

fn engines(out: &mut Exposition, status: &Status) {
    let engines = || status.engines.iter();
    let sizes = Distribution::of_counts(engines().map(|engine| &engine.batch_requests));
    out.counter("queen_engine_transactions", "Batches committed").value(sizes.count());
    out.histogram("queen_engine_batch_requests", "Requests per batch").value(sizes);
    out.histogram("queen_engine_commit_duration_seconds", "Time per commit")
        .value(Distribution::of_durations(engines().map(|engine| &engine.commit_us)));
    out.counter("queen_dedup_cache_misses", "Id lookups in PostgreSQL due to a full dedup cache")
        .value(engines().map(|engine| engine.dedup_misses.get()).sum::<u64>());
    out.counter("queen_leader_changes", "Terms started by this broker")
        .value(engines().map(|engine| engine.terms_started.get()).sum::<u64>());
    let family = out.gauge("queen_leader", "1 while this broker leads the log group");
    if status.get().database != Database::Off {
        for (log_group, engine) in engines().enumerate() {
            family.series(&[("log_group", &log_group)], u64::from(engine.term().is_some()));
        }
    }
}

fn clocks(out: &mut Exposition, status: &Status) {
    let family = out.gauge("queen_clock_offset_seconds", "Lead of a clock over the broker's");
    let clocks = || status.engines.iter().map(|engine| &engine.clock);
    let database_us = clocks().find_map(ClockStatus::database_offset_us);
    let engine_us = clocks().filter_map(ClockStatus::engine_offset_us).max_by_key(|us| us.abs());
    for (clock, offset_us) in [("database", database_us), ("engine", engine_us)] {
        if let Some(offset_us) = offset_us {
            family.series(&[("clock", &clock)], Value::Seconds(offset_us as f64 / 1e6));
        }
    }
}

fn backlog(out: &mut Exposition, sample: &Sample, naming: QueueLabels) {
    let all = [("durable", &sample.durable), ("ephemeral", &sample.ephemeral)];
    let durable = &all[..1];
    let family = out.gauge("queen_queue_depth", "Stored messages");
    add_queues(family, &all, naming, |queue| queue.backlog.depth);
    let family = out.gauge("queen_queue_lag", "Pending messages of the slowest consumer group");
    add_queues(family, &all, naming, |queue| queue.backlog.lag);
    let family = out.gauge("queen_queue_oldest_age_seconds", "Age of the oldest pending message");
    add_queues(family, durable, naming, |queue| queue.backlog.oldest_age);
    let family = out.gauge("queen_queue_dead_letters", "Stored dead letters");
    add_queues(family, durable, naming, |queue| queue.backlog.dead_letters);
    let family = out.gauge("queen_queue_stuck_groups", "Consumer groups that make no progress");
    add_queues(family, durable, naming, |queue| queue.stuck_groups.critical);
    let family =
        out.gauge("queen_queue_blocked_groups", "Consumer groups with a blocked partition");
    add_queues(family, durable, naming, |queue| queue.stuck_groups.all);
    let family = out.gauge("queen_queue_fill_ratio", "Usage of the limit that rejects pushes");
    add_queues(family, &all, naming, |queue| Value::Ratio(queue.fill.unwrap_or(0.0)));
    let family = out.gauge("queen_queue_recent_drops", "Messages that live consumers have lost");
    add_queues(family, &all[1..], naming, |queue| queue.recent_drops);
    let family = out.gauge("queen_queue_sample_age_seconds", "Age of the gauges of a large queue");
    add_queues(family, durable, naming, |queue| queue.backlog.sample_age_s);
    out.gauge("queen_queue_samples_missing", "Durable queues without current gauges")
        .value(sample.missing);
    traffic(out, sample, naming);

    let family = out.gauge("queen_timer_lag_seconds", "Delay of the earliest due timer");
    if let Some(lag) = sample.storage.timer_lag {
        family.value(lag);
    }
    let family = out.gauge(
        "queen_database_oldest_transaction_seconds",
        "Age of the oldest transaction that holds back VACUUM",
    );
    if let Some(age) = sample.storage.oldest_transaction {
        family.value(age);
    }
}

fn traffic(out: &mut Exposition, sample: &Sample, naming: QueueLabels) {
    let all = [("durable", &sample.durable), ("ephemeral", &sample.ephemeral)];
    let (durable, ephemeral) = all.split_at(1);
    let family = out.counter("queen_queue_pushed", "Messages accepted");
    add_queues(family, &all, naming, |queue| queue.traffic.pushed);
    let family = out.counter("queen_queue_popped", "Deliveries to consumers");
    add_queues(family, &all, naming, |queue| queue.traffic.popped);
    let family = out.counter("queen_queue_completed", "Messages completed by an ack");
    add_queues(family, durable, naming, |queue| queue.traffic.completed);
    let family = out.counter("queen_queue_failed", "Deliveries that failed");
    add_queues(family, durable, naming, |queue| queue.traffic.failed);
    let family = out.counter("queen_queue_rejected", "Messages refused");
    add_queues(family, &all, naming, |queue| queue.traffic.rejected);
    let family = out.counter("queen_queue_dropped", "Messages lost to a limit or a TTL");
    add_queues(family, &all, naming, |queue| queue.traffic.dropped);
    let family = out.gauge("queen_queue_consumers", "Live consumers");
    add_queues(family, &all, naming, |queue| queue.traffic.consumers);
    let family = out.counter("queen_queue_wait_seconds", "Time from push to delivery");
    add_queues(family, ephemeral, naming, |queue| Duration::from_micros(queue.traffic.wait_us));
}

/// Returns the labels and values of each series: those that are `named`, and one for the `others`.
/// Without names, that has the `total`.
fn labelled<'a, T>(
    naming: QueueLabels,
    label: &'static str,
    named: impl Iterator<Item = (&'a TenantId, &'a str, &'a T)>,
    [others, total]: [&'a T; 2],
) -> Vec<(Vec<(&'static str, String)>, &'a T)> {
    let named = named.filter(|_| naming != QueueLabels::Hidden).map(|(tenant, name, values)| {
        let tenant =
            (naming == QueueLabels::TenantAndQueue).then(|| ("tenant", tenant.to_string()));
        ([(label, name.to_owned())].into_iter().chain(tenant).collect(), values)
    });
    let rest = if naming == QueueLabels::Hidden { total } else { others };
    named.chain([(vec![(label, OTHER_QUEUES.to_owned())], rest)]).collect()
}

fn services(out: &mut Exposition, series: &ServiceSeries, naming: QueueLabels) {
    let named = series.named.iter().map(|((tenant, name), values)| (tenant, &**name, values));
    let services = labelled(naming, "service", named, [&series.others, &series.total]);
    let family = out.counter("queen_service_calls", "Calls by outcome");
    for (labels, service) in &services {
        for (outcome, count) in service.calls.outcomes.iter() {
            family.add(
                [labels.clone(), vec![("outcome", outcome.name().to_owned())]].concat(),
                count,
            );
        }
    }
    let family = out.counter("queen_service_keyed_calls", "Calls by the choice of their key");
    for (labels, service) in &services {
        let choices = service.calls.choices;
        for (choice, count) in [("first", choices.first), ("other", choices.other)] {
            family.add([labels.clone(), vec![("choice", choice.to_owned())]].concat(), count);
        }
    }
    let family = out.gauge("queen_service_problems", "Services in the attention list");
    for (labels, service) in &services {
        for (kind, severity, count) in service.problems() {
            family.add(
                [labels.clone(), vec![("kind", kind), ("severity", severity)]].concat(),
                count,
            );
        }
    }
    let fill = |family: &mut Family, read: fn(&ServiceValues) -> Value| {
        services.iter().for_each(|(labels, service)| family.add(labels.clone(), read(service)));
    };
    let family = out.histogram("queen_service_wait_seconds", "Time until a call starts");
    fill(family, |service| service.calls.wait.distribution().into());
    let family = out.histogram("queen_service_handler_seconds", "Time until its handler ends");
    fill(family, |service| service.calls.handler.distribution().into());
    let family = out.histogram("queen_service_first_part_seconds", "Time to a stream's first part");
    fill(family, |service| service.calls.first_part.distribution().into());
    fill(out.gauge("queen_service_workers", "Workers on sessions"), |it| it.load.workers.into());
    fill(out.gauge("queen_service_slots", "Slots of those workers"), |it| it.load.slots.into());
    fill(out.gauge("queen_service_avoided_workers", "Workers avoided after failures"), |it| {
        it.load.avoided_workers.into()
    });
    fill(out.gauge("queen_service_running_calls", "Slots in use"), |it| it.load.running.into());
    fill(out.gauge("queen_service_waiting_calls", "Calls without a slot"), |it| {
        it.load.waiting.into()
    });
}

fn topics(out: &mut Exposition, queues: Option<&TopQueues>, naming: QueueLabels) {
    let topics = queues.map_or_else(Vec::new, |queues| {
        let named = queues.named().filter(|(.., queue)| queue.traffic.is_topic());
        let named = named.map(|(tenant, name, queue)| (tenant, &**name, queue));
        labelled(naming, "topic", named, [&queues.others, &queues.total])
    });
    let fill = |family: &mut Family, read: fn(&QueueTraffic) -> u64| {
        topics.iter().for_each(|(labels, topic)| family.add(labels.clone(), read(&topic.traffic)));
    };
    fill(out.gauge("queen_topic_subscribers", "Subscribers on sessions"), |it| it.subscribers);
    fill(out.counter("queen_topic_published", "Messages for them"), |it| it.topic.published);
    fill(out.counter("queen_topic_delivered", "Messages that they got"), |it| it.topic.delivered);
    fill(out.counter("queen_topic_gaps", "Gaps that they got"), |it| it.topic.gaps);
    fill(out.counter("queen_topic_lost", "Messages that they missed"), |it| it.topic.lost);
}

fn disks(out: &mut Exposition, sample: &Sample) {
    let family = out.gauge("queen_database_size_bytes", "Size of the database, without the WAL");
    if let Some(bytes) = sample.storage.database_bytes {
        family.value(bytes);
    }
    let family = out.gauge("queen_disk_free_bytes", "Free space of a directory's file system");
    for disk in &sample.storage.disks {
        family.series(&[("directory", &disk.directory)], disk.free_bytes);
    }
    let family = out.gauge("queen_disk_size_bytes", "Size of a directory's file system");
    for disk in &sample.storage.disks {
        family.series(&[("directory", &disk.directory)], disk.size_bytes);
    }
}

fn add_queues<V: Into<Value>>(
    family: &mut Family,
    classes: &[(&str, &Option<TopQueues>)],
    naming: QueueLabels,
    read: fn(&QueueSeries) -> V,
) {
    for (class, queues) in classes {
        let Some(queues) = queues else { continue };
        let named = queues.named().map(|(tenant, name, queue)| (tenant, &**name, queue));
        for (labels, queue) in labelled(naming, "queue", named, [&queues.others, &queues.total]) {
            family.add([vec![("class", (*class).to_owned())], labels].concat(), read(queue));
        }
    }
}

fn cores(out: &mut Exposition, metrics: &MetricsRegistry) {
    let cores = || metrics.cores().iter().enumerate();
    let fill = |family: &mut Family, read: fn(&CoreCounters) -> u64| {
        for (number, core) in cores() {
            family.series(&[("core", &number)], read(core));
        }
    };
    let family = out.counter("queen_core_requests", "HTTP requests and session operations");
    fill(family, CoreCounters::received_requests);
    let family = out.counter("queen_core_iterations", "Event-loop iterations");
    fill(family, |core| core.iterations.get());
    let family = out.counter("queen_core_hops", "Frames sent to other cores");
    fill(family, |core| core.frames_sent.get());
    let family = out.counter("queen_core_wakeups", "Wake-ups by frames from other threads");
    fill(family, |core| core.wakeups.get());
    let family = out.gauge("queen_core_connections", "Open connections, including sessions");
    fill(family, CoreCounters::open_connections);
    let family = out.gauge("queen_core_connection_buffer_bytes", "Usage of the connection budget");
    fill(family, CoreCounters::connection_buffer_bytes);
    let family = out.gauge("queen_core_parked_long_polls", "Waiting long polls");
    fill(family, |core| core.parked.get());
    let family = out.gauge(
        "queen_core_channel_overflow_frames",
        "Outgoing frames waiting because a channel is full",
    );
    fill(family, |core| core.overflow_frames.get());

    let family = out.histogram("queen_core_turn_seconds", "Time between two polls for I/O");
    for (number, core) in cores() {
        family
            .series(&[("core", &number)], Distribution::of_durations([&core.turns_us].into_iter()));
    }
    let family = out.counter("queen_core_busy_seconds", "CPU time of the core's thread");
    for (number, core) in cores() {
        family.series(&[("core", &number)], core.cpu_time());
    }
}

fn buffers(out: &mut Exposition, budgets: &BufferBudgets) {
    let family = out.gauge("queen_buffer_bytes", "Large request bodies and unsent responses");
    for (name, budget) in [("requests", &budgets.requests), ("responses", &budgets.responses)] {
        family.series(&[("budget", &name)], budget.used_bytes() as u64);
    }
}

fn process(out: &mut Exposition, metrics: &MetricsRegistry) {
    let process = ProcessStats::read();
    out.counter("queen_connections_accepted", "Connections accepted")
        .value(metrics.sum(|core| core.accepted.get()));
    out.gauge("queen_connections", "Open connections, including sessions")
        .value(metrics.sum(CoreCounters::open_connections));
    out.gauge("queen_uptime_seconds", "Time since startup").value(metrics.uptime().as_secs());
    out.gauge("process_resident_memory_bytes", "Resident memory").value(process.resident_bytes);
    out.counter("process_cpu_seconds", "User and system CPU time")
        .value(Duration::from_secs_f64(process.cpu_user_s + process.cpu_system_s));
}

pub(super) const BOUNDS: &str = "Reads counters from memory, and names at most 200 queues per class and 200 services. \
    An unread response counts against `QUEEN_CONNECTION_BUFFER_BYTES`.";

pub(crate) const PUBLIC: Doc = Doc::new(Tag::System, "Get Prometheus metrics")
    .returns_text("application/openmetrics-text")
    .bounds(BOUNDS);
pub(crate) const DETAILED: Doc = Doc::new(Tag::System, "Get Prometheus metrics with names")
    .returns_text("application/openmetrics-text")
    .bounds(BOUNDS);
