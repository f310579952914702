"""Mistakes in calls of swimring's own commands, which the type checkers find. Each `type: ignore` marks one."""
# pyright: reportUnnecessaryTypeIgnoreComment=true

from swimring import Caller
from swimring.service.builtin_api import Ask, collect_keys, evict, read_key, send, statistics, write_state


async def mistakes(caller: Caller, ask: Ask) -> None:
    await caller.call(evict, None, node="n1")  # type: ignore[call-arg]
    await send(ask, read_key, "orders", "a key as text")  # type: ignore[arg-type]
    await send(ask, write_state, "orders", b"k", state=b"", reminders=[])  # type: ignore[call-arg]
    _ = (await send(ask, read_key, "orders", b"k")).state  # type: ignore[union-attr]
    _ = (await send(ask, collect_keys, "orders", b"", b"")).last  # type: ignore[attr-defined]
    _ = (await caller.call(statistics, None))["release"]  # type: ignore[misc]
