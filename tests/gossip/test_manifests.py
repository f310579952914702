"""How manifests reach the members, and what does not wait for them."""

from dataclasses import replace

import pytest
import trio

from swimring.gossip import framing
from swimring.gossip.packet_codec import StreamCodec
from swimring.swim import HANDOFF_TAG, UNWELL_TAG, LargeMetadata, ServingState, Status, lacks_manifest
from swimring.testing import PacketKind, Verdict
from tests.support.membership.gossip_nodes import Rule, open_cluster, record_of, simulated
from tests.support.membership.members import member

NAMES = tuple(f"a_kind_of_entity_{number:03}" for number in range(200))
SHOP = LargeMetadata(services=NAMES).with_serving_state(ServingState(storage=bytes(1009)))
GROWN = replace(SHOP, services=(*NAMES, "new"))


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
