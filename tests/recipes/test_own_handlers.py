"""A program may add handlers to a recipe, under any name that the recipe did not use in the last release."""

import pytest

from swimring import ConfigError, Request
from swimring.recipes import KeyValue, Locks, Presence, Registry, Schedule, Sets, SortedSets, Topics
from swimring.testing import open_sim_cluster, run_simulation

RELEASED = {
    "key_value": (lambda: KeyValue("a", int, replicas=1), "add delete get put watch"),
    "locks": (lambda: Locks("a", replicas=1), "acquire holders release renew ticket"),
    "presence": (lambda: Presence("a", int), "attend feed listen people report"),
    "registry": (lambda: Registry("a"), "attend feed find listen people report"),
    "schedule": (lambda: Schedule("a", replicas=1), "plan start status statuses"),
    "sets": (lambda: Sets("a", int, replicas=1), "add contains delete members remove size"),
    "sorted_sets": (
        lambda: SortedSets("a", int, replicas=1),
        "add contains delete increment range range_by_score rank remove score size",
    ),
    "topics": (lambda: Topics("a", int), "feed listen publish read send"),
}


async def mine(request: Request) -> str:
    return "mine"


@pytest.mark.parametrize(("make", "released"), RELEASED.values(), ids=RELEASED)
def test_every_other_name_is_free_once(make, released):
    recipe = make()
    for name in {one.cmd.removeprefix("swimring.") for one in recipe.endpoints} - set(released.split()):
        endpoint = recipe.on(name)(mine)
        assert [one for one in recipe.public_endpoints if one.cmd == name] == [endpoint]
        with pytest.raises(ConfigError, match="registered once"):
            recipe.on(name)(mine)
    for name in released.split():
        with pytest.raises(ConfigError, match="registered once"):
            recipe.on(name)(mine)


@pytest.mark.slow
def test_handlers_of_the_program_answer_and_the_recipes_still_work():
    news, registry, scores = Topics("news", str), Registry("registry"), SortedSets("scores", str, replicas=1)
    own = [news.on(name)(mine) for name in ("messages", "published")]
    own += [registry.on(name)(mine) for name in ("visit", "names", "select", "places")]
    own += [scores.on("remove_range")(mine)]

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
            with pytest.raises(ConfigError, match="a handler of the program has this name"):
                await scores.remove_range(node, "k", 0)

    run_simulation(main, seed=0)
