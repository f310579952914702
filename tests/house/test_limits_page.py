"""The figures of docs/reference/limits.md are those of the source."""

from __future__ import annotations

import inspect
import pkgutil
import re
from pathlib import Path

import pytest

from swimring.gossip.seed_caller import called_within
from swimring.storage import postgres_options
from swimring.swim import Profile, shortest_suspicion

PAGE = (Path(__file__).parents[2] / "docs" / "reference" / "limits.md").read_text()
ROWS = [line.strip("| ").split(" | ") for line in re.sub(r"\[(.*?)\]\(.*?\)", r"\1", PAGE).splitlines() if "|" in line]
UNITS = {"ms": 0.001, "minute": 60, "hour": 3600, "day": 86_400, "KiB": 2**10, "MiB": 2**20, "%": 0.01}

# The beginning of a row, and the sources of its first figures: a constant, ``function(parameter)`` for a default, or
# ``function().field``.
SOURCES = {
    "size of a key": ["identity.MAX_KEY_BYTES"],
    "size of a message, a result": ["mux.Limits(message)"],
    "time of a call without streams": ["mux.Limits(call_lifetime)"],
    "wait for the confirmation": ["mux.Limits(cancel_grace)"],
    "random pause between two attempts": ["policies.retry.RetryPolicy(cap)"],
    "nodes that may die during": ["policies.retry.MAX_DEATHS"],
    "calls of `call_many` in flight": ["service.many_calls.AT_ONCE"],
    "open calls and streams": ["mux.Limits(streams)"],
    "wait of a further": ["calls.fair_queue.PATIENCE"],
    "named streams of one call": ["mux.limits.MAX_STREAMS_PER_CALL"],
    "unread bytes of one stream": ["mux.Limits(stream_window)"],
    "size of a frame": ["mux.Limits(frame_body)"],
    "requests and replies in flight": ["mux.Limits(message_window)"],
    "size of an `int`": ["codec.cbor.MAX_INTEGER_BITS"],
    "digits of a `Decimal`": ["codec.cbor.MAX_DECIMAL_DIGITS", "codec.cbor.MAX_DECIMAL_EXPONENT"],
    "nesting of a value": ["codec.cbor.MAX_DEPTH"],
    "members of a set": ["codec.containers.MAX_SET_MEMBERS"],
    "fields of a pattern": ["patterns.pattern.MAX_FIELDS", "patterns.conditions.MAX_DEPTH"],
    "causes, errors and text": [
        "mux.error_records.MAX_DEPTH",
        "mux.error_records.MAX_NODES",
        "mux.error_records.MAX_TEXT",
    ],
    "connections that a node dials": ["mux.Limits(dials)"],
    "connections that a node accepts": ["mux.Limits(connections)"],
    "connections in their handshake": ["mux.Limits(strangers)"],
    "connections for gossip": ["node.protocol_switch.MAX_GOSSIP"],
    "connections that have sent": ["node.protocol_switch.MAX_UNIDENTIFIED", "node.protocol_switch.IDENTIFY_WITHIN"],
    "members that a query": ["node.queries.AT_ONCE"],
    "name and payload of a broadcast": ["swim.Profile(broadcast_limit)", "swim.config.LARGEST_BROADCAST"],
    "broadcasts that wait for a slow": ["swim.Profile(broadcast_backlog)"],
    "events that wait for a listener": ["gossip.subscriptions.QUEUE_LIMIT"],
    "metadata of a node": ["swim.member.METADATA_LIMIT"],
    "`details` of a node": ["swim.metadata_details.DETAILS_LIMIT"],
    "all settings of a cluster": ["state.cluster_settings.MAX_SETTINGS_BYTES"],
    "wait for a cancelled": ["asyncio_thread.ENDS_WITHIN"],
    "size of a state": ["state.copies.MAX_STATE_BYTES"],
    "memory for all states": ["node.settings.Settings(state_memory)"],
    "memory that each state": ["state.copies.COPY_OVERHEAD"],
    "replicas of a key": ["service.keyed_state.MAX_REPLICAS"],
    "wait for a replica": ["ownership.replicated.replication.REPLACE_AFTER"],
    "calls and followers that run or wait": ["ownership.activations.MAX_CALLS"],
    "time without a call": ["service.Service.own_keys(idle)"],
    "delay with which a key ends": ["state.key_limits.LEAST_GRACE"],
    "time for which a handler": ["ownership.turns.SLOW_TURN"],
    "first attempt of `initial`": ["ownership.key_opening.FIRST_LIMIT"],
    "time for which a deletion": ["ownership.replicated.tombstone_collector.MISSED_FOR"],
    "time for which a key remembers": ["state.call_ids.KEPT_FOR"],
    "size of one such": ["state.call_ids.MAX_ANSWERS_BYTES"],
    "reminders of a key": ["state.reminders.MAX_REMINDERS"],
    "keys of one `own_keys`": ["service.reminders.REMINDERS_AT_ONCE"],
    "longest pause before a reminder": ["state.reminders.LONGEST_PAUSE"],
    "attempts in a row that end with their": ["state.reminders.MAX_LOST"],
    "notes of one reminder": ["state.call_notes.MAX_NOTES_BYTES", "ownership.key_reminders._NOTES_OF_A_KEY"],
    "different calls that get an id in one attempt": ["rpc.attempt_calls.MAX_DERIVED"],
    "wait for the result": ["ownership.durable.storage_client.RESULT_WITHIN"],
    "time for which a call": ["policies.retry.STORAGE_PATIENCE"],
    "wait of a starting node for its storage": ["storage.location.OPEN_WITHIN"],
    "age of an answer": ["ownership.durable.backend.LAG"],
    "time for which a durable": ["state.call_ids.RECEIPTS_LAST"],
    "time for which the receipt": ["ownership.open_records.RECEIPT_LASTS"],
    "size of a record": ["state.copies.MAX_STATE_BYTES"],
    "size of the id of a record": ["state.records.MAX_ID_BYTES"],
    "edits of records in one checkpoint": ["state.records.MAX_UNSAVED", "state.records._EDIT_BYTES"],
    "edits of a key that wait": ["state.records.MAX_UNSAVED"],
    "page of records or of `find`": ["service.records.KeyRecords.page(limit)", "service.records.MAX_PAGE"],
    "indexes of one `own_keys`": ["service.indexes.MAX_INDEXES", "service.indexes.MAX_FIELDS"],
    "part of a text by which an index": ["service.indexes._SORTED_BYTES"],
    "part of a text in the view": ["service.indexes._SHOWN_CHARACTERS"],
    "time between two probes": [
        "swim.Profile.local().probe_interval",
        "swim.Profile.lan().probe_interval",
        "swim.Profile.wan().probe_interval",
    ],
    "time between two attempts": [
        "swim.Profile.local().heal_interval",
        "swim.Profile.lan().heal_interval",
        "swim.Profile.wan().heal_interval",
    ],
    "time for which a dead": ["swim.Profile(tombstone_retention)"],
    "addresses of former members": ["swim.membership._FORMER_ADDRESSES"],
    "members of a cluster": ["swim.membership.MEMBERS_LIMIT"],
    "silence on a connection": ["mux.Limits(idle_interval)", "mux.Limits(idle_patience)"],
    "time to connect to a node": ["mux.Limits(dial_within)", "mux.Limits(hello_within)"],
    "pause between two searches": ["gossip.reconnector._FIRST_RETRY", "gossip.reconnector._LONGEST_RETRY"],
    "time and addresses for one source": ["discovery.finder.ANSWERS_WITHIN", "discovery.finder.MOST_SEEDS"],
    "time for which members": ["gossip.seed_caller.CALLED_FOR", "gossip.seed_caller.CALL_INTERVAL"],
    "wait of a starting node with state": ["gossip.seed_caller.CALLED_WITHIN"],
    "failures of a health": ["policies.withdrawal.FAILURES", "policies.withdrawal.SUCCESSES"],
    "shortest withdrawal of a service": [
        "policies.withdrawal.SHORTEST_HOLD",
        "policies.withdrawal.LONGEST_HOLD",
        "policies.withdrawal.CALM",
    ],
    "pause before a worker": ["cli.fleet._FIRST_PAUSE", "cli.fleet._LONGEST_PAUSE"],
    "time for running calls without state": ["node.settings.Settings(drain_within)"],
    "time for running calls of a key with state": [
        "service.keyed_state.StateOptions(budget)",
        "service.keyed_state.MAX_BUDGET",
    ],
    "time for running streams": ["ownership.activation.STREAM_ENDS_WITHIN"],
    "time for a leaving": ["node.settings.Settings(hand_over_within)"],
    "state that a node": ["node.settings.Settings(hand_over_bandwidth)"],
    "keys that their next": ["ownership.activations.WARM"],
    "time that an idle": [
        "swim.Profile.local().leave_propagate",
        "swim.Profile.lan().leave_propagate",
        "swim.Profile.wan().leave_propagate",
    ],
    "delay of a new ring": ["placement.rebalancer.QUIET", "placement.rebalancer.LIMIT"],
    "time between the four": ["placement.gradual_join.STEP_INTERVAL"],
    "wait before such a step": ["placement.gradual_join.BROUGHT_PATIENCE", "placement.gradual_join.DRAIN_PATIENCE"],
    "points on the ring": ["ring.hashring.DEFAULT_POINTS"],
    "weight of a node": ["swim.member.Metadata(weight)", "ring.hashring.MAX_WEIGHT"],
    "time for running calls on a connection": ["rpc.connection_pool._CALLS_IN_FLIGHT"],
    "part of its time that a call may wait": ["policies.admission.LATE"],
    "part of its time that a call may then": ["policies.admission.PATIENCE"],
    "cost at which calls": ["policies.node_choice.COSTLY"],
    "latency with which a failed": ["policies.node_choice.FAILURE"],
    "keys or callers that one rate": ["policies.call_rate.MAX_SUBJECTS"],
    "pause of an open": ["policies.circuit_breaker.FIRST_PAUSE", "policies.circuit_breaker.LONGEST_PAUSE"],
    "unanswered attempts in a row that open": ["calls.owner_breakers._SILENT_ATTEMPTS"],
    "latest calls that the breaker": ["node.service_limits._BREAKER_WINDOW"],
    "time of a call through": ["asgi.routes(within)"],
    "size of a JSON": ["asgi.router.MAX_BODY"],
    "size of a message of a WebSocket": ["asgi.channels.MAX_MESSAGE", "asgi.channels.MAX_AHEAD"],
    "keys in the URL of one event": ["asgi.event_streams.MOST_KEYS"],
    "requests with an `Idempotency-Key`": ["state.call_ids.MAX_DIGESTS", "state.call_ids.KEPT_FOR"],
    "time between two comments": ["asgi.event_streams.PING_INTERVAL"],
    "time between two pings": ["asgi.web_server.PING_INTERVAL"],
    "request line and headers": ["asgi.request_head.MAX_HEAD"],
    "wait for the next": ["asgi.hypercorn_connection.BODY_WITHIN"],
    "time for which a client": ["asgi.web_server.READ_WITHIN"],
    "time in which a leaving": ["asgi.web_server.LINGER"],
    "time for which an answer": ["admin.dns_zone.TTL"],
    "records in an answer": ["admin.dns_zone.MOST_RECORDS"],
    "connections to the admin": ["admin.http.server.MAX_CONNECTIONS"],
    "open pages of the dashboard": ["admin.http.routes.MOST_PAGES"],
    "nodes that the dashboard": ["admin.http.cluster_report.MOST_NODES", "admin.http.event_stream.REPORT_INTERVAL"],
    "time of an order": ["admin.http.actions.DONE_WITHIN"],
    "pairs of service and command": ["observe.metrics.MAX_COMMANDS"],
    "key/value store: values of one `watch_prefix`": ["recipes.key_value.prefix_watch.MAX_KEYS"],
    "cache: time for which a missing": ["recipes.cache.Cache(missing_for)"],
    "cache: first attempt of a load": ["recipes.cache.shared_loads.LONGEST"],
    "cache: pause before a load": ["recipes.cache.shared_loads.ERRORS_KEPT"],
    "cache: near copies on a node": ["recipes.cache.near_copies.MOST"],
    "sets: size of a set": ["recipes.sets.MAX_BYTES"],
    "topics: size of a payload": ["recipes._shared.topic_log.MAX_PAYLOAD"],
    "topics: length of a topic": ["recipes._shared.topic_filters.MAX_LENGTH"],
    "topics: keys among which the topics": ["recipes._shared.topic_filters.PARTITIONS"],
    "topics: latest messages that each": ["recipes._shared.topic_log.NEWEST", "recipes._shared.topic_log.MAX_BYTES"],
    "topics: messages that wait": ["recipes.topics.topic_hub.MAX_MESSAGES", "recipes.topics.topic_hub.MAX_BYTES"],
    "topics: messages of one key that wait": ["ownership.change_feed.MAX_BACKLOG"],
    "topics: filters of a node": ["recipes.topics.topic_hub.MAX_FILTERS"],
    "presence: time for which people": ["recipes.presence.presence_hub.ABSENT_AFTER"],
    "presence: people that move": ["recipes.presence.attendance.MAX_HANDED_OFF"],
    "registry: time between two checks": ["recipes.registry.Registry.announce(every)"],
    "locks: lease": ["recipes.locks.Locks(lease)"],
    "schedule: delay up to which a run is on time": ["recipes.schedule.job_clock.ON_TIME"],
    "schedule: missed runs that are made": ["recipes.schedule.job_clock.MOST"],
    "schedule: time in which jobs": ["recipes.schedule._READ_CLOCK"],
    "schedule: wait before a durable": ["ownership.durable.storage_client.ATTEMPT_LASTS"],
    "workflows: failed tries of a step": ["recipes.workflows.Workflows(tries)"],
    "workflows: longest pause between two tries": ["recipes.workflows.run_state.LONGEST_PAUSE"],
    "workflows: time of one try of `run.call`": ["recipes.workflows.run_state.CALL_WITHIN"],
    "workflows: runs that execute": ["recipes.workflows.Workflows(at_once)"],
    "workflows: time for which a waiting": ["recipes.workflows.execution.STAY"],
    "workflows: time for which a run is kept": ["recipes.workflows.Workflows(keep)"],
    "workflows: size of the arguments": ["recipes.workflows.run_state.MAX_VALUE"],
    "workflows: signals that wait": ["recipes.workflows.run_state.MAX_SIGNALS"],
    "workflows: outcomes in the journal": ["recipes.workflows.run_state.MAX_ENTRIES"],
    "workflows: sleeps and waits": ["recipes.workflows.execution.MAX_TIMERS"],
    "workflows: steps and calls": ["recipes.workflows.execution.MAX_EFFECTS"],
    "workflows: runs that are counted": ["recipes.workflows.MOST_COUNTED"],
    "virtual time in which timers": ["testing.runtime.watchdog.BUSY_SECONDS"],
    "wait of `cluster.settled()` in virtual": [
        "testing.clusters.sim_cluster.SETTLES_WITHIN",
        "testing.clusters.real_cluster.SETTLES_WITHIN",
    ],
    "time limit of one action": ["testing.SimCluster.load(patience)"],
    "wait of `cluster.nothing_left()` after the cluster": ["testing.SimCluster.nothing_left(after)"],
    "longest step of `random_faults`": ["testing.clusters.fault_plans._LONGEST"],
    "real time for the reduction": ["testing.failures.failed_runs._BUDGET"],
    "steps of the search": ["testing.histories.linearizability.STEPS"],
    "real time without use of the processor": ["testing.runtime.threads.BLOCKED_AFTER"],
    "deliveries in `network.trace.last`": ["testing.network.network_core._TRACE_KEEPS"],
}


def figures(beginning: str) -> list[float]:
    """Return the numbers of the one row that begins so, behind its first cell, in seconds and bytes."""
    (row,) = [row for row in ROWS if row[0] == beginning] or [row for row in ROWS if row[0].startswith(beginning)]
    found = re.findall(rf"(\d+(?:,\d{{3}})*(?:\.\d+)?) ?({'|'.join(UNITS)})?", " ".join(row[1:]))
    return [float(number.replace(",", "")) * UNITS.get(unit, 1) for number, unit in found]


def value_of(source: str) -> float:
    name, parameter, field = re.fullmatch(r"([\w.]+)(?:\((\w*)\)\.?(\w*))?", source).groups()
    found = pkgutil.resolve_name(f"swimring.{name}")
    if parameter:
        return inspect.signature(found).parameters[parameter].default
    return getattr(found(), field) if field else found


def test_each_figure_is_that_of_its_constant() -> None:
    wrong = {}
    for beginning, sources in SOURCES.items():
        values = [value_of(source) for source in sources]
        if figures(beginning)[: len(values)] != pytest.approx(values):
            wrong[beginning] = values
    assert wrong == {}


@pytest.mark.parametrize("profile", [Profile.local(), Profile.lan(), Profile.wan()], ids=lambda profile: profile.name)
def test_the_time_to_replace_a_lost_machine_is_five_probes_and_a_suspicion(profile: Profile) -> None:
    bounds = [5 * profile.probe_interval + shortest_suspicion(profile, members) for members in (10, 100)]
    assert figures(f"`{profile.name}`") == pytest.approx(bounds)


def test_the_wait_for_a_call_at_a_seed_follows_the_profile() -> None:
    waits = [called_within(Profile.lan()), called_within(Profile.wan())]
    assert figures("wait of a starting node with state")[:2] == pytest.approx(waits)


def test_the_times_of_postgresql_are_the_default_options() -> None:
    defaults = vars(postgres_options)["_DEFAULTS"]
    assert figures("attempt to connect to one address") == [int(defaults["connect_timeout"])]
    assert figures("silence of a connection to PostgreSQL") == [int(defaults["keepalives_idle"])]
