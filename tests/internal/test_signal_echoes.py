"""Which signal is a further request, and which repeats the last one."""

import os
from signal import SIGINT, SIGTERM

import pytest

from swimring._internal.signals import SignalEchoes


@pytest.mark.parametrize(
    ("place", "signals", "echoes"),
    [
        ("", {0: SIGTERM, 0.5: SIGTERM, 0.9: SIGTERM, 1.1: SIGTERM}, [0.5, 0.9]),
        ("", {0: SIGTERM, 0.01: SIGINT}, []),
        ("", {0: SIGINT, 0.01: SIGINT, 0.15: SIGINT}, [0.01]),
        ("uv on a terminal", {0: SIGINT, 0.15: SIGINT}, []),
        ("uv", {0: SIGINT, 0.25: SIGINT, 1.1: SIGINT}, [0.25]),
        ("worker", {0: SIGINT, 0.25: SIGINT}, [0.25]),
    ],
)
def test_an_echo_has_the_same_kind_and_comes_sooner_than_a_further_request(monkeypatch, place, signals, echoes):
    monkeypatch.delenv("UV", raising=False)
    if "uv" in place:
        monkeypatch.setenv("UV", "/usr/bin/uv")
    monkeypatch.setattr(os, "isatty", lambda _: "terminal" in place)
    seen = SignalEchoes(supervised=place == "worker")
    assert [at for at, number in signals.items() if seen.is_echo(number, now=at)] == echoes
