"""A simulated node that only calls, beside nodes that serve."""

from swimring.testing import open_sim_cluster, run_simulation


def with_a_caller(*services, servers=1, seed=0, **settings):
    """Run the decorated ``scenario(caller, cluster)`` at once. The servers are n1, n2 and so on."""

    def run(scenario):
        async def main():
            async with open_sim_cluster() as cluster:
                await cluster.start(servers, *services, **settings)
                (caller,) = await cluster.start(1)
                await cluster.settled()
                await scenario(caller.node, cluster)

        run_simulation(main, seed=seed)

    return run
