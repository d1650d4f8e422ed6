"""Detects that a `with` block has ended, even if a signal handler has raised before its `__exit__` could run.

The statement holds the bound `__exit__` until the block ends, and nothing else refers to that object. The context
manager itself can live on in a variable or traceback. A finalizer would not do, because it can be interrupted too.
"""

from collections.abc import Callable
from types import MethodType
from typing import Any, TypeVar, cast
from weakref import ref

Method = TypeVar("Method", bound=Callable[..., Any])


class WatchedExit:
    def __init__(self, function: Callable[..., Any]):
        self._function = function

    def __get__(self, manager: Any, _owner: type | None = None) -> Callable[..., Any]:
        if manager is None:
            return self._function
        method = MethodType(self._function, manager)
        manager._bound_exit = ref(method)
        return method


def block_exit(function: Method) -> Method:
    """Decorates `__exit__` or `__aexit__`, for `watch_block`."""
    return cast(Method, WatchedExit(function))


def watch_block(manager: object) -> "ref[Any]":
    """Returns a reference that is dead once the block that is being entered has ended.

    Without a `with` statement, as in an `ExitStack`, it refers to the context manager.
    """
    bound_exit: ref[Any] | None = getattr(manager, "_bound_exit", None)
    return bound_exit if bound_exit and bound_exit() else ref(manager)
