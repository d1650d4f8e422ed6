"""The features and their sizes. A row is a function with a feature's name, in the program of an interface."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

import fixtures as f
from job import Job, Outcome

from api import Api


@dataclass
class Feature:
    # The small number of items.
    size: int
    # Stores what the row needs. Like the next two, it is not measured.
    prepare: Callable[[Api, Job], object] | None = None
    # Returns the items that the row has stored.
    read_back: Callable[[Api, Job], Outcome] | None = None
    # The function of peers.py that provides workers or subscribers.
    peer: str | None = None
    # Whether the command line needs a process for each item.
    has_command_per_item: bool = False
    settings: Mapping[str, str] = field(default_factory=dict)


NO_DATABASE = {"QUEEN_DURABLE": "off"}
# The large size must fit one queue or topic.
LONG = NO_DATABASE | {"QUEEN_EPHEMERAL_QUEUE_MAX_LENGTH": "10000000", "QUEEN_EPHEMERAL_QUEUE_MAX_BYTES": "256MiB"}
TENANCY = {"QUEEN_TENANCY_HEADER": "on"}

FEATURES = {
    # An item is a call. A peer runs the handler, except in `call_served`.
    "call": Feature(500, peer="echo", has_command_per_item=True, settings=NO_DATABASE),
    "call_served": Feature(1000, settings=NO_DATABASE),
    "call_routing_key": Feature(500, peer="echo", has_command_per_item=True, settings=NO_DATABASE),
    "call_max_wait": Feature(500, peer="echo", has_command_per_item=True, settings=NO_DATABASE),
    # All at once, so that the large size exceeds the calls that may wait in a service.
    "call_burst": Feature(5000, peer="echo", settings=NO_DATABASE),
    # An item is a part of one reply.
    "reply_stream": Feature(3000, peer="stream", settings=NO_DATABASE),
    # An item is a worker, which is registered and then gets one call.
    "broadcast": Feature(100, settings=NO_DATABASE),
    "many_services": Feature(200, settings=NO_DATABASE),
    "running_calls": Feature(500, peer="stalled_calls", settings=NO_DATABASE),
    # An item is a message, which is published and received.
    "topic": Feature(1000, settings=LONG),
    # An item is a subscriber.
    "fan_out": Feature(300, settings=NO_DATABASE),
    "many_topics": Feature(300, settings=NO_DATABASE),
    "member_list": Feature(1000, peer="subscribers", settings=NO_DATABASE),
    "member_watch": Feature(300, settings=NO_DATABASE),
    "connection_list": Feature(80, peer="sessions", settings=NO_DATABASE),
    # An item is a message, or else a queue.
    "ephemeral_push": Feature(300, read_back=f.consume_ephemeral, has_command_per_item=True, settings=LONG),
    "ephemeral_push_many": Feature(5000, read_back=f.consume_ephemeral, settings=LONG),
    "ephemeral_pop": Feature(3000, f.push_ephemeral, settings=LONG),
    "ephemeral_pop_partitions": Feature(500, f.push_to_ephemeral_partitions, settings=LONG),
    "ephemeral_work": Feature(500, f.push_ephemeral, settings=LONG),
    "ephemeral_configure": Feature(200, read_back=f.ephemeral_queues, has_command_per_item=True),
    "ephemeral_queue_list": Feature(500, f.push_to_ephemeral_queues, settings=LONG),
    "ephemeral_queue_delete": Feature(200, f.push_to_ephemeral_queues),
    # An item is a message.
    "push": Feature(200, read_back=f.consume, has_command_per_item=True),
    "push_many": Feature(2000, read_back=f.consume),
    "push_duplicates": Feature(2000, f.push_messages),
    "pop": Feature(2000, f.push_messages, f.completed_count),
    "pop_partitions": Feature(500, f.push_to_own_partitions, f.completed_count),
    "pop_namespace": Feature(100, f.push_to_own_queues),
    "tail": Feature(2000, f.push_messages),
    "work": Feature(300, f.push_to_own_partitions, f.completed_count),
    "work_in_order": Feature(300, f.push_to_one_partition, f.completed_count),
    "work_with_writes": Feature(200, f.push_to_own_partitions, f.stored_keys),
    "transaction": Feature(200, read_back=f.consume),
    "expiry": Feature(1000, read_back=f.dead_letters),
    "retention": Feature(500, f.store_consumed),
    "stream_cycle": Feature(100, f.push_to_own_partitions, f.completed_count),
    "lease_extend": Feature(100, f.push_to_own_partitions),
    "message_get": Feature(100, f.push_to_own_queues),
    "trace": Feature(200, f.push_to_own_queues, f.traces),
    "trace_list": Feature(400, f.store_traces),
    # An item is a queue, a group, or a partition with one message.
    "configure": Feature(200, read_back=f.durable_queues, has_command_per_item=True),
    "queue_list": Feature(200, f.push_to_own_queues),
    "queue_show": Feature(50, f.push_to_own_queues),
    "queue_purge": Feature(200, f.push_to_own_queues),
    "queue_delete": Feature(200, f.push_to_own_queues),
    "policy": Feature(200, f.push_to_own_queues),
    "stream_query": Feature(100, f.push_to_own_queues),
    "overview": Feature(200, f.push_to_own_queues),
    "partition_list": Feature(1000, f.push_to_own_partitions),
    "purge": Feature(1000, f.push_to_own_partitions),
    "group_list": Feature(200, f.create_groups),
    "group_cursors": Feature(500, f.store_consumed),
    "group_seek": Feature(500, f.store_consumed, f.consume),
    "group_seek_partition": Feature(200, f.store_consumed, f.consume),
    "group_delete": Feature(200, f.create_groups),
    "group_skip": Feature(100, f.store_leased, f.dead_letters, has_command_per_item=True),
    "group_retry": Feature(100, f.store_leased, f.consume, has_command_per_item=True),
    # An item is a dead letter.
    "dlq_ack": Feature(500, f.push_to_own_partitions, f.dead_letters),
    "dlq_list": Feature(500, f.store_dead_letters),
    "dlq_replay": Feature(500, f.store_dead_letters, f.consume),
    "dlq_replay_one": Feature(200, f.store_dead_letters, f.consume),
    "dlq_purge": Feature(500, f.store_dead_letters),
    # An item is an operation, or a listed key or timer.
    "kv_put": Feature(200, read_back=f.stored_keys, has_command_per_item=True),
    "kv_get": Feature(200, f.store_keys, has_command_per_item=True),
    "kv_put_if_version": Feature(100, f.store_keys),
    "kv_incr": Feature(200, read_back=f.counter_total),
    "kv_delete": Feature(200, f.store_keys, has_command_per_item=True),
    "kv_list": Feature(1000, f.store_keys),
    "lock": Feature(100),
    # An item is a permit of one semaphore.
    "semaphore": Feature(100),
    "timer_schedule": Feature(200, read_back=f.timers, has_command_per_item=True),
    "timer_cancel": Feature(200, f.store_timers, has_command_per_item=True),
    "timer_list": Feature(1000, f.store_timers),
    "timer_fire": Feature(1000, read_back=f.consume),
    # An item is a tenant.
    "tenant_first_push": Feature(200, settings=TENANCY),
    "grant": Feature(100, read_back=f.granted, has_command_per_item=True),
}
