"""Requests the manifests that records name and this node lacks: see `swimring.swim.manifests`.

A member has its own manifests for certain, but the link to it may be broken. So requests go in turn to such a member
and to any other one, and none waits for the one before it. While no manifest is missing, no task runs.
"""

import functools
import itertools
import logging
from typing import Final

import trio

from swimring._internal.backoff import Backoff
from swimring.swim import Change, Member, Status, lacks_manifest, named_manifests

from .context import Context, StartDuty
from .push_pull import PushPull

_log = logging.getLogger("swimring.gossip")
_LONGEST_PAUSE: Final = 5.0
_AT_ONCE: Final = 32
"""Manifests that are requested in one pause. Further ones wait."""
_WARN_AT: Final = 8
"""The number of vain requests for one manifest that is worth a warning."""


class ManifestFetcher:
    """Runs a task for each manifest that the record of an active member lacks."""

    def __init__(self, context: Context, push_pull: PushPull, start_duty: StartDuty) -> None:
        self._context = context
        self._table = context.observed.manifests
        self._push_pull = push_pull
        self._start_duty = start_duty
        self._requesting = trio.CapacityLimiter(_AT_ONCE)
        self._ended: dict[bytes, trio.Event] = {}
        """By hash, the end of each running task."""
        context.observed.on_change.append(self._follow)

    async def catch_up(self) -> None:
        """Wait for the manifests that are missing, for at most ``stream_patience``. If none is, return at once."""
        deadline = trio.current_time() + self._context.profile.stream_patience
        for ended in list(self._ended.values()):
            with trio.move_on_at(deadline):
                await ended.wait()

    def _follow(self, change: Change) -> None:
        if not lacks_manifest(change.member):
            return
        for digest in named_manifests(change.member):
            if digest not in self._ended and self._table.lacking(digest):
                self._ended[digest] = trio.Event()
                self._start_duty("manifest fetcher", functools.partial(self._fetch, digest))

    async def _fetch(self, digest: bytes) -> None:
        while self._table.lacking(digest):  # a record may name it anew while the last requests are cancelled
            async with trio.open_nursery() as requests:
                await self._start_requests(digest, requests)
                requests.cancel_scope.cancel()
        self._ended.pop(digest).set()

    async def _start_requests(self, digest: bytes, requests: trio.Nursery) -> None:
        backoff = Backoff(self._context.profile.gossip_interval, _LONGEST_PAUSE)
        for attempt in itertools.count():
            async with self._requesting:
                members = self._table.lacking(digest)
                if not members:
                    return
                if attempt == _WARN_AT:
                    name = members[0].name
                    text = "no member sends the manifest of %s over TCP, so its services and tags may be outdated here"
                    _log.warning(text, name, extra={"event": "member.no_manifest", "peer": name})
                if attempt % 2:
                    members = self._any_alive() or members
                requests.start_soon(self._request, self._context.rng.choice(members), digest, requests.cancel_scope)
                await trio.sleep(backoff.next_pause())

    def _any_alive(self) -> list[Member]:
        records = self._context.observed.membership.records
        return records.sample(self._context.rng, 1, lambda member: member.status is Status.ALIVE)

    async def _request(self, member: Member, digest: bytes, requests: trio.CancelScope) -> None:
        answer = await self._push_pull.request_manifest(member, digest)
        if answer is not None and answer.manifests:
            self._context.observed.add_manifests(answer.manifests)
        if self._table.get(digest) is not None:
            requests.cancel()
