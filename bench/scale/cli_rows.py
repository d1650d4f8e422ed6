"""The rows of the command line. The argument is the executable."""

import json
import sys
from collections.abc import Callable, Sequence

from command_line import CommandLine
from fixtures import tenant_of
from host import Rows
from job import LONG_S, Item, Job, Outcome

from api import Api, poll

row = Rows(lambda url: CommandLine(sys.argv[1], url))


def payload_keys(lines: list[str]) -> list[str]:
    return [json.loads(line)["key"] for line in lines]


def for_each(queen: CommandLine, job: Job, arguments: Callable[[Item], Sequence[object]]) -> list[str]:
    """Runs a command for each item, and returns all their lines."""
    return [line for item in job.items for line in queen.text(*arguments(item))]


def call_each(queen: CommandLine, job: Job, options: Callable[[Item], Sequence[object]]) -> Outcome:
    return payload_keys(for_each(queen, job, lambda item: ["request", job.name, json.dumps(item), *options(item)]))


def first_column(lines: list[str]) -> list[str]:
    """People read listings as tables, so those are measured instead of `--json`."""
    return [line.split()[0] for line in lines[1:]]


def wait_for_member(job: Job) -> None:
    poll(lambda: Api(job.url).get(f"ephemeral/queues/{job.name}/members")["members"], bool)


@row
def call(queen: CommandLine, job: Job) -> Outcome:
    return call_each(queen, job, lambda _: [])


@row
def call_served(queen: CommandLine, job: Job) -> Outcome:
    """The calls come from this process, whose time is not counted."""
    api = Api(job.url)
    with queen.background("reply", job.name, "--count", len(job.items)) as lines:
        for item in job.items:
            api.post("ephemeral/request", {"queue": job.name, "payload": item, "waitForResponder": True})
    return payload_keys(lines)


@row
def call_routing_key(queen: CommandLine, job: Job) -> Outcome:
    return call_each(queen, job, lambda item: ["--routing-key", item["partition"]])


@row
def call_max_wait(queen: CommandLine, job: Job) -> Outcome:
    return call_each(queen, job, lambda _: ["--max-wait", "4s"])


@row
def reply_stream(queen: CommandLine, job: Job) -> Outcome:
    return payload_keys(queen.text("request", job.name, 0, "--timeout", f"{LONG_S}s"))


@row
def running_calls(queen: CommandLine, job: Job) -> Outcome:
    return int(queen.json("services", job.name)[0]["running"])


@row
def topic(queen: CommandLine, job: Job) -> Outcome:
    with queen.background("subscribe", job.name, "--count", len(job.items)) as lines:
        wait_for_member(job)
        queen.text("publish", job.name, stdin=job.items)
    return payload_keys(lines)


@row
def member_list(queen: CommandLine, job: Job) -> Outcome:
    return [line.split()[-1].strip('"') for line in queen.text("members", job.name)[1:]]


@row
def connection_list(queen: CommandLine, job: Job) -> Outcome:
    return sum(f"{job.name}." in line for line in queen.text("connections"))


@row
def ephemeral_push(queen: CommandLine, job: Job) -> None:
    for_each(queen, job, lambda item: ["push", "-e", job.name, json.dumps(item)])


@row
def ephemeral_push_many(queen: CommandLine, job: Job) -> None:
    queen.text("push", "-e", job.name, stdin=job.items)


@row
def ephemeral_pop(queen: CommandLine, job: Job) -> Outcome:
    return payload_keys(queen.text("pop", "-e", job.name, "--count", len(job.items)))


@row
def ephemeral_configure(queen: CommandLine, job: Job) -> None:
    for_each(queen, job, lambda item: ["queue", "configure", "-e", job.name_of(item), f"ttlMs={item['amount']}"])


@row
def ephemeral_queue_list(queen: CommandLine, job: Job) -> Outcome:
    return [job.key_of(name) for name in first_column(queen.text("queue", "list", "-e", f"{job.name}."))]


@row
def push(queen: CommandLine, job: Job) -> None:
    for_each(queen, job, lambda item: ["push", job.name, json.dumps(item), "--partition", item["partition"]])


@row
def push_many(queen: CommandLine, job: Job) -> None:
    queen.text("push", job.name, stdin=job.items)


@row
def pop(queen: CommandLine, job: Job) -> Outcome:
    return payload_keys(queen.text("pop", job.name, "--count", len(job.items)))


@row
def tail(queen: CommandLine, job: Job) -> Outcome:
    return payload_keys(queen.text("tail", job.name, "--from-start", "--count", len(job.items)))


@row
def configure(queen: CommandLine, job: Job) -> None:
    for_each(queen, job, lambda item: ["queue", "configure", job.name_of(item), f"leaseTime={item['amount']}"])


@row
def queue_list(queen: CommandLine, job: Job) -> Outcome:
    return [job.key_of(name) for name in first_column(queen.text("queue", "list", f"{job.name}."))]


@row
def purge(queen: CommandLine, job: Job) -> Outcome:
    return int(queen.json("queue", "purge", "-y", job.name)[0]["purged"])


@row
def group_list(queen: CommandLine, job: Job) -> Outcome:
    return [job.key_of(line.split()[1]) for line in queen.text("group", "list") if f"{job.name}." in line]


@row
def group_seek(queen: CommandLine, job: Job) -> None:
    queen.text("group", "seek", "-y", job.name, "(default)", "start")


@row
def group_skip(queen: CommandLine, job: Job) -> None:
    for_each(queen, job, lambda item: ["group", "skip", "-y", job.name, "--partition", item["key"], "--offset", 0])


@row
def group_retry(queen: CommandLine, job: Job) -> None:
    for_each(queen, job, lambda item: ["group", "retry", "-y", job.name, "--partition", item["key"]])


@row
def dlq_list(queen: CommandLine, job: Job) -> Outcome:
    return len(first_column(queen.text("dlq", "list", job.name)))


@row
def dlq_replay(queen: CommandLine, job: Job) -> Outcome:
    return int(queen.json("dlq", "replay", job.name)[0]["replayed"])


@row
def dlq_purge(queen: CommandLine, job: Job) -> Outcome:
    return int(queen.json("dlq", "purge", "-y", job.name)[0]["deleted"])


@row
def kv_put(queen: CommandLine, job: Job) -> None:
    for_each(queen, job, lambda item: ["kv", "put", job.name, f"k/{item['key']}", json.dumps(item)])


@row
def kv_get(queen: CommandLine, job: Job) -> Outcome:
    return payload_keys(for_each(queen, job, lambda item: ["kv", "get", job.name, f"k/{item['key']}"]))


@row
def kv_delete(queen: CommandLine, job: Job) -> Outcome:
    return len(for_each(queen, job, lambda item: ["--json", "kv", "delete", job.name, f"k/{item['key']}"]))


@row
def kv_list(queen: CommandLine, job: Job) -> Outcome:
    return [key.removeprefix("k/") for key in first_column(queen.text("kv", "list", job.name))]


@row
def timer_schedule(queen: CommandLine, job: Job) -> None:
    for_each(queen, job, lambda item: ["timer", "schedule", job.name, item["key"], f"{LONG_S}s", json.dumps(item)])


@row
def timer_cancel(queen: CommandLine, job: Job) -> Outcome:
    return len(for_each(queen, job, lambda item: ["--json", "timer", "cancel", job.name, item["key"]]))


@row
def timer_list(queen: CommandLine, job: Job) -> Outcome:
    return first_column(queen.text("timer", "list", job.name))


@row
def grant(queen: CommandLine, job: Job) -> None:
    for_each(queen, job, lambda item: ["grant", "set", tenant_of(job, item), f"maxQueues={item['amount']}"])


row.add(ephemeral_pop_partitions=ephemeral_pop, pop_partitions=pop)

if __name__ == "__main__":
    row.run_blocking(CommandLine.take_usage)
