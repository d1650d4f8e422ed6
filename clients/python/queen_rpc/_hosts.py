"""Servers in which a background thread is not an ordinary one: uWSGI, gevent and eventlet."""

import asyncio
import os
import sys
from weakref import WeakKeyDictionary, WeakSet

# The state of asyncio to install at the next switch to or from each greenlet that runs a loop.
swapped_states = WeakKeyDictionary()
traced_hubs = WeakSet()


def check_uwsgi():
    """uWSGI forks without telling Python, so the child of a process with threads can deadlock on the GIL."""
    uwsgi = sys.modules.get("uwsgi")
    if not hasattr(uwsgi, "worker_id"):
        return
    will_fork = uwsgi.masterpid() == os.getpid() if uwsgi.masterpid() else uwsgi.numproc > 1
    if will_fork and not uwsgi.worker_id():
        raise RuntimeError("SyncClient cannot connect before uWSGI forks; use --lazy-apps and --enable-threads")
    if not uwsgi.has_threads:
        raise RuntimeError("SyncClient needs a background thread; start uWSGI with --enable-threads")


def swap_state(greenlet):
    loop, task, hooks = swapped_states[greenlet]
    old_loop = asyncio._get_running_loop()
    # Before Python 3.14, the current task belongs to the loop instead of the thread.
    has_task = sys.version_info >= (3, 14)
    old_task = asyncio.tasks._swap_current_task(old_loop, None) if has_task and old_loop else None
    swapped_states[greenlet] = old_loop, old_task, sys.get_asyncgen_hooks()
    asyncio._set_running_loop(loop)
    sys.set_asyncgen_hooks(*hooks)
    if task:
        asyncio.tasks._swap_current_task(loop, task)


def confine_loop_to_greenlet():
    """If this thread is really a greenlet, hides the loop that it will run from the other greenlets.

    asyncio has one running loop for each native thread. Django would refuse all queries in that
    thread, and no second loop could start.
    """
    greenlet = sys.modules.get("greenlet")
    if not greenlet or (hub := greenlet.getcurrent().parent) is None:
        return

    def on_switch(event, origin_and_target):
        for each in origin_and_target:
            if each in swapped_states:
                swap_state(each)
        if previous_tracer:
            previous_tracer(event, origin_and_target)

    swapped_states[greenlet.getcurrent()] = asyncio._get_running_loop(), None, sys.get_asyncgen_hooks()
    asyncio._set_running_loop(None)
    if hub not in traced_hubs:
        traced_hubs.add(hub)
        previous_tracer = greenlet.settrace(on_switch)
