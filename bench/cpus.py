"""Finds CPUs that do not share a physical core."""

import os
from pathlib import Path


def one_cpu_per_core():
    """Returns the first usable CPU of each physical core, or all usable CPUs if there is only one core."""
    usable = sorted(os.sched_getaffinity(0))
    cores = {}
    for cpu in usable:
        siblings = Path(f"/sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list")
        cores.setdefault(siblings.read_text() if siblings.exists() else cpu, cpu)
    return list(cores.values()) if len(cores) > 1 else usable
