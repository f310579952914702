"""Refuses a default name of the cluster under which stored keys would look empty.

Rows are filed under the name of the cluster, whose default is the name of the first service. So a program that adds a
service in front, or removes the first one, would find none of its rows. On loopback that name also selects the file.

But two programs may share a database and a service: ``[shop, mail]`` beside ``[blog, mail]``. The blog has to restart
even if only the shop has sent mail yet. So a node leaves a *note* for each durable service that it has served.
"""

from collections.abc import Collection, Mapping
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from swimring._internal.value_class import value_class
from swimring.errors import ConfigError, StorageError
from swimring.identity import Fence

from .builtin import NO_SERVICE, BuiltinStorage
from .interface import Existing, Save, Storage

DEFAULT_FOLDER: Final = ".swimring"
_NOTE: Final = b"ran "
_FENCE: Final = Fence(1, "start")


@value_class
class ClusterNames:
    """Under which names the rows of a node's durable services are filed."""

    cluster: str
    """The name that this node has."""
    with_rows: Mapping[str, Collection[str]]
    """For each durable service, the names that have rows of it."""
    noted: Collection[str]
    """The services that have a note under `cluster`."""
    has_rows: bool
    """Whether `cluster` has rows of any service."""

    @property
    def hidden(self) -> dict[str, str]:
        """For each service that has rows only under other names, a sentence that says so."""
        return {
            service: f"{service} has no rows under the cluster name {self.cluster}, but under {', '.join([*names][:5])}"
            for service, names in self.with_rows.items()
            if names and self.cluster not in names
        }

    def check_default(self, offered: Collection[str]) -> None:
        """Check `cluster` as the default name of a node with the ``offered`` services.

        Raises:
            ConfigError: it hides the rows of a service that has never run under it.
        """
        is_of_0_15 = self.has_rows and not self.noted
        for service, found in self.hidden.items():
            # Release 0.15 has left no notes. Only a name that is one of these services shows that the list has changed.
            may_have_run = is_of_0_15 and set(self.with_rows[service]).isdisjoint(offered)
            if service in self.noted or may_have_run:
                continue
            used = [names for names in self.with_rows.values() if names]
            complete = [name for name in self.with_rows[service] if all(name in names for names in used)]
            complete.sort(key=lambda name: name not in offered)
            keep = f"Give --cluster {complete[0]}" if complete else f"Run {service} in a cluster of its own"
            advice = f"{keep} to keep them, or give --cluster {self.cluster} to go on without them"
            raise ConfigError("cluster", None, f"the default is the first service, and {found}. {advice}")


async def read_cluster_names(storage: Storage, cluster: str, services: Collection[str]) -> ClusterNames:
    """Return what a built-in storage has of these durable services; raises `StorageError`."""
    assert isinstance(storage, BuiltinStorage)
    with_rows = {service: await storage.clusters_with_rows(service) for service in services}
    noted: list[str] = []
    after = None
    while True:
        page = await storage.scan(NO_SERVICE, Existing(), after=after, prefix=_NOTE)
        noted += [row.key[1].removeprefix(_NOTE).decode() for row in page.rows]
        if (after := page.after) is None:
            break
    has_rows = cluster in await storage.clusters_with_rows(None)
    return ClusterNames(cluster=cluster, with_rows=with_rows, noted=noted, has_rows=has_rows)


async def note_services(storage: Storage, names: ClusterNames) -> None:
    """Record that the services of ``names`` run under its cluster name."""
    keys = [(NO_SERVICE, _NOTE + service.encode()) for service in names.with_rows if service not in names.noted]
    if keys:
        with suppress(StorageError):  # a node can serve without them, and the next one that starts writes them
            await storage.save([Save(key=key, fence=_FENCE, sequence=1, content=b"", may_insert=True) for key in keys])


def default_location(cluster: str) -> Path:
    """Return the file that the commands use for a cluster on loopback, in the working folder."""
    return Path(DEFAULT_FOLDER, f"{cluster}.sqlite")


def read_default_files(cluster: str, services: Collection[str]) -> ClusterNames:
    """Return what the default files of all clusters have of these durable services. This blocks."""
    with_rows: dict[str, list[str]] = {service: [] for service in services}
    for file in sorted(Path(DEFAULT_FOLDER).glob("*.sqlite")):
        for service, names in with_rows.items():
            if _select(file.stem, "service = ? LIMIT 1", service):
                names.append(file.stem)
    own_rows = _select(cluster, "service = ?", NO_SERVICE)
    noted = [key.removeprefix(_NOTE).decode() for key in own_rows if key.startswith(_NOTE)]
    has_rows = bool(_select(cluster, "service > ? LIMIT 1", NO_SERVICE))
    return ClusterNames(cluster=cluster, with_rows=with_rows, noted=noted, has_rows=has_rows)


def _select(cluster: str, condition: str, service: str) -> list[bytes]:
    """Return keys from the default file of a cluster; none if it is missing, or is no storage."""
    import sqlite3  # noqa: PLC0415 - most nodes need no driver

    uri = f"{default_location(cluster).absolute().as_uri()}?mode=rw"  # `ro` would leave -wal and -shm files behind
    with suppress(sqlite3.Error), closing(sqlite3.connect(uri, uri=True)) as file:
        statement = f"SELECT key FROM swimring_states WHERE cluster = ? AND {condition}"
        return [key for (key,) in file.execute(statement, (cluster, service))]
    return []
