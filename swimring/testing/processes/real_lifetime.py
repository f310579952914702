"""`open_real_cluster`: sets up a test cluster whose nodes are real processes, and removes all of it afterwards.

Such a cluster needs a temporary folder, perhaps a database schema of its own, and for network faults a proxy, the
*relay*. They are opened in that order and closed in the reverse one, also if the test fails.
"""

import tempfile
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path

import trio

from swimring._internal.platforms import require_unix
from swimring.storage.mongodb.url import is_mongodb
from swimring.testing.clusters.cluster_node import NAME_IN_BOTH_WORLDS
from swimring.testing.clusters.load import check_mistakes
from swimring.testing.clusters.skips import skip_on_processes
from swimring.testing.world.runtime.simulation import seed_of_processes
from swimring.testing.world.runtime.stray_cancellations import checking_nurseries

from .own_schema import own_database, own_schema
from .real_cluster import RealCluster
from .relay import open_relay
from .relayed_cluster import RelayedCluster


@asynccontextmanager
async def open_real_cluster(
    *,
    name: str | None = None,
    seed: int = 0,
    secret: bytes | Sequence[bytes] | None = None,
    seal: str = "require",
    faults: bool = False,
    storage: str | None = None,
    **others: object,
) -> AsyncIterator[RealCluster]:
    """Open a cluster without nodes; the end of the block kills its processes.

    ``crash`` is SIGKILL, ``pause`` SIGSTOP and ``drain`` SIGTERM. There are no sweeps or reductions. The processes end
    with the test, even if pytest is killed. One that ends unexpectedly fails the test, with its last lines. With
    ``--swimring-real-faults``, pytest exits with 5 if swimring has skipped a test and no test with ``cluster`` has
    passed.

    - Each process has its own ``PYTHONHASHSEED``, which follows from the seed. The report and ``node.hash_seeds`` list
      them.
    - The test's own process makes the calls. ``nodes[0].node`` is a member without keys, ``test-n1``, which has the
      certificate of n1, and which faults of the network treat as part of its machine. With ``--swimring-real``, one
      member ``test`` calls for all nodes.
    - All traffic passes a relay in the test's process, so do not block that process. Nodes that you open yourself get
      no datagrams from the cluster.
    - Clock skew shifts ``time`` and ``datetime`` in a node's process. Extensions that ask the kernel, the database and
      the test keep the true time. Faults of disks affect ``node.store``; partitions spare the database.

    On PostgreSQL, each test confines its nodes to a new schema ``swimring_test_<random>``, and drops it even after a
    failure or Ctrl-C. If pytest was killed, run ``DROP SCHEMA name CASCADE`` yourself.

    The URL has one TCP host, and no ``host``, ``hostaddr``, ``port`` or ``service`` in its query. The test fails before
    any node starts if the schema cannot be created, or if a pooler drops the URL's ``options``. Through the relay,
    ``sslmode=verify-full`` cannot match the host.

    With the ``mongodb://`` URL of one router or primary, each test gets a whole database ``swimring_test_<random>``.
    The user needs rights to write and drop it.

    Args:
        name: the name of the cluster. With ``faults`` its default is that of `open_sim_cluster`, so that a key has the
            same owner in a simulation. Without, its default is "real", and a random suffix is added.
        seed: the seed of the plans of faults, of the times of a load's calls, and of the hash seeds of the processes.
        secret: the key of a sealed cluster, or several.
        seal: which packets nodes seal and accept, as for `open_node`.
        faults: whether the nodes talk through a relay, so that the cluster has the faults of a simulated one.
        storage: the URL of PostgreSQL or MongoDB, where the cluster gets a schema or a database of its own for as long
            as the block lasts; None for a temporary SQLite file.
        others: arguments that only `open_sim_cluster` has: all but ``time_limit`` and ``skip_time`` skip the test.

    Raises:
        ConfigError: ``storage`` is not the URL of one server over TCP, or the nodes cannot have their own schema there.
    """
    require_unix("a cluster of real processes")
    for setting in sorted(others.keys() - {"time_limit", "skip_time"}):
        skip_on_processes(setting)
    if name is None:
        name = NAME_IN_BOTH_WORLDS if faults else "real"
    async with AsyncExitStack() as stack:  # in this order: the processes have ended before their schema is dropped
        stack.enter_context(checking_nurseries())
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="swimring-real-")))
        stack.callback(seed_of_processes.reset, seed_of_processes.set(seed))
        if storage is not None:
            isolate = own_database if is_mongodb(storage) else own_schema
            storage = await stack.enter_async_context(isolate(storage))
        create: Callable[..., RealCluster] = RealCluster
        if faults:
            create = partial(RelayedCluster, await stack.enter_async_context(open_relay(seed)))
        async with trio.open_nursery() as nursery:
            cluster = create(nursery, name=name, seed=seed, secret=secret, seal=seal, place=folder)
            cluster.storage = storage or cluster.storage
            stack.callback(cluster.call_log.read_files, folder)
            try:
                yield cluster
            finally:
                cluster.history.test_has_ended = cluster.call_log.is_closed = True
            if isinstance(cluster, RelayedCluster):
                cluster.check_proxies()
            nursery.cancel_scope.cancel()
        check_mistakes(cluster.loads)
