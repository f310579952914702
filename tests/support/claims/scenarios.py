"""Changes of a cluster under which claims could miss a copy. Each takes a `Stage`."""

import trio

from swimring import Service
from swimring.identity import DEFAULT_PORT
from tests.support.claims.stage import FAST, KEYS, rest

SCENARIOS = {}


def scenario(**settings):
    """Register a scenario, with the arguments of its `Stage`."""

    def register(function):
        function.settings = settings
        SCENARIOS[function.__name__] = function
        return function

    return register


# ---------------------------------------------------------------------------------------------------- one kind of event


async def _join(stage, first, more, *, age=62, within=6, **given):
    nodes = await stage.begin(first, age=age)
    stage.load()
    for _ in range(more):
        stage.within(within, stage.start, **given)
    return nodes


@scenario()
async def cold(stage):
    await _join(stage, 2, 10, age=5)


@scenario()
async def grow(stage):
    await _join(stage, 6, 6)


@scenario()
async def gradual(stage):
    await _join(stage, 9, 4, gradual=True, weight=stage.rng.choice([1, 4]))


@scenario(bandwidths=[6_000, 30_000])
async def young(stage):
    """Rounds succeed in the first minute, and then the ring changes again."""
    nodes = await _join(stage, 2, 10, age=5, within=2)
    await trio.sleep(10)
    stage.load(8)
    await stage.tell(nodes[0], "cordon")
    stage.within(4, stage.start, weight=4)


@scenario(bandwidths=[1_000, 3_000])
async def halve(stage):
    nodes = await stage.begin(18)
    stage.load()
    for one in stage.rng.sample(nodes, 9):
        stage.within(6, one.drain)


@scenario(bandwidths=[500, 1_500])
async def swap(stage):
    """The new node has no ring with those that hold its keys."""
    nodes = await stage.begin()
    stage.load()
    for one in stage.rng.sample(nodes[1:], 4):
        stage.after(0, one.drain)
    stage.after(1.5, stage.start, weight=8)


@scenario(bandwidths=[500, 1_500, FAST])
async def roll(stage):
    async def replace(one):
        if stage.rng.random() < 0.5:  # the new node comes while the old one drains
            stage.after(2, stage.start)
            await one.drain()
        else:
            await one.drain()
            await stage.rng.choice([one.restart, stage.start])()

    nodes = await stage.begin()
    stage.load()
    for one in stage.rng.sample(nodes[1:], 4):
        stage.within(8, replace, one)


@scenario(bandwidths=[3_000, 10_000])
async def growth(stage):
    """Two members grow into a cluster with rounds, and then leave."""
    old = await stage.start(2)
    await _join(stage, 10, 2, within=4)
    for one in old:
        stage.after(0, one.drain)


@scenario(may_lose=True)
async def split(stage):
    nodes = await stage.begin()
    stage.load(22)
    with stage.cluster.isolate(stage.rng.sample(nodes, stage.rng.choice([1, 2, 3, 6]))):
        await trio.sleep(stage.rng.uniform(6, 16))


@scenario(may_lose=True)
async def pause(stage):
    one = stage.rng.choice(await stage.begin())
    stage.load(20)
    await trio.sleep(2)
    one.pause()
    await trio.sleep(stage.rng.uniform(8, 14))
    one.resume()


@scenario(may_lose=True)
async def leader(stage):
    """The member that does the rounds crashes in one."""
    await stage.begin(10)
    stage.load()
    new = await stage.start(3)
    await trio.sleep(1)
    await stage.request_rounds(new)
    await trio.sleep(stage.rng.uniform(0, 0.5))
    name = new[0].node.lookup("swimring.settled").name
    next(one for one in stage.cluster.running if one.name == name).crash()


@scenario()
async def weights(stage):
    async def change(one):
        await stage.tell(one, "update", weight=stage.rng.choice([0, 3, 8]))
        stage.within(6, stage.tell, one, "update", weight=stage.rng.choice([1, 2]))

    for one in stage.rng.sample(await stage.begin(), 4):
        stage.within(6, change, one)
    stage.load()


@scenario()
async def cordon(stage):
    async def change(one):
        await stage.tell(one, "cordon")
        if stage.rng.random() < 0.6:
            stage.within(6, stage.tell, one, "uncordon")

    for one in stage.rng.sample(await stage.begin(gradual=stage.rng.choice([None, False])), 4):
        stage.within(6, change, one)
    stage.load()


@scenario(bandwidths=[500, 1_500])
async def some(stage):
    """Only some members offer the service. Others add it, and some remove it."""
    others = await stage.start(3, service=Service("other"))
    nodes = await stage.begin(10)
    stage.load()
    for one in others[1:]:
        stage.within(8, stage.tell, one, "add_service", stage.app)
    for one in stage.rng.sample(nodes, 3):
        stage.within(8, stage.tell, one, "remove_service", "app")
    stage.within(12, stage.start, service=Service("other"))


async def _two_groups(stage, *, age):
    ours = await stage.start(10)
    theirs = await stage.start(join=[])
    theirs += await stage.start(stage.rng.choice([0, 3, 8]), join=[f"{theirs[0].name}:{DEFAULT_PORT}"])
    await trio.sleep(1)
    stage.store(KEYS[::2], ours[-1])
    stage.store(KEYS[1::2], theirs[-1])
    await rest(age)
    await stage.request_rounds(ours + theirs)
    await trio.sleep(2)
    stage.watch()
    await stage.tell(theirs[0], "join", [f"n1:{DEFAULT_PORT}"])
    stage.load(8)


@scenario(bandwidths=[300, 3_000], may_lose=True)
async def meet(stage):
    """Two groups have served keys and done rounds, and meet in their first minute."""
    await _two_groups(stage, age=3)


@scenario(rings=16, bandwidths=[300, 3_000], may_lose=True)
async def merge(stage):
    """The same, when both have complete histories."""
    await _two_groups(stage, age=62)


# ----------------------------------------------------------------------------------------------- aimed at one rule each


async def _take_and_give_back(stage, taker, *, seconds):
    await stage.tell(taker, "update", weight=16)
    await trio.sleep(seconds)
    await stage.tell(taker, "update", weight=1)


async def _sleep_through(stage, taker, nodes):
    """Let a slow member take keys and give them back, while their next owner is paused."""
    sleeper = nodes[-1]
    sleeper.pause()
    await trio.sleep(12)
    with stage.cluster.isolate(sleeper):  # or its socket would keep some gossip for it
        await _take_and_give_back(stage, taker, seconds=3)
        await stage.overflow(nodes[0])
    stage.forget_promises()
    sleeper.resume()
    await trio.sleep(1)
    await stage.tell(sleeper, "update", weight=16)
    await trio.sleep(1)


@scenario(bandwidths=[FAST])
async def blind(stage):
    """A node whose history has overflowed misses rings in a pause."""
    (taker,) = await stage.start(hand_over_bandwidth=20)
    nodes = await stage.begin(11)
    await stage.overflow(nodes[0])
    await _sleep_through(stage, taker, nodes)


@scenario(rings=4, bandwidths=[FAST])
async def dozed(stage):
    """A young node misses rings in a pause, after a round."""
    (taker,) = await stage.start(hand_over_bandwidth=20)
    nodes = await stage.begin(11, age=3)
    await stage.request_rounds(nodes[-1:])
    await trio.sleep(2)
    await _sleep_through(stage, taker, nodes)


@scenario(bandwidths=[150], may_lose=True)
async def rested(stage):
    """Keys rest on a node, if its memory is tiny. Other nodes write to them while it is paused."""
    *others, sleeper = await stage.begin(10)
    keys = [key for key in KEYS if sleeper.node.lookup(key).name == sleeper.name]
    for key in 2 * keys:
        await stage.add(key)
    await trio.sleep(1)
    sleeper.pause()
    for one in others:
        await one.node.wait_ring("app", nodes=len(others))
    for key in keys:
        await stage.add(key)
    sleeper.resume()
    for key in keys:
        stage.after(0, stage.add, key, sleeper)


async def _miss_a_ring(stage, *, age):
    (taker,) = await stage.start(hand_over_bandwidth=20)
    nodes = await stage.begin(11, age=age)
    await stage.request_rounds(nodes[-1:])
    await trio.sleep(0.2)
    with stage.cluster.isolate(nodes[-1]):
        await _take_and_give_back(stage, taker, seconds=1.5)
        await trio.sleep(1)
    if stage.seed % 3 == 2:
        await stage.overflow(nodes[0])
    await stage.tell(nodes[-1], "update", weight=16)
    await trio.sleep(1)


@scenario(bandwidths=[FAST])
async def deaf(stage):
    """A node misses a ring while it is cut off, too briefly to be declared dead. It has no sign of that."""
    await _miss_a_ring(stage, age=62)


@scenario(bandwidths=[FAST])
async def deaf_young(stage):
    """The same after a round, while no node knows the changes of a whole minute."""
    await _miss_a_ring(stage, age=3)


@scenario(replicas=1, bandwidths=[150])
async def rezone(stage):
    """The only member of a zone has all replicas, and changes to the zone of the others."""
    stage.zones = ["b"]
    (alone,) = await stage.start(zone="a")
    nodes = await stage.begin(11)
    await stage.tell(alone, "update", zone="b")
    nodes[-1].crash()
    await stage.overflow(nodes[0])
    await trio.sleep(6)


@scenario(bandwidths=[FAST])
async def hold(stage):
    """A member is cordoned while a place is held, so it keeps its copies until no ring leads to them."""
    (held,) = await stage.start(restart_hold=600)
    nodes = await stage.begin(stage.rng.choice([6, 10]), age=3)
    await held.drain()
    for one in nodes[:4]:
        await trio.sleep(1)
        await stage.tell(one, "cordon")
    await stage.outlast_history()


@scenario(replicas=1, bandwidths=[150])
async def zoned(stage):
    """The only member of a zone has all replicas, far behind most keys. A second one joins as an owner crashes."""
    stage.zones = ["b"]
    await stage.start(zone="a", hand_over_bandwidth=20)
    nodes = await stage.begin(13)
    await stage.start(zone="a", weight=4)
    nodes[-1].crash()
    await stage.overflow(nodes[0])
    await trio.sleep(4)


@scenario(rings=16, bandwidths=[FAST], may_lose=True)
async def stages(stage):
    """A member returns with a part of its share, after rounds have erased the rings in which it had more."""
    (late,) = await stage.start(weight=4, hand_over_bandwidth=20, gradual=True)
    nodes = await stage.begin(11)
    nodes[-1].pause()  # after its return, claims request rounds
    await trio.sleep(10)
    nodes[-1].resume()
    await trio.sleep(2)
    await stage.tell(late, "cordon")
    await trio.sleep(1)
    await stage.tell(late, "uncordon")
    await trio.sleep(0.5)
    with stage.cluster.isolate(late):
        late.pause()
        for one in nodes:
            await one.node.wait_ring("app", nodes=len(nodes))
        await stage.request_rounds(nodes)
        await trio.sleep(2)
    late.resume()
    for one in nodes:
        await one.node.wait_ring("app", nodes=len(nodes) + 1)
