"""The files in examples/deploy agree with the product: settings, ports, paths and durations."""

from __future__ import annotations

import configparser
import os
import re
import shlex
import tomllib
from pathlib import Path
from typing import Any

import pytest
import yaml

from swimring import issue_certificate
from swimring.admin.http import AdminRoutes
from swimring.admin.http.http_types import HttpRequest
from swimring.cli import main
from swimring.node.operations.drain import LONGEST_HAND_OFF
from swimring.node.settings import DEFAULTS
from swimring.swim import Profile

ROOT = Path(__file__).parents[2]
DEPLOY = ROOT / "examples" / "deploy"
COMPOSE = yaml.safe_load((DEPLOY / "compose.yaml").read_text())
HEADLESS, PODS, BUDGET = yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text())
POD = PODS["spec"]["template"]["spec"]
(CONTAINER,) = POD["containers"]
DOCKERFILE = (DEPLOY / "Dockerfile").read_text()
NGINX = (DEPLOY / "nginx.conf").read_text()
LEAVING = LONGEST_HAND_OFF + DEFAULTS["drain_within"] + Profile.lan().leave_propagate
"""Seconds that a node may take from SIGTERM to its end."""


def unit() -> configparser.ConfigParser:
    parser = configparser.ConfigParser(interpolation=None)
    parser.optionxform = str  # type: ignore[assignment,method-assign]
    parser.read_string((DEPLOY / "swimring@.service").read_text())
    return parser


@pytest.fixture
def secret(tmp_path: Path) -> Path:
    file = tmp_path / "ring.secret"
    file.write_text("ab" * 32)
    file.chmod(0o440)  # as Kubernetes and systemd provide it
    return file


def check_settings(*arguments: str, **environ: str) -> None:
    """Have the product check the settings of a node, as `swimring run` would."""
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(ROOT)
        patch.syspath_prepend(ROOT)  # so the folders that the command adds are removed, too
        for name in [name for name in os.environ if name.startswith("SWIMRING_")]:
            patch.delenv(name)
        for name, value in environ.items():
            patch.setenv(name, value)
        with pytest.raises(SystemExit) as ended:
            main(["config", "check", *arguments])
    assert ended.value.code == 0


async def answer_at(path: str) -> int:
    """The status of the admin port at ``path`` while the node starts."""
    return (await AdminRoutes().respond(HttpRequest(method="GET", path=path))).status


@pytest.mark.slow
@pytest.mark.parametrize("name", ["n1", "n2", "n3"])
def test_a_node_of_the_compose_file_has_valid_settings(name: str) -> None:
    service = COMPOSE["services"][name]
    check_settings("examples/ticker.py:app", **service["environment"] | {"SWIMRING_SECRET": "ab" * 32})
    assert service["environment"]["SWIMRING_ADVERTISE"] == name
    assert f"{name}:7979" in service["environment"]["SWIMRING_JOIN"].split(",")
    assert f"{name}:7979" in COMPOSE["services"]["gateway"]["environment"]["TICKER_NODES"].split()


def test_the_compose_file_builds_its_image_once_and_never_pulls_it() -> None:
    ours = [service for service in COMPOSE["services"].values() if service["image"] == "ticker"]
    assert [(service["pull_policy"], "build" in service) for service in ours] == [("build", True)] + 3 * [
        ("never", False)
    ]


@pytest.mark.slow
def test_a_pod_has_valid_settings(secret: Path) -> None:
    environ = {one["name"]: one.get("value", "10.0.0.1") for one in CONTAINER["env"]}
    mount, volume = CONTAINER["volumeMounts"][0], POD["volumes"][0]
    assert environ["SWIMRING_SECRET_FILE"] == f"{mount['mountPath']}/ring.secret"
    assert mount["name"] == volume["name"]
    assert f"secret generic {volume['secret']['secretName']} --from-literal=ring.secret=" in howto()
    assert volume["secret"]["defaultMode"] == 0o440
    mount, volume = CONTAINER["volumeMounts"][1], POD["volumes"][1]
    assert (environ["SWIMRING_STORAGE_FILE"], mount["name"]) == (f"{mount['mountPath']}/url", volume["name"])
    (url,) = re.findall(f"secret generic {volume['secret']['secretName']} --from-literal=url=(.*)", howto())
    secret.with_name("url").write_text(url)
    files = {"SWIMRING_SECRET_FILE": str(secret), "SWIMRING_STORAGE_FILE": str(secret.with_name("url"))}
    check_settings(CONTAINER["args"][1], **environ | files)


def test_the_nodes_of_the_compose_file_have_a_database_that_lasts() -> None:
    database = COMPOSE["services"]["database"]
    user = database["environment"]["POSTGRES_USER"]  # which is also the name of its database
    assert COMPOSE["services"]["n3"]["environment"]["SWIMRING_STORAGE"] == f"postgresql://{user}@database/{user}"
    assert database["volumes"][0].partition(":")[0] in COMPOSE["volumes"]
    assert ",postgres," in DOCKERFILE


def test_pods_find_each_other_before_they_are_ready() -> None:
    environ = {one["name"]: one.get("value") for one in CONTAINER["env"]}
    name = HEADLESS["metadata"]["name"]
    assert environ["SWIMRING_JOIN"] == f"dns+{name}:7979"
    assert PODS["spec"]["serviceName"] == name
    assert HEADLESS["spec"]["clusterIP"] == "None"
    assert HEADLESS["spec"]["publishNotReadyAddresses"]
    assert PODS["spec"]["podManagementPolicy"] == "Parallel"
    assert environ["SWIMRING_CLUSTER"] == "ticker"
    assert PODS["spec"]["replicas"] / 2 < int(environ["SWIMRING_EXPECT"]) <= PODS["spec"]["replicas"]
    labels = PODS["spec"]["template"]["metadata"]["labels"]
    assert labels == HEADLESS["spec"]["selector"] == BUDGET["spec"]["selector"]["matchLabels"]


def test_the_pod_monitor_scrapes_the_admin_port_of_the_pods() -> None:
    monitor = yaml.safe_load((DEPLOY / "pod-monitor.yaml").read_text())["spec"]
    (endpoint,) = monitor["podMetricsEndpoints"]
    assert monitor["selector"] == PODS["spec"]["selector"]
    assert endpoint["port"] == CONTAINER["livenessProbe"]["httpGet"]["port"]


def test_both_protocols_have_their_port() -> None:
    both = {("TCP", 7979), ("UDP", 7979)}
    assert {(port["protocol"], port["port"]) for port in HEADLESS["spec"]["ports"]} == both
    assert {(port["protocol"], port["containerPort"]) for port in CONTAINER["ports"]} == both | {("TCP", 8079)}
    assert "EXPOSE 7979/tcp 7979/udp 8079/tcp" in DOCKERFILE


async def test_probes_ask_for_paths_that_there_are() -> None:
    assert await answer_at(CONTAINER["livenessProbe"]["httpGet"]["path"]) == 200
    assert await answer_at(CONTAINER["readinessProbe"]["httpGet"]["path"]) == 503
    assert "startupProbe" not in CONTAINER
    (path,) = re.findall(r"localhost:8079(/\w+)", " ".join(COMPOSE["services"]["n1"]["healthcheck"]["test"]))
    assert await answer_at(path) == 503


def test_a_node_has_time_to_hand_off_its_keys() -> None:
    grace = [COMPOSE["services"][name]["stop_grace_period"].removesuffix("s") for name in ("n1", "n2", "n3")]
    for seconds in (POD["terminationGracePeriodSeconds"], unit()["Service"]["TimeoutStopSec"], *grace):
        assert int(seconds) >= LEAVING + 5


def test_the_image_has_what_its_commands_need() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    (extras,) = re.findall(r"pip install .*'\.\[(.*)\]'", DOCKERFILE)
    assert set(extras.split(",")) <= project["optional-dependencies"].keys()
    copied = [path for line in re.findall(r"^COPY (.*)", DOCKERFILE, re.M) for path in line.split()[:-1]]
    assert {"examples/ticker.py", "examples/fastapi_gateway.py", project["readme"]} <= set(copied)
    assert [path for path in copied if not (ROOT / path).exists()] == []
    assert 'ENTRYPOINT ["dumb-init", "--single-child", "swimring"]' in DOCKERFILE
    assert re.search("pip install .* dumb-init ", DOCKERFILE)
    assert "swimring" in project["scripts"]
    assert CONTAINER["args"] == yaml.safe_load(DOCKERFILE.partition("\nCMD ")[2])


@pytest.mark.slow
def test_the_unit_runs_a_node_with_valid_settings(secret: Path, tmp_path: Path) -> None:
    service = unit()["Service"]
    command = service["ExecStart"].replace("%i", "n1").replace("%S", str(tmp_path))
    program, run, target, *options = shlex.split(command.replace("/etc/swimring", str(secret.parent)))
    assert (program.rpartition("/")[2], run, target) == ("swimring", "run", "ticker:app")
    check_settings("examples/ticker.py:app", *options)
    assert unit()["Unit"]["StartLimitIntervalSec"] == "0"
    assert service["StateDirectory"] == "swimring/%i"


def test_a_reload_of_the_unit_reads_the_secret_that_its_page_installs() -> None:
    service = unit()["Service"]
    ((group, file),) = re.findall(r"^\$ sudo install -m 640 -g (\S+) -D ring.secret (\S+)$", howto(), re.M)
    assert f"--secret-file {file} " in service["ExecStart"]  # and no copy that systemd has made at the start
    assert service["SupplementaryGroups"] == group
    assert f"groupadd --system {group}" in howto()


@pytest.mark.slow
def test_nginx_passes_on_to_an_admin_port_that_takes_its_name() -> None:
    (options,) = re.findall(r"^# +swimring run ticker:app (.*)", NGINX, re.M)
    check_settings("examples/ticker.py:app", *options.split())
    port, host = re.fullmatch(r"--admin (\S+) --admin-host (\S+)", options).groups()  # type: ignore[union-attr]
    assert f"proxy_pass http://{port};" in NGINX
    assert f"server_name {host};" in NGINX


def howto() -> str:
    return (ROOT / "docs" / "howto" / "compose-kubernetes-systemd.md").read_text()


def test_the_page_names_every_file() -> None:
    files: list[Any] = sorted(path.name for path in DEPLOY.iterdir())
    assert [name for name in files if f"examples/deploy/{name}" not in howto()] == []


@pytest.mark.slow
def test_a_pod_with_the_certificate_of_cert_manager_has_valid_settings(secret: Path, tmp_path: Path) -> None:
    made = list(yaml.safe_load_all((DEPLOY / "cert-manager.yaml").read_text()))
    patch = yaml.safe_load((DEPLOY / "cert-manager-patch.yaml").read_text())["spec"]["template"]["spec"]
    _, authority, issuer, certificate, config = (one.get("spec", one) for one in made)
    (container,), (tls, access) = patch["containers"], patch["volumes"]
    assert issuer["ca"]["secretName"] == authority["secretName"]
    assert certificate["issuerRef"]["name"] == made[2]["metadata"]["name"]
    assert {"server auth", "client auth"} <= set(certificate["usages"])
    assert int(certificate["renewBefore"][:-1]) > int(certificate["duration"][:-1]) / 5, "or nodes would warn"
    assert (container["name"], tls["secret"]["secretName"]) == (CONTAINER["name"], certificate["secretName"])
    assert access["configMap"]["name"] == config["metadata"]["name"]

    (requested := tmp_path / "requested.toml").write_text(f"identities.requested = {certificate['uris']}")
    issued = issue_certificate("requested", access=requested, folder=tmp_path)
    (rules := tmp_path / "access.toml").write_text(config["data"]["access.toml"])
    at = {one["name"]: one["mountPath"] for one in container["volumeMounts"]}
    files = {f"{at['tls']}/tls.crt": issued.cert, f"{at['tls']}/tls.key": issued.key, f"{at['tls']}/ca.crt": issued.ca}
    files[f"{at['access']}/access.toml"] = rules
    environ = {one["name"]: str(files[one["value"]]) for one in container["env"]}
    check_settings(CONTAINER["args"][1], SWIMRING_SECRET_FILE=str(secret), SWIMRING_ENCRYPT="require", **environ)
