"""A client that finds no node says whether there is none, or whether the search has run out of time."""

from swimring.client.connector import _no_answer, _scanned


def test_only_a_search_that_every_port_has_refused_advises_to_start_a_node():
    refused = dict.fromkeys(_scanned(), "connection refused")
    assert "start one" in _no_answer((), refused, tls=False)
    del refused[_scanned()[2]]
    advice = _no_answer((), refused, tls=False)
    assert ("start one" in advice, f"after 1 s without an answer from {_scanned()[2]}" in advice) == (False, True)


def test_the_advice_on_tls_follows_the_refusal_and_not_its_text():
    seeds = _scanned()[:1]
    assert "Give this client" in _no_answer(seeds, {seeds[0]: "reworded"}, tls=False, need_tls=seeds)
    assert "Give this client" not in _no_answer(seeds, {seeds[0]: "TLS is required on this node"}, tls=False)


def test_a_search_with_a_certificate_says_why_an_open_port_has_failed():
    silent = dict.fromkeys(_scanned(), "connection refused")
    assert "start one" in _no_answer((), silent, tls=True)
    silent[_scanned()[1]] = "certificate has expired"
    assert _no_answer((), silent, tls=True).startswith(f"no node answers at {_scanned()[1]} (certificate has expired).")
