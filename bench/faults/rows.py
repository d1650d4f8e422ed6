"""The faults. Each function causes one, yields, and then repairs it."""

import asyncio
import math
import signal
from collections.abc import Callable
from dataclasses import dataclass

from rig import PORT, run


@dataclass
class Row:
    fault: Callable
    # The least time between the fault and its repair.
    duration_s: float = 30
    # No operation that starts this long after the fault may fail.
    recovery_s: float = 4
    exclusions_max: int = 1
    # Stops the third broker before the fault, which takes seconds because its clients cannot move.
    third_is_stopped: bool = False
    third_leads: bool = False
    third_has_primary: bool = False


async def cut_from_both(rig):
    for peer in rig.healthy:
        await rig.separate(peer, rig.third)
    yield
    await rig.restore_network()


async def cut_from_one(rig):
    await rig.separate(rig.healthy[0], rig.third)
    yield
    await rig.restore_network()


async def undialable(rig):
    for peer in rig.healthy:
        await rig.drop(peer, rig.third, f"ipproto 6 dport {PORT}")
    yield
    await rig.restore_network()


async def wrong_address(rig):
    await rig.third.start(QUEEN_ADVERTISE_ADDR=f"10.0.3.99:{PORT}")
    yield
    await rig.third.restart()


async def killed_without_database(rig):
    await asyncio.to_thread(rig.servers[0].close)
    await rig.third.stop(signal.SIGKILL)
    yield
    await asyncio.to_thread(rig.servers[0].start)
    await rig.third.start()


async def restarted_without_database(rig):
    await asyncio.to_thread(rig.servers[0].close)
    await rig.third.restart()
    yield
    await asyncio.to_thread(rig.servers[0].start)


async def host_with_primary(rig):
    primary, standby = rig.servers
    await rig.third.host.disconnect()
    await rig.third.stop(signal.SIGKILL)
    await asyncio.to_thread(primary.close)
    await asyncio.sleep(30)
    await asyncio.to_thread(standby.run, "pg_ctl", "promote")
    yield
    await rig.third.host.connect()
    await rig.third.start()


async def pause(brokers, duration_s):
    for broker in brokers:
        broker.process.send_signal(signal.SIGSTOP)
    await asyncio.sleep(duration_s)
    for broker in brokers:
        broker.process.send_signal(signal.SIGCONT)


async def short_pauses(rig):
    for broker in 3 * rig.brokers + 5 * [rig.third]:
        await pause([broker], 1)
        await asyncio.sleep(1)
    yield


async def pause_of_all(rig):
    for duration_s in [2, 4, 10]:
        await pause(rig.brokers, duration_s)
        await asyncio.sleep(4)
    yield


async def flapping_link(rig):
    """The link works for long enough between its six failures for a first rejoin."""
    for delay_s in [0, 9, 9, 9, 9, 9]:
        await asyncio.sleep(delay_s)
        await rig.separate(rig.healthy[0], rig.third)
        await asyncio.sleep(3)
        await rig.restore_network()
    yield


async def saturation(rig):
    urls = ",".join(broker.url for broker in rig.brokers)
    bench = [rig.options.broker, "bench", f"--url={urls}", f"--duration={rig.options.saturation_seconds}s"]
    workloads = [["request", "--in-flight=128"], ["request", "--payload-bytes=60KiB"], ["fan-out"], ["push-pop", "-e"]]
    path = rig.dir / "bench.log"
    with open(path, "ab") as log:
        runs = [run(*bench, *workload, stdout=log, stderr=log, start_new_session=True) for workload in workloads]
        # A run fails if any of its calls was shed or has timed out, which saturation may cause.
        await asyncio.gather(*runs, return_exceptions=True)
    if path.read_text().count(" messages in ") != len(workloads):
        raise RuntimeError(f"a workload did not run; see {path}")
    yield


ROWS = {
    "cut-from-both": Row(cut_from_both),
    "cut-from-one": Row(cut_from_one),
    "undialable": Row(undialable),
    "wrong-address": Row(wrong_address, third_is_stopped=True),
    "killed-without-database": Row(killed_without_database),
    "restarted-without-database": Row(restarted_without_database),
    "host-with-primary": Row(host_with_primary, duration_s=60, third_has_primary=True),
    "isolated-leader": Row(cut_from_both, third_leads=True),
    "short-pauses": Row(short_pauses, recovery_s=math.inf, exclusions_max=0),
    "pause-of-all": Row(pause_of_all, recovery_s=math.inf, exclusions_max=0),
    "flapping-link": Row(flapping_link, recovery_s=math.inf, exclusions_max=2),
    "saturation": Row(saturation, duration_s=0, recovery_s=math.inf, exclusions_max=0),
}
