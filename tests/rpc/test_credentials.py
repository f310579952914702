"""What the peers of a pool prove, and what a revocation does to their connections."""

import pytest
import trio

from swimring.certificates.derived_certificates import DerivedCertificates
from swimring.identity import NodeId
from swimring.mux import Secret
from swimring.mux.authentication import key_id
from swimring.security import Keyring
from tests.support.calls.manual_peer import THERE, open_bench, seconds_until
from tests.support.membership.member_table import member

OLD, NEW = b"o" * 32, b"n" * 32


def secret(*keys):
    return Secret(keys=keys, nonce=bytes(32), required=False)


async def test_a_revoked_key_admits_calls_for_a_second_and_its_connection_lasts_ten(autojump_clock):
    async with open_bench(secret=lambda: secret(OLD, NEW)) as bench:
        revoked = await bench.accept("old", secret=secret(OLD))
        others = [await bench.accept("new", secret=secret(NEW)), await bench.accept("without")]
        bench.pool.credentials.revoke_keys([key_id(NEW)])
        for _ in range(2):
            await trio.sleep(0.75)
            revoked.ask()
            await revoked.write()
        assert bench.reports.of["finished"] == [("ok", 0)]
        assert await seconds_until(revoked.connection.ended.wait) == 8.5
        assert all(peer.connection.usable for peer in others)


async def test_a_life_counts_as_accepted_from_its_hello_on_and_beyond_its_connection(autojump_clock):
    async with open_bench() as bench:
        has_accepted = bench.pool.credentials.has_accepted
        peer = await bench.accept(generation=2, greets=False)
        assert not has_accepted(NodeId("peer", 2))
        await peer.talk()
        await peer.stream.aclose()
        await peer.connection.ended.wait()
        assert [has_accepted(NodeId("peer", generation)) for generation in (1, 2, 3)] == [True, True, False]


@pytest.mark.parametrize("required", [True, False])
async def test_derived_tls_is_dialled_without_an_announcement_only_if_it_is_required(autojump_clock, required):
    derived = DerivedCertificates(Keyring([NEW]), required=required)
    async with open_bench(derived=derived, member=member) as bench:
        assert bench.pool.credentials.tls_for("peer", THERE) is (derived if required else None)


async def test_a_peer_in_plain_text_is_logged_once(autojump_clock, caplog):
    async with open_bench(
        secret=lambda: secret(NEW), derived=DerivedCertificates(Keyring([NEW]), required=False)
    ) as bench:
        for name in "aab":
            await bench.accept(name, secret=secret(NEW))
    assert [record.peer for record in caplog.records if record.event == "connection.unencrypted"] == ["a", "b"]
