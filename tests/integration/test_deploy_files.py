"""The commands in the first lines of examples/deploy, with processes in the place of containers.

Arguments and variables come from the files. Only hosts, ports and paths are replaced by those of this machine.
"""

import json
import re
import shlex
import signal
import sys
from contextlib import AsyncExitStack

import trio
import yaml

from swimring import issue_certificate
from tests.house.test_deploy import COMPOSE, CONTAINER, DEPLOY, DOCKERFILE, PODS, ROOT
from tests.support.suite.hanging import HANGS
from tests.support.system.free_ports import free_port
from tests.support.system.processes import environment, started, swimring

SECRET = "ab" * 32


def commands_in(file):
    return re.findall(r"(?m)^#   (.*)$", (DEPLOY / file).read_text())


def on_loopback(address, everyone):
    return {
        "SWIMRING_LISTEN": address,
        "SWIMRING_ADVERTISE": "127.0.0.1",
        "SWIMRING_JOIN": ",".join(everyone),
        "SWIMRING_ADMIN": "off",
    }


async def test_the_curl_of_the_compose_file_gets_a_price():
    (curl,) = [command for command in commands_in("compose.yaml") if command.startswith("curl")]
    assert f"$ {curl}\n" in (ROOT / "docs/howto/compose-kubernetes-systemd.md").read_text()
    addresses = {name: f"127.0.0.1:{free_port()}" for name in ("n1", "n2", "n3")}
    arguments = json.loads(re.search(r"(?m)^CMD (.*)", DOCKERFILE)[1])
    ours = environment() | {"SWIMRING_SECRET": SECRET, "TICKER_NODES": " ".join(addresses.values())}
    port = str(free_port())
    async with AsyncExitStack() as stack:
        stack.enter_context(trio.fail_after(HANGS))
        nodes = []
        for name, address in addresses.items():
            environ = COMPOSE["services"][name]["environment"] | ours | on_loopback(address, addresses.values())
            nodes.append(await stack.enter_async_context(started(*arguments, cwd=ROOT, environ=environ)))
        for node in nodes:
            await node.wait_address()
        gateway = COMPOSE["services"]["gateway"]
        assert gateway["environment"].keys() <= ours.keys()
        words = [{"0.0.0.0": "127.0.0.1", "8000": port}.get(word, word) for word in gateway["entrypoint"]]
        server = await stack.enter_async_context(
            started(*words, command=[sys.executable, "-m"], cwd=ROOT, environ=ours)
        )
        await server.wait_said("Uvicorn running")
        done = await trio.run_process([*shlex.split(curl.replace("8000", port)), "-fsS"], capture_stdout=True)
    assert json.loads(done.stdout)["symbol"] == "ACME"


class StatefulSet:
    """Does to processes what the commands of kubectl do to the pods of kubernetes.yaml."""

    def __init__(self, stack, folder):
        self._stack = stack
        self._folder = folder
        self._variables = {one["name"]: one["value"] for one in CONTAINER["env"] if "value" in one}
        self._files = {}
        self._mount("/run/secrets/ring/ring.secret", SECRET)
        self._mount("/run/secrets/storage/url", str(folder / "ticker.sqlite"))
        self._pods = []
        self.addresses = [f"127.0.0.1:{free_port()}" for _ in range(PODS["spec"]["replicas"])]

    def _mount(self, path, text):
        file = self._files[path] = self._folder / path.rpartition("/")[2]
        file.touch(mode=0o600)
        file.write_text(text)

    async def _start(self, number):
        environ = {name: str(self._files.get(value, value)) for name, value in self._variables.items()}
        environ |= on_loopback(self.addresses[number], self.addresses) | {"SWIMRING_NAME": f"ticker-{number}"}
        pod = started(*CONTAINER["args"], cwd=ROOT, environ=environment() | environ)
        return await self._stack.enter_async_context(pod)

    async def kubectl(self, command):
        match shlex.split(command.replace("--replicas=", ""))[1:]:
            case ["apply", "-f", file]:
                *_, certificate, config = yaml.safe_load_all((DEPLOY / file).read_text())
                self._mount("/etc/swimring/access.toml", config["data"]["access.toml"])
                issued = self.issue(certificate["metadata"]["name"])
                for name, path in {"tls.crt": issued.cert, "tls.key": issued.key, "ca.crt": issued.ca}.items():
                    self._files[f"/run/secrets/tls/{name}"] = path
            case ["scale", "statefulset", "ticker", "0"]:
                for pod in self._pods:
                    pod.signal(signal.SIGTERM)
            case ["wait", "--for=delete", "pod", "--selector=app=ticker", _]:
                while self._pods:
                    await self._pods.pop().wait_ended()
            case ["scale", "statefulset", "ticker", count]:
                self._pods += [await self._start(number) for number in range(len(self._pods), int(count))]
                for pod in self._pods:
                    await pod.wait_address()
            case ["patch", "statefulset", "ticker", "--patch-file", file]:
                (container,) = yaml.safe_load((DEPLOY / file).read_text())["spec"]["template"]["spec"]["containers"]
                self._variables |= {one["name"]: one["value"] for one in container["env"]}
                for number in reversed(range(len(self._pods))):  # a rolling update
                    self._pods[number].signal(signal.SIGTERM)
                    await self._pods[number].wait_ended()
                    self._pods[number] = await self._start(number)
                    await self._pods[number].wait_address()
            case _:
                raise AssertionError(f"this test cannot follow: {command}")

    def issue(self, identity):
        return issue_certificate(identity, access=self._folder / "access.toml", folder=self._folder / "certificates")


async def test_after_the_steps_for_cert_manager_each_pod_enforces_the_access_file(tmp_path):
    async with AsyncExitStack() as stack:
        stack.enter_context(trio.fail_after(HANGS))
        pods = StatefulSet(stack, tmp_path)
        for command in ["kubectl scale statefulset ticker --replicas=3", *commands_in("cert-manager.yaml")]:
            await pods.kubectl(command)
        tls = pods.issue("gateway")
        options = [f"--tls-{name}={getattr(tls, name)}" for name in ("cert", "key", "ca", "access")]
        for number, address in enumerate(pods.addresses):
            status, _, err = await swimring("call", "ticker", "price", "--key", "ACME", "--join", address, *options)
            assert status == 0, err
            status, _, err = await swimring("cordon", f"ticker-{number}", "--join", address, *options)
            assert status == 1
            assert "gateway" in err
