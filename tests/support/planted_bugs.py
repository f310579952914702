"""The search for a seed under which a simulation finds a planted bug."""

from __future__ import annotations

from swimring.testing import open_sim_cluster, run_simulation

SEEDS = 200


def is_found(scenario, *, by=(), first=0) -> bool:
    """Return whether ``scenario(cluster)`` returns findings, or raises an error of the class ``by``, under some seed.

    The seed ``first`` is known to find the bug, which saves the search as long as that is so.
    """

    async def main():
        async with open_sim_cluster() as cluster:
            return await scenario(cluster)

    def finds(seed):
        try:
            return bool(run_simulation(main, seed=seed))
        except BaseExceptionGroup as error:  # of the cluster's nursery
            if error.split(by)[1] is not None:
                raise
            return True

    return any(finds((first + number) % SEEDS) for number in range(SEEDS))
