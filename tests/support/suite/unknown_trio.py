"""``pytest -p tests.support.suite.unknown_trio`` runs nodes as with a Trio whose private parts have changed."""

from swimring.rpc.workers.event_loop import SHORT_CUTS

assert not SHORT_CUTS.is_checked, "a node has started before this plugin"
SHORT_CUTS.is_checked = True
