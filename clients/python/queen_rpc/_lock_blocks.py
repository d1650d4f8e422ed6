"""Tracks the blocks of locks that enclose the running code, so that a job can reject a write inside one.

A job commits after its handler, when such a lock has been released. A block that is older than the job,
such as one around a whole worker, is not part of that handler.
"""

from contextvars import ContextVar
from itertools import count

# Orders the starts of jobs and blocks.
next_number = count().__next__

enclosing: ContextVar[tuple["LockBlock", ...]] = ContextVar("enclosing_lock_blocks", default=())


class LockBlock:
    """Encloses the task or thread that creates it, and the tasks which that starts, until `is_open` is cleared."""

    def __init__(self, name: str):
        self.name = name
        self.number = next_number()
        self.is_open = True
        # Resetting the variable at the end would not reach those tasks, and would fail in another context.
        enclosing.set((*(block for block in enclosing.get() if block.is_open), self))


def check_outside_locks(job_number: int) -> None:
    for block in enclosing.get():
        if block.is_open and block.number > job_number:
            raise RuntimeError(
                f"the lock {block.name!r} cannot protect a job's write, which commits after the handler has returned; "
                "use lock.commit with a Transaction, count with job.incr and no lock, or write after the block"
            )
