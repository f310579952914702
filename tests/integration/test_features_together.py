"""Each feature, in memory and durable: through each way to call, in an export and an import, and in a roll.

Most faults lie between two features that each have good tests. `crossed_features.FEATURES` has a line for each recipe
and for services of one's own. All cases of a test share one cluster, since starting nodes takes most of the time.
"""

# ruff: noqa: TID251 - real nodes need the real clock
import itertools
import json
import re
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager

import pytest

from swimring import Service, recipes
from tests.compatibility.conftest import PREVIOUS, ROOT, extract
from tests.support.calls.ways_to_call import WAYS, WITHIN, open_ways
from tests.support.recipes import crossed_features
from tests.support.recipes.crossed_features import CASES, digest, services
from tests.support.system.processes import environment

pytestmark = pytest.mark.slow

PROGRAM = f"{crossed_features.__file__}:services"


class Key:
    """One key of one service, with the items that it has to have."""

    def __init__(self, case, key):
        (self.feature, self._service), self._key = CASES[case], key
        self.names, self._blocks = [], ExitStack()

    def put(self, ways, way):
        """Add an item, and check that all ways read it."""
        name = f"guest{len(self.names)}"  # with a port it is an address, too, which a registry needs
        way = way if way != "http" or self.feature.web_put else "client"
        result = ways[way].put(
            self.feature, self._service, self._key, {"name": f"{name}:1", "password": "tulip", "cents": 1200}
        )
        if self.feature.holds:
            self._blocks.enter_context(result)
        self.names.append(name)
        self.check(ways, at_once=not self.feature.lags)

    def leave(self):
        """End the blocks that hold items."""
        self._blocks.close()
        if self.feature.holds:
            self.names.clear()

    def check(self, ways, *, at_once=True):
        # Only a read shows that a reminder has run, or that a block has ended. No event does for all ways.
        until = time.monotonic() + (0 if at_once else WITHIN)
        for way in WAYS:
            while (found := self._read(ways[way])) != self._expected() and time.monotonic() < until:
                time.sleep(0.02)
            assert found == self._expected(), f"read by {way}"

    def _read(self, way):
        answer = way.get(self.feature, self._service, self._key)
        if self.feature.shows == "each":
            return len(answer)
        return [sorted(re.findall(part, repr(answer))) for part in (r"guest\d", r"cents\W+(\d+)", r"password\W+(\w+)")]

    def _expected(self):
        if self.feature.shows == "each":
            return len(self.names)
        names = self.names[-1:] if self.feature.shows == "last" else self.names
        count = 0 if self.feature.shows == "names" else len(names)
        return [names, ["1200"] * count, [digest("tulip")] * count]


class Outcomes:
    """Runs the steps of a shared story for all cases. The first error of a case ends it, and fails only its test."""

    def __init__(self, key):
        self.keys, self._errors = {case: Key(case, key) for case in CASES}, {}

    def each(self, step, action):
        for case, key in self.keys.items():
            if case not in self._errors:
                try:
                    action(key)
                except Exception as error:  # noqa: BLE001 - the test of the case raises it
                    error.add_note(f"{case}, {step}")
                    self._errors[case] = error

    def leave(self):
        for key in self.keys.values():
            key.leave()

    def check(self, case):
        if case in self._errors:
            raise self._errors[case]


@contextmanager
def two_nodes(cluster, storage):
    with open_ways(*services, cluster=cluster, storage=storage) as ways:
        ways.add_node()
        for service in services:
            ways.wait_ring(service, nodes=2)
        yield ways


def command(*arguments):
    run = [sys.executable, "-m", "swimring", *map(str, arguments)]
    done = subprocess.run(run, capture_output=True, text=True, env=environment(), check=False, timeout=4 * WITHIN)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_every_recipe_has_a_case():
    offered = {kind for kind in vars(recipes).values() if isinstance(kind, type) and issubclass(kind, Service)}
    assert offered - {type(service) for _, service in CASES.values()} == set(), "add a line to FEATURES"


# --------------------------------------------------------------------------------------------------------- ways to call


@pytest.fixture(scope="module")
def ways(tmp_path_factory):
    with two_nodes("together", tmp_path_factory.mktemp("together") / "states.sqlite") as opened:
        yield opened


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("case", CASES)
def test_what_one_way_writes_all_ways_read(ways, case, way):
    key = Key(case, way)
    try:
        key.put(ways, way)
        key.put(ways, way)
    finally:
        key.leave()
    key.check(ways, at_once=not key.feature.holds)


# ------------------------------------------------------------------------------------------------------ another storage


@pytest.fixture(scope="module")
def moved(ways, postgres, tmp_path_factory):
    """Follow the manual's steps from SQLite to PostgreSQL."""
    story, file = Outcomes("moved"), tmp_path_factory.mktemp("moved") / "all.jsonl"
    for way in "node", "http":
        story.each("before the export", lambda key, way=way: key.put(ways, way))
    story.leave()
    story.each("after the callers have stopped", lambda key: key.check(ways, at_once=False))
    file.write_text(command("state", "export", *(service.name for service in services), "--join", ways.address))
    count = sum("key" in json.loads(line) for line in file.read_text().splitlines())
    for source in [file], ["--join", ways.address]:
        checked = json.loads(command("state", "check", PROGRAM, *source, "--json"))
        assert checked["checked"] >= count / 2 > len(CASES) / 2
    with two_nodes("moved", postgres.url(postgres.new_database())) as others:
        command("state", "import", file, "--join", others.address)
        try:
            story.each("after the import", lambda key: key.check(others))
            story.each("a write after the import", lambda key: key.put(others, "client"))
        finally:
            story.leave()
    return story


@pytest.mark.parametrize("case", CASES)
def test_an_export_passes_the_check_and_an_import_into_another_storage_keeps_everything(moved, case):
    moved.check(case)


# --------------------------------------------------------------------------------------------------------------- a roll


class NodeProcess:
    """``swimring run`` with the package in ``source``."""

    def __init__(self, stack, source, log, *options):
        self.is_new, self._log = source == ROOT, log
        run = [sys.executable, "-m", "swimring", "run", PROGRAM, "--listen", "127.0.0.1:0", "--admin", "off", *options]
        variables = {**environment(), "PYTHONPATH": str(source), **({} if self.is_new else {"RUNS_RELEASE": "1"})}
        with log.open("w") as output:
            self._process = subprocess.Popen(run, cwd=log.parent, env=variables, stdout=output, stderr=output)
        stack.enter_context(self._process)
        stack.callback(self._process.kill)

    def stop(self):
        self._process.send_signal(signal.SIGTERM)
        status, said = self._process.wait(WITHIN), self._log.read_text()
        assert status == 0, said
        assert not re.search("Traceback|lost what|not handed over|swimring.upgrade|does not fit", said), said


@pytest.fixture(scope="module")
def rolled(postgres, tmp_path_factory):
    """Roll two nodes from the previous release, back, and one again. After each step, each key is used."""
    folder, story = tmp_path_factory.mktemp("rolled"), Outcomes("rolled")
    old, storage = extract(PREVIOUS, folder / "release", "swimring"), postgres.url(postgres.new_database())
    with open_ways(cluster="rolled") as ways, ExitStack() as stack:
        nodes = []

        def start(source, name):
            options = "--name", name, "--cluster", "rolled", "--join", ways.address, "--storage", storage
            nodes.append(NodeProcess(stack, source, folder / f"{name}.log", *options))

        def wait_rings():
            for _, service in CASES.values():
                ways.wait_ring(service, nodes=len(nodes))

        def use(key, way):
            if key.names:
                key.check(ways, at_once=not key.feature.holds)
            # A page holds a lock or its presence only as long as its stream, which ends with the node.
            key.put(ways, "node" if key.feature.holds and way == "http" else way)

        # Nodes that join in the same moment do not know each other yet. Both would plan the jobs of a schedule in
        # memory, and the loser would log that its plan was overwritten.
        for name in "old0", "old1":
            start(old, name)
            wait_rings()
        try:
            story.each("before the roll", lambda key: use(key, "blocking"))
            steps = [(ROOT, "new0"), (ROOT, "new1"), (old, "back0"), (old, "back1"), (ROOT, "again")]
            for (source, name), way in zip(steps, itertools.cycle(WAYS)):
                start(source, name)
                wait_rings()
                nodes.pop(0).stop()
                wait_rings()
                story.each(f"after the start of {name}", lambda key, way=way: use(key, way))
        finally:
            story.leave()
        nodes.pop(0).stop()
    return story


@pytest.mark.parametrize("case", CASES)
def test_a_roll_from_the_previous_release_and_back_keeps_everything_while_the_class_changes(rolled, case):
    rolled.check(case)
