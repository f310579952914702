"""How manifests reach the members, and what does not wait for them."""

from dataclasses import replace

import pytest
import trio

from swimring import ConfigError, Evicted
from swimring.gossip import framing, push_pull
from swimring.gossip.packet_codec import StreamCodec
from swimring.swim import HANDOFF_TAG, UNWELL_TAG, LargeMetadata, Metadata, ServingState, Status, lacks_manifest
from swimring.testing import PacketKind, Verdict
from tests.support.membership.gossip_nodes import Rule, open_cluster, record_of, simulated
from tests.support.membership.members import member

NAMES = tuple(f"a_kind_of_entity_{number:03}" for number in range(200))
SHOP = LargeMetadata(services=NAMES).with_serving_state(ServingState(storage=bytes(1009)))
GROWN = replace(SHOP, services=(*NAMES, "new"))
OLD = Metadata(services=NAMES[:1]).with_serving_state(ServingState(level=5))
UPGRADED = OLD.with_serving_state(ServingState(level=6))


async def start_three(cluster):
    nodes = [await cluster.start("a", metadata=SHOP)]
    nodes += [await cluster.start(name, join=["a"]) for name in "bc"]
    await cluster.settle(nodes)
    await trio.sleep(2)
    return nodes


def without_tcp(cluster, *others):
    return cluster.network.inject(Rule(PacketKind.HANDSHAKE, "a", others, Verdict(cut=True)))


@pytest.mark.parametrize("status", [Status.LEFT, Status.DEAD, Status.ALIVE])
@simulated
async def test_a_leave_a_death_and_a_refutation_do_not_wait_for_a_manifest(status):
    async with open_cluster() as cluster:
        a, b, c = await start_three(cluster)
        with without_tcp(cluster, "b", "c"):
            await a.gossiper.update_metadata(GROWN)
            await trio.sleep(0.5)
            if status is Status.LEFT:
                await a.gossiper.leave()
            elif status is Status.DEAD:
                cluster.lose(a)
                b.gossiper.evict("a")
            else:
                b.gossiper.learn([record_of(b, "a").with_status(Status.SUSPECT)])
                assert record_of(b, "a").status is Status.SUSPECT
            await trio.sleep(0.5)
            for seen in record_of(b, "a"), record_of(c, "a"):
                assert lacks_manifest(seen)
                assert (seen.status, seen.metadata.services) == (status, NAMES)


@pytest.mark.swimring_allow_gaps
@simulated
async def test_marks_and_small_tags_need_no_connection():
    async with open_cluster() as cluster:
        a, b, _ = await start_three(cluster)
        tags = {UNWELL_TAG: " ".join(NAMES[1:]), HANDOFF_TAG: NAMES[0], "rack": "7"}
        with without_tcp(cluster, "b", "c"):
            await a.gossiper.update_metadata(replace(SHOP, services=NAMES[100:], tags=tags))
            await trio.sleep(0.5)
            assert record_of(b, "a") == a.gossiper.me


@simulated
async def test_a_manifest_goes_around_a_broken_link():
    async with open_cluster() as cluster:
        a, b, _ = await start_three(cluster)
        with cluster.network.break_link("a", "b"), trio.fail_after(25):
            await a.gossiper.update_metadata(GROWN)
            await b.wait(lambda: record_of(b, "a").metadata == GROWN)


@simulated
async def test_a_missing_manifest_is_logged_and_a_joining_node_waits_for_it(caplog):
    async with open_cluster() as cluster:
        a, b, _ = await start_three(cluster)
        with without_tcp(cluster, "b", "c", "d"):
            await a.gossiper.update_metadata(GROWN)
            await trio.sleep(30)
            d = await cluster.start("d", join=["b"])
            assert lacks_manifest(record_of(d, "a"))
        assert [each.peer for each in caplog.records if getattr(each, "event", "") == "member.no_manifest"] == ["a"] * 2
        await d.gossiper.finish_starting()
        assert record_of(d, "a").metadata == GROWN
        await trio.sleep(11)
        assert record_of(b, "a").metadata == GROWN
        assert b.recorder.statuses("a") == ["alive"]


def old_parts(*arguments, **options):
    return [(replace(state, manifests=None), rumours) for state, rumours in framing.parts(*arguments, **options)]


@pytest.mark.parametrize("contact", ["exchange", "rumour", "checksum"])
@pytest.mark.parametrize(
    ("old_count", "old_generation", "large_count", "error"),
    [(3, 1, 1, ConfigError), (1, 1, 1, Evicted), (3, 9, 1, Evicted), (2, 1, 2, Evicted)],
)
@simulated
async def test_a_node_that_started_alone_stops_only_for_a_larger_and_earlier_old_cluster(
    contact, old_count, old_generation, large_count, error, caplog, monkeypatch
):
    async def meet():
        async with open_cluster() as cluster:
            for number in range(old_count):
                old = await cluster.start(f"old{number}", metadata=OLD, generation=old_generation, join=["old0"])
            await trio.sleep(5)
            large = []
            for number in range(large_count):
                large.append(await cluster.start(f"large{number}", metadata=SHOP, generation=5, join=["large0"]))
                await large[-1].gossiper.finish_starting()
            if contact == "exchange":
                await large[0].gossiper.join([old.address])
            elif contact == "rumour":
                large[0].gossiper.learn([old.gossiper.me])
            else:  # the periodic exchange of an old node, whose frames have no manifests
                monkeypatch.setattr(push_pull, "parts", old_parts)
                await old.gossiper._push_pull.try_exchange(large[0].address, briefly=True)
            await trio.sleep(5)

    with pytest.raises(ExceptionGroup) as caught:
        await meet()
    assert caught.value.split(error)[1] is None
    assert ("is evicted" in caplog.text) == (error is Evicted)


@pytest.mark.parametrize("contact", ["rumour", "checksum"])
@simulated
async def test_a_seed_that_has_left_counts_for_its_old_cluster_of_two(contact, caplog, monkeypatch):
    async def meet():
        async with open_cluster() as cluster:
            seed = await cluster.start("seed", metadata=OLD, generation=1)
            old = await cluster.start("old", metadata=OLD, generation=1, join=["seed"])
            await cluster.settle([seed, old])
            await seed.gossiper.leave()
            large = await cluster.start("renamed", metadata=SHOP, generation=5)
            await large.gossiper.finish_starting()
            if contact == "rumour":
                large.gossiper.learn([old.gossiper.me])
            else:
                monkeypatch.setattr(push_pull, "parts", old_parts)
                await old.gossiper._push_pull.try_exchange(large.address, briefly=True)
            await trio.sleep(5)

    with pytest.raises(ExceptionGroup) as caught:
        await meet()
    assert caught.value.split(ConfigError)[1] is None
    assert "is evicted" not in caplog.text


@pytest.mark.parametrize("steps", range(3))
@simulated
async def test_an_old_cluster_that_appears_amid_the_check_of_a_starting_node_stays(steps, caplog):
    async def learn_soon(node, record):
        for _ in range(steps):
            await trio.lowlevel.checkpoint()
        node.gossiper.learn([record])

    async def meet():
        async with open_cluster() as cluster, trio.open_nursery() as nursery:
            old = [await cluster.start(name, metadata=OLD, generation=1, join=["a"]) for name in "abc"]
            await cluster.settle(old)
            large = await cluster.start("large", metadata=SHOP, generation=5)
            nursery.start_soon(learn_soon, large, old[0].gossiper.me)
            nursery.start_soon(large.gossiper.finish_starting)
            await trio.sleep(5)

    with pytest.raises(ExceptionGroup) as caught:
        await meet()
    assert caught.value.split(ConfigError)[1] is None
    assert "is evicted" not in caplog.text


@pytest.mark.parametrize("join", [[], ["large"]])
@simulated
async def test_a_seed_that_has_only_heard_of_an_upgraded_member_stops_for_the_old_ones(join, caplog):
    async def meet():
        async with open_cluster() as cluster:
            old = [await cluster.start(name, metadata=OLD, generation=1, join=["a"]) for name in "abc"]
            upgraded = await cluster.start("upgraded", metadata=UPGRADED, generation=2, join=["a"])
            await cluster.settle([*old, upgraded])
            await trio.sleep(10)
            large = await cluster.start("large", metadata=SHOP, generation=5, join=join)
            large.gossiper.learn([upgraded.gossiper.me])
            await large.gossiper.finish_starting()
            await trio.sleep(60)

    with pytest.raises(ExceptionGroup) as caught:
        await meet()
    assert caught.value.split(ConfigError)[1] is None
    assert "is evicted" not in caplog.text


@simulated
async def test_a_node_that_has_joined_an_upgraded_cluster_does_not_stop_for_a_stray_old_node():
    async with open_cluster() as cluster:
        for name in "ab":
            await cluster.start(name, metadata=UPGRADED, generation=2, join=["a"])
        large = await cluster.start("large", metadata=SHOP, generation=5, join=["a"])
        await large.gossiper.finish_starting()
        large.gossiper.learn([member("old", metadata=OLD, generation=1)])
        await trio.sleep(0.1)
        assert record_of(large, "old").status is Status.DEAD


def record_frames(monkeypatch):
    frames = []
    write = StreamCodec.write

    def recording(codec, envelope):
        frames.append(write(codec, envelope))
        return frames[-1]

    monkeypatch.setattr(StreamCodec, "write", recording)
    return frames


@pytest.mark.slow
@simulated
async def test_the_state_of_a_thousand_members_has_their_manifest_once(monkeypatch):
    async with open_cluster() as cluster:
        a = await cluster.start("a", metadata=SHOP)
        own = (replace(SHOP, zone="eu-central-1a", tags={"pod": f"shop-{number}"}) for number in range(999))
        a.gossiper.learn(member(f"m{number}", metadata=metadata) for number, metadata in enumerate(own))
        frames = record_frames(monkeypatch)
        b = await cluster.start("b", metadata=SHOP, join=["a"])
        assert [each.metadata.services for each in b.gossiper.members] == [NAMES] * 1001
        sent = b"".join(frames)
        assert sent.count(SHOP.manifests[0].encoded) == 1
        assert 50_000 < len(sent) < 150_000


@simulated
async def test_manifests_beyond_the_limit_of_an_exchange_are_requested(monkeypatch):
    monkeypatch.setattr(framing, "MANIFEST_BYTES", 80_000)
    async with open_cluster() as cluster:
        for number in range(8):
            await cluster.start(f"n{number}", metadata=LargeMetadata(tags={"a": str(number) * 16_000}), join=["n0"])
        last = await cluster.start("last", join=["n0"])
        await last.gossiper.finish_starting()
        assert [record_of(last, f"n{number}").metadata.tags["a"][0] for number in range(8)] == list("01234567")
        assert not last.recorder.refused
