"""A state has no default place, and each choice survives what the refusal says."""

from functools import partial

import pytest

from swimring import ConfigError, Service
from swimring.recipes import KeyValue, Locks, Schedule, Sets, SortedSets

DECLARATIONS = {
    "own_keys": lambda **place: Service("kept").own_keys(int, **place),
    **{recipe.__name__: partial(recipe, "kept", int) for recipe in (KeyValue, Sets, SortedSets)},
    **{recipe.__name__: partial(recipe, "kept") for recipe in (Locks, Schedule)},
}


@pytest.mark.parametrize("declare", DECLARATIONS.values(), ids=DECLARATIONS)
def test_a_declaration_has_to_name_its_place(declare):
    with pytest.raises(ConfigError, match=r"service kept: .*durable=True .*replicas=1 .*replicas=0"):
        declare()
    for place in {"durable": True}, {"replicas": 1}, {"replicas": 0}:
        declare(**place)


def test_a_cache_needs_no_other_place():
    assert DECLARATIONS["own_keys"](evict=True, forget_after=60).options.replicas == 0
    assert DECLARATIONS["KeyValue"](evict=True, forget_after=60).slots.options.replicas == 1


@pytest.mark.parametrize(
    ("place", "event"), [({"durable": True}, "stop of all"), ({"replicas": 1}, "crash"), ({"replicas": 0}, "roll")]
)
async def test_each_place_survives_what_the_refusal_says(cluster, place, event):
    store = KeyValue("kept", int, **place)
    machines = await cluster.start(2, store)
    await cluster.settled()
    await store.put(machines[0].node, "ada", 400)
    owner = cluster.owner_of("ada")
    (other,) = set(machines) - {owner}
    if event == "roll":
        await owner.drain()
    else:
        owner.crash()
    if event == "stop of all":
        other.crash()
        await other.restart()
    await cluster.settled()
    assert await store.get(other.node, "ada") == 400
