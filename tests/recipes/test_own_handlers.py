"""A program may add handlers to a recipe, under any name that the recipe does not use."""

import pytest

from swimring import ConfigError, Request
from swimring.recipes import KeyValue, Locks, Presence, Registry, Schedule, Sets, SortedSets, Topics
from swimring.testing import open_sim_cluster, run_simulation

RECIPES = {
    "key_value": lambda: KeyValue("a", int, replicas=1),
    "locks": lambda: Locks("a", replicas=1),
    "presence": lambda: Presence("a", int),
    "registry": lambda: Registry("a"),
    "schedule": lambda: Schedule("a", replicas=1),
    "sets": lambda: Sets("a", int, replicas=1),
    "sorted_sets": lambda: SortedSets("a", int, replicas=1),
    "topics": lambda: Topics("a", int),
}


async def mine(request: Request) -> str:
    return "mine"


@pytest.mark.parametrize("make", RECIPES.values(), ids=RECIPES)
def test_only_the_names_of_the_recipes_commands_are_taken(make):
    recipe = make()
    for name in {one.cmd for one in recipe.endpoints}:
        with pytest.raises(ConfigError, match="registered once"):
            recipe.on(name)(mine)
    assert recipe.on("mine")(mine) in recipe.public_endpoints


@pytest.mark.slow
def test_handlers_of_the_program_answer_and_the_recipes_still_work():
    news, registry, scores = Topics("news", str), Registry("registry"), SortedSets("scores", str, replicas=1)
    own = [news.on("published")(mine)]
    own += [registry.on(name)(mine) for name in ("select", "places")]
    own += [scores.on("prune")(mine)]

    async def main():
        async with open_sim_cluster() as cluster:
            (one,) = await cluster.start(1, news, registry, scores)
            node = one.node
            assert [await node.call(endpoint, "k") for endpoint in own] == ["mine"] * len(own)
            async with news.subscribe(node, "a") as messages:
                await news.publish(node, "a", "hello")
                assert (await anext(messages)).payload == "hello"
            async with registry.announce(node, "db", "10.0.0.5:5432", tags={"role": "primary"}):
                assert len(await registry.find(node, "db", role="primary")) == 1
                assert await registry.names(node) == ["db"]
            assert await scores.remove_range(node, "k", 0) == 0

    run_simulation(main, seed=0)
