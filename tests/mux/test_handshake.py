"""The frames with which each side answers a hello."""

from dataclasses import replace

import pytest

from swimring.identity import NodeId
from swimring.mux import Hello, HelloRefused, Limits, Secret
from swimring.mux.authentication import Handshake
from swimring.mux.frames import HEADER_SIZE


def side(name, key):
    secret = Secret(keys=(key * 32,), nonce=name[0].encode() * 32, required=False)
    return Handshake(Hello(node=NodeId(name, 1), cluster=b"c", limits=Limits()), secret, dialled=name == "dialler")


def after_hellos(diallers_key):
    dialler, listener = side("dialler", diallers_key), side("listener", b"k")
    key_id = listener.select_key(dialler.hello)
    assert listener.answer(dialler.hello) == listener.greeting()
    assert dialler.select_key(listener.hello) == key_id
    return dialler, listener


def test_the_dialler_sends_the_proof_that_the_listener_expects():
    dialler, listener = after_hellos(b"k")
    assert [frame[HEADER_SIZE:] for frame in dialler.answer(listener.hello)] == [listener.expected_proof]
    assert not dialler.expected_proof


def test_the_proof_of_a_dialler_does_not_pass_for_that_of_a_listener():
    dialler, listener = after_hellos(b"k")
    with pytest.raises(HelloRefused):
        dialler.answer(replace(listener.hello, proof=listener.expected_proof))


def test_without_a_common_key_neither_side_proves_anything():
    dialler, listener = after_hellos(b"x")
    assert (dialler.answer(listener.hello), listener.expected_proof, listener.hello.nonce) == ([], b"", b"")
