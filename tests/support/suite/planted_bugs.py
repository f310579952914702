"""The search for a seed under which a simulation finds a planted bug."""

from __future__ import annotations

from swimring.testing import open_sim_cluster, run_simulation

SEEDS = 200


def seeds_from(first: int) -> list[int]:
    """Return the seeds to search. ``first`` is known to find the bug, which saves the search as long as that is so."""
    return [*range(first, SEEDS), *range(first)]


def is_found(scenario, *, by=(), first=0) -> bool:
    """Return whether ``scenario(cluster)`` returns findings, or raises an error of class ``by``, under some seed."""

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

    return any(map(finds, seeds_from(first)))
