"""The members of a service or topic, and their changes."""

import asyncio
from typing import Any, Literal, NamedTuple

from ._protocol import GapError, QueenError, log
from ._timers import Backoff


class Member(NamedTuple):
    """`subject` is that of its token. Unlike the label, the broker has verified it."""

    id: str
    kind: Literal["subscriber", "worker", "broadcastWorker"]
    label: Any
    subject: str | None = None


class MemberEvent(NamedTuple):
    """A "list" has all `members`. The others have the `member` that has joined or left."""

    type: Literal["list", "joined", "left"]
    # Type checkers cannot tell from `type` which is None, so `| None` would reject correct programs.
    member: Member | Any = None
    members: list[Member] | Any = None


def member_of(row):
    return Member(*map(row.get, Member._fields))


class MemberWatch:
    """An asynchronous iterator over the member events of a service or topic, until it is closed."""

    def __init__(self, client, name, changes):
        self._client = client
        self._name = name
        self._changes = changes
        self._members = {}  # By id.
        self._is_stale = True
        self._backoff = Backoff()
        self._reading = asyncio.Lock()  # No change may overtake a list.

    @property
    def members(self) -> list[Member]:
        """The members as of the last event."""
        return list(self._members.values())

    def __aiter__(self) -> "MemberWatch":
        return self

    async def __anext__(self) -> MemberEvent:
        async with self._reading:
            while not self._changes._closing:
                try:
                    if event := await (self._list() if self._is_stale else self._follow()):
                        return event
                except GapError:
                    self._is_stale = True
                except QueenError as error:
                    if error.status:  # The connection logs its own errors.
                        log.warning("cannot list %r: %s; retrying", self._name, error)
        raise StopAsyncIteration

    async def close(self) -> None:
        """Stops watching."""
        await self._changes.close()

    async def __aenter__(self) -> "MemberWatch":
        return self

    async def __aexit__(self, *_exception) -> None:
        await self.close()

    async def _list(self):
        await self._backoff.wait()
        members = await self._client.members(self._name)
        self._members = {member.id: member for member in members}
        self._is_stale = False
        return MemberEvent("list", members=members)

    async def _follow(self):
        """Applies the next change, which the list may already include."""
        match await anext(self._changes):
            case {"joined": row} if row["id"] not in self._members:
                self._members[row["id"]] = member = member_of(row)
                return MemberEvent("joined", member)
            case {"left": id} if id in self._members:
                return MemberEvent("left", self._members.pop(id))
