"""Servers of MongoDB of the tests' own, on loopback and in a temporary folder: replica sets, shards and a router."""

import contextlib
import itertools
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pymongo
import pytest
from bson import json_util
from pymongo.errors import PyMongoError

from swimring import ConfigError
from swimring.storage import open_storage
from tests.support.system.free_ports import free_port

NO_SERVER = "mongod and mongos 8.0 are not on the PATH: micromamba create --prefix DIR -c conda-forge mongodb=8.0"
ON_MONGODB = [
    pytest.mark.slow,
    pytest.mark.skipif(not (shutil.which("mongod") and shutil.which("mongos")), reason=NO_SERVER),
    pytest.mark.xdist_group("mongodb"),  # so only one worker runs servers
]
PASSWORD = "open-sesame"
HOW_TO = (Path(__file__).parents[3] / "docs/howto/spread-over-database-servers.md").read_text()


def commands_of_how_to():
    """Return its commands for mongosh, as a list for each block, by the name of the first."""
    values = {"MinKey": '{"$minKey": 1}', "MaxKey": '{"$maxKey": 1}', "passwordPrompt": f'"{PASSWORD}"'}

    def parse(text):
        quoted = re.sub(r"(\w+):", r'"\1":', text)
        return json_util.loads(re.sub(r"(\w+)\(\)", lambda call: values[call[1]], quoted))

    blocks = ([*map(parse, re.findall(r"(?ms)^db\.\w+Command\((.*?)\)$", part))] for part in HOW_TO.split("```"))
    return {next(iter(commands[0])): commands for commands in blocks if commands}


def wait_for(find):
    """Return the first true result of ``find``. The servers have no events for their state."""
    failure = None
    for _ in range(1_200):
        try:
            if found := find():
                return found
        except PyMongoError as error:
            failure = error
        threading.Event().wait(0.1)
    raise AssertionError(f"{find} has not become true") from failure


async def refusal_of(url):
    """Return the message with which opening fails. It has to be one line without the password."""
    with pytest.raises(ConfigError) as refused:
        async with open_storage(url, cluster="c"):
            pass
    assert "\n" not in str(refused.value)
    assert "sesame" not in "".join(traceback.format_exception(refused.value, limit=0))
    return str(refused.value)


def environment_without_yields(folder):
    """Return an environment in which ``sched_yield`` does nothing; None without Linux or a compiler.

    The debug builds of conda-forge call it very often, and each call can give a whole time slice to another worker of
    pytest. A save of 100 records then takes longer than a statement may.
    """
    if sys.platform != "linux" or (compiler := shutil.which("cc")) is None:
        return None
    library = folder / "no_yield.so"
    source = b"int sched_yield(void) { return 0; }"
    subprocess.run([compiler, "-shared", "-fPIC", "-o", library, "-x", "c", "-"], input=source, check=True)
    return {**os.environ, "LD_PRELOAD": str(library)}


class MongoServers:
    """The members of the set ``a`` are named a0, a1 and so on. The others are config0 and router."""

    def __init__(self, folder, environment):
        self.folder = folder
        self._environment = environment
        self.ports = {}
        self._commands = {}
        self._processes = {}
        self._clients = {}
        self._login = {}
        self._numbers = itertools.count()

    def add(self, name, *options):
        """Start one server, and return its address."""
        port = self.ports[name] = free_port()
        command = ["--port", str(port), "--bind_ip", "127.0.0.1", "--nounixsocket", "--quiet", *map(str, options)]
        command += ["--setParameter=diagnosticDataCollectionEnabled=false", "--setParameter=enableTestCommands=1"]
        if name == "router":
            self._commands[name] = ["mongos", *command]
        else:
            (data := self.folder / name).mkdir()
            self._commands[name] = ["mongod", *command, f"--dbpath={data}", "--wiredTigerCacheSizeGB=0.25"]
        self.start(name)
        return f"127.0.0.1:{port}"

    def add_set(self, name, *options, members=1):
        return [self.add(f"{name}{one}", "--replSet", name, "--oplogSize=200", *options) for one in range(members)]

    def initiate(self, name, hosts, **config):
        """Make a replica set of running servers, with the first as its primary."""
        for number in range(len(hosts)):
            self.command(f"{name}{number}", "ping")
        members = [{"_id": number, "host": host} for number, host in enumerate(hosts)]
        self.command(f"{name}0", "replSetInitiate", {"_id": name, "members": members, **config})
        if len(hosts) > 1:  # it would wait for its election timeout
            wait_for(lambda: self.command(f"{name}0", "replSetStepUp"))
        self.primary(name)

    def start_sharded(self, members=(1, 1), *, with_users=False):
        """Start a router and the shards a, b and so on, with so many ``members``."""
        options = []
        if with_users:
            (key := self.folder / "key").write_text("sharedsecret")
            key.chmod(0o600)
            options = [f"--keyFile={key}"]
        shards = {
            name: self.add_set(name, "--shardsvr", *options, members=size)
            for name, size in zip("abde", members, strict=False)
        }
        sets = {"config": self.add_set("config", "--configsvr", *options), **shards}
        with ThreadPoolExecutor() as threads:
            list(threads.map(self.initiate, sets, sets.values()))
        self.add("router", f"--configdb=config/{sets['config'][0]}", *options)
        if with_users:
            self.command("router", "createUser", "root", pwd=PASSWORD, roles=["root"])
            self._clients.pop("router").close()
            self._login["router"] = {"username": "root", "password": PASSWORD}
        for name, hosts in shards.items():
            self.command("router", "addShard", f"{name}/{','.join(hosts)}", name=name)

    def url(self, database="shop", *, at="router", login=""):
        return f"mongodb://{login and f'{login}@'}127.0.0.1:{self.ports[at]}/{database}"

    def new_database(self):
        return f"test{next(self._numbers)}"

    def client(self, server="router"):
        if server not in self._clients:
            options = {"directConnection": True, "serverSelectionTimeoutMS": 120_000, **self._login.get(server, {})}
            self._clients[server] = pymongo.MongoClient("127.0.0.1", self.ports[server], **options)
        return self._clients[server]

    def command(self, server, /, *command, **fields):
        return self.client(server).admin.command(*command, **fields)

    def primary(self, name):
        """Wait until a member of a set takes writes, and return it."""

        def is_primary(member):
            with contextlib.suppress(PyMongoError), pymongo.timeout(1):
                return self.command(member, "hello")["isWritablePrimary"]

        return wait_for(lambda: next((one for one in self.ports if one[:-1] == name and is_primary(one)), None))

    def start(self, server):
        with (self.folder / f"{server}.log").open("a") as log:
            command = self._commands[server]
            self._processes[server] = subprocess.Popen(command, stdout=log, stderr=log, env=self._environment)

    def kill(self, server):
        self._processes[server].kill()
        self._processes[server].wait()

    @contextlib.contextmanager
    def killed(self, server):
        self.kill(server)
        try:
            yield
        finally:
            self.start(server)

    @contextlib.contextmanager
    def paused(self, server):
        """Stop a server, as if its machine were lost: it does not answer, and closes no connection."""
        self._processes[server].send_signal(signal.SIGSTOP)
        os.waitpid(self._processes[server].pid, os.WUNTRACED)  # on a busy machine, its other threads still answer
        try:
            yield
        finally:
            self._processes[server].send_signal(signal.SIGCONT)

    @contextlib.contextmanager
    def failing(self, server, command, **how):
        """Let a server answer a command wrongly, through the fail point that it has for the tests of drivers."""
        self.command(
            server, "configureFailPoint", "failCommand", mode="alwaysOn", data={"failCommands": [command], **how}
        )
        try:
            yield
        finally:
            self.command(server, "configureFailPoint", "failCommand", mode="off")

    def writes(self, server):
        """Return the number of writes of rows and records in the oplog of a server."""
        return self.client(server).local["oplog.rs"].count_documents({"ns": {"$regex": r"\.swimring_states$"}})

    def processor_time(self, server):
        fields = Path(f"/proc/{self._processes[server].pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def stop(self):
        for client in self._clients.values():
            with pymongo.timeout(1):
                client.close()
        for server in self._processes:
            self.kill(server)


@contextlib.contextmanager
def run_mongodb(*, may_yield=False):
    """Yield a `MongoServers` without servers, and end those that it has started."""
    with tempfile.TemporaryDirectory(prefix="mongodb-") as folder:
        servers = MongoServers(Path(folder), None if may_yield else environment_without_yields(Path(folder)))
        try:
            yield servers
        finally:
            servers.stop()
