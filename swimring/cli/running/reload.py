"""Reload settings, secret file and certificates on SIGHUP.

A node without any of these files does not handle the signal if it has a terminal, so that it ends when that is closed.
"""

from __future__ import annotations

import logging
import os
import signal
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

import trio

from swimring._internal.signals import not_in_forked_children
from swimring.errors import ConfigError
from swimring.node import set_log_level
from swimring.observe import check_logging

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator

    from swimring.admin.options.config_sources import ConfigSources
    from swimring.node import Node

_log = logging.getLogger("swimring.node")
_CHANGED: Final = {"event": "settings.changed"}
_LOG_LEVEL: Final = "log-level"
NOTHING_TO_RELOAD: Final = "nothing to reload: there is no settings file, secret file or certificate"
_OF_THE_NODE: Final = ("weight", "zone")
"""Settings that `Node.update` changes while the node runs."""


class ReloadOnSighup:
    """Reloads after each signal. Signals that arrive while the node opens are handled when it is open."""

    def __init__(self, signals: AsyncIterator[int] | None, sources: ConfigSources, *, files: bool) -> None:
        """Handle `signals`; None if there are none. `files` is whether the node has keys or certificates."""
        self._signals = signals
        self._sources = sources
        self._files = files

    async def run(self, node: Node) -> None:
        """Reload after each signal. An invalid file is logged and changes nothing."""
        if self._signals is None:
            return
        async for _ in self._signals:
            if not (self._files or self._sources.path):
                _log.warning(NOTHING_TO_RELOAD, extra={"event": "settings.absent"})
                continue
            for reload in (self._reload_settings, self._reload_files):
                try:
                    await reload(node)
                except ConfigError as error:
                    text = "a file was not taken, what it held before stays: %s"
                    facts = {"event": "settings.refused"}
                    _log.error(text, error, extra=facts)

    async def _reload_files(self, node: Node) -> None:
        if self._files:
            await node.reload()

    async def _reload_settings(self, node: Node) -> None:
        before = self._sources.settings
        now = self._sources.read()
        changed = {name: setting.value for name, setting in now.items() if setting.value != before[name].value}
        level = changed.pop(_LOG_LEVEL, None)
        updates = {name: changed.pop(name) for name in _OF_THE_NODE if name in changed}
        if level is not None:
            check_logging(level)
        if updates:
            await node.update(**updates)
        self._sources.store(now)  # only after all checks: a file with one wrong setting changes nothing
        if level is not None:
            set_log_level(level)
            _log.warning("the log level is %s now", level, extra=_CHANGED)
        if updates:
            text = ", ".join(f"{name} is {value} now" for name, value in updates.items())
            _log.info("changed: %s", text, extra=_CHANGED)
        if changed:
            text = "changed in the file, and taken at the next start only: %s"
            facts = {"event": "settings.pending"}
            _log.warning(text, ", ".join(sorted(changed)), extra=facts)


@contextmanager
def open_reload_on_sighup(sources: ConfigSources, *, files: bool) -> Iterator[ReloadOnSighup]:
    """Receive SIGHUP while the block runs, if the system has this signal, and it does not mean a closed terminal."""
    if not hasattr(signal, "SIGHUP") or (_has_terminal() and not (files or sources.path)):
        yield ReloadOnSighup(None, sources, files=files)
        return
    with not_in_forked_children(signal.SIGHUP, trio.open_signal_receiver(signal.SIGHUP)) as signals:
        yield ReloadOnSighup(signals, sources, files=files)


def _has_terminal() -> bool:
    """Return whether this process has a controlling terminal. Services and containers have none."""
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY))
    except OSError:
        return False
    return True
