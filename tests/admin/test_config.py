"""Settings from flags, environment and file, and errors in them."""

from __future__ import annotations

import json
import math
import shlex
from typing import TYPE_CHECKING, Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swimring.admin.config import ConfigFile, Kind, Option, Origin, find_file, parse_value, read_file, resolve
from swimring.admin.options.config_sources import OPTIONS, read_run_options
from swimring.errors import ConfigError
from swimring.swim import Profile
from tests.support.system.command_runner import Run, run

if TYPE_CHECKING:
    from pathlib import Path


__all__ = ["run"]

SOME = (
    Option(name="listen"),
    Option(name="log-level"),
    Option(name="weight", kind=Kind.INTEGER),
    Option(name="within", kind=Kind.DURATION),
    Option(name="state-memory", kind=Kind.SIZE),
    Option(name="admin", kind=Kind.OPTIONAL_ADDRESS),
    Option(name="insecure", kind=Kind.BOOLEAN),
    Option(name="join", kind=Kind.TEXTS),
    Option(name="secret", secret=True),
    Option(name="secret-file"),
)
SECRET = "00" * 32


def settled(
    flags: tuple[str, ...] = (), environment: dict[str, str] | None = None, file: dict[str, Any] | None = None
) -> dict[str, tuple[Any, Origin]]:
    settings = None if file is None else ConfigFile(where="swimring.toml", keys=file)
    found = resolve(SOME, flags=flags, environment=environment or {}, file=settings)
    return {name: (setting.value, setting.origin) for name, setting in found.items()}


@pytest.mark.parametrize(
    ("flags", "environment", "file", "found"),
    [
        ((), {}, None, {}),
        ((), {}, {"weight": 3}, {"weight": (3, Origin.FILE)}),
        ((), {"SWIMRING_WEIGHT": "2"}, {"weight": 3}, {"weight": (2, Origin.ENVIRONMENT)}),
        (("weight",), {"SWIMRING_WEIGHT": "2"}, {"weight": 3}, {}),
        (("weight",), {"SWIMRING_LISTEN": "x"}, {"log-level": "debug"},
         {"listen": ("x", Origin.ENVIRONMENT), "log-level": ("debug", Origin.FILE)}),
        ((), {"SWIMRING_WEIGHT": ""}, {"weight": 3}, {"weight": (3, Origin.FILE)}),
        ((), {"SWIMRING_JOIN": "a:1, b:2,"}, None, {"join": (("a:1", "b:2"), Origin.ENVIRONMENT)}),
        ((), {}, {"join": ["a:1"]}, {"join": (("a:1",), Origin.FILE)}),
        ((), {"SWIMRING_INSECURE": "Yes"}, {"within": 3}, {"insecure": (True, Origin.ENVIRONMENT),
                                                          "within": (3, Origin.FILE)}),
        ((), {"SWIMRING_SECRET": "k"}, {"secret-file": "f"}, {"secret": ("k", Origin.ENVIRONMENT)}),
        (("secret-file",), {"SWIMRING_SECRET": "k"}, {"secret-file": "f"}, {}),
        ((), {"SWIMRING_SECRET_FILE": "e"}, {"secret-file": "f"}, {"secret-file": ("e", Origin.ENVIRONMENT)}),
        ((), {"SWIMRING_CONFIG": "x", "OTHER": "y"}, {}, {}),
        ((), {}, {"log_level": "debug"}, {"log-level": ("debug", Origin.FILE)}),
        ((), {"SWIMRING_LOG_LEVEL": "debug\n"}, {}, {"log-level": ("debug", Origin.ENVIRONMENT)}),
        ((), {"SWIMRING_INSECURE": '"true"'}, {}, {"insecure": (True, Origin.ENVIRONMENT)}),
        ((), {"SWIMRING_LOG_LEVEL": '""', "SWIMRING_WEIGHT": " "}, {}, {}),
    ],
)  # fmt: skip
def test_flags_win_over_the_environment_over_the_file(
    flags: tuple[str, ...], environment: dict[str, str], file: dict[str, Any] | None, found: dict[str, Any]
) -> None:
    assert settled(flags, environment, file) == found


@pytest.mark.parametrize(
    ("environment", "file", "message"),
    [
        ({}, {"log-levle": "x"}, "swimring.toml: found 'log-levle'; there is no such setting; the nearest"),
        ({}, {"log_levle": "x"}, "the nearest is log-level"),
        ({}, {"log-level": "x", "log_level": "y"}, "the same setting as log-level: write it once"),
        ({}, {"Weight": 1}, "the nearest is weight"),
        ({"SWIMRING_WIEGHT": "1"}, {}, "and there is no such setting; the nearest is SWIMRING_WEIGHT"),
        *(
            ({f"{mark}SWIMRING_SECRET": SECRET}, {}, "without a byte order mark")
            for mark in ("\ufeff", "\xef\xbb\xbf", "\udcef\udcbb\udcbf", "\udcff\udcfe", " ", "\t")
        ),
        ({"\ufeffSWIMRING_TLS_ACCESS": ""}, {}, "SWIMRING_TLS_ACCESS: found"),
        ({"SWIMRING_WEIGHT": "many"}, {}, "SWIMRING_WEIGHT: found 'many'; it takes a whole number"),
        ({"SWIMRING_INSECURE": "maybe"}, {}, "it takes true or false"),
        ({"SWIMRING_WITHIN": "soon"}, {}, "SWIMRING_WITHIN: found 'soon'; it takes a time, such as 30s"),
        ({"SWIMRING_STATE_MEMORY": "512M"}, {}, "it takes a size, such as 512MiB"),
        ({}, {"within": "soon"}, "within: found 'soon'; in swimring.toml it takes a time, such as 30s"),
        ({}, {"within": True}, "it takes a time, such as 30s"),
        ({}, {"admin": 8079}, "it takes HOST:PORT, off or auto"),
        ({}, {"weight": "3"}, "weight: found '3'; in swimring.toml it takes a whole number"),
        ({}, {"weight": True}, "it takes a whole number"),
        ({}, {"join": "a:1"}, "it takes a list of texts"),
        ({}, {"listen": {"port": 1}}, "it takes a text"),
        ({}, {"secret": SECRET}, "write secret-file = PATH there"),
        ({"SWIMRING_SECRET": SECRET, "SWIMRING_SECRET_FILE": "f"}, {}, "SWIMRING_SECRET and SWIMRING_SECRET_FILE both"),
    ],
)  # fmt: skip
def test_an_unknown_name_or_invalid_value_is_an_error_with_a_hint(
    environment: dict[str, str], file: dict[str, Any], message: str
) -> None:
    with pytest.raises(ConfigError) as wrong:
        settled((), environment, file)
    assert message in str(wrong.value)
    assert SECRET not in str(wrong.value)


@pytest.mark.parametrize("word", ["off", "OFF", "Off", "false", "False", "no", "No", "0", "auto", "Auto", "on", "true"])
def test_a_word_has_one_meaning_in_all_spellings(word: str) -> None:
    meant = "off" if word.lower() in {"off", "false", "no", "0"} else "auto"
    assert settled(environment={"SWIMRING_ADMIN": word}) == {"admin": (meant, Origin.ENVIRONMENT)}
    assert settled(file={"admin": word}) == {"admin": (meant, Origin.FILE)}
    assert settled(file={"admin": meant == "auto"}) == {"admin": (meant, Origin.FILE)}


@pytest.mark.parametrize(
    ("kind", "text", "value"),
    [
        (Kind.DURATION, "30", 30), (Kind.DURATION, "30s", 30), (Kind.DURATION, "30 S", 30),
        (Kind.DURATION, "500ms", 0.5), (Kind.DURATION, "2m", 120), (Kind.DURATION, "1.5h", 5400),
        (Kind.DURATION, "inf", math.inf), (Kind.DURATION, "1e3", 1000), (Kind.DURATION, "-1", -1),
        (Kind.SIZE, "1024", 1024), (Kind.SIZE, "512MiB", 2**29), (Kind.SIZE, "512Mi", 2**29),
        (Kind.SIZE, "1.5gib", 3 * 2**29),
        (Kind.SIZE, "64kB", 64_000), (Kind.SIZE, "10 B", 10), (Kind.SIZE, "9223372036854775807", 2**63 - 1),
        (Kind.SIZE, "0x1b", 27),
    ],
)  # fmt: skip
def test_a_quantity_is_a_number_with_or_without_a_unit(kind: Kind, text: str, value: float) -> None:
    assert parse_value(kind, text, setting="x") == value


@pytest.mark.parametrize("kind", [Kind.DURATION, Kind.SIZE])
@given(text=st.text(alphabet="0123456789.-+e_ xnaifskmgtbh", max_size=8))
def test_a_quantity_is_a_number_or_a_config_error(kind: Kind, text: str) -> None:
    try:
        value = parse_value(kind, text, setting="x")
    except ConfigError:
        return
    assert not math.isnan(value)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("SWIMRING_SERVICE_HOST", "10.0.0.1"),
        ("SWIMRING_SERVICE_PORT", "7979"),
        ("SWIMRING_SERVICE_PORT_GOSSIP", "7979"),
        ("SWIMRING_PORT", "tcp://10.0.0.1:7979"),
        ("SWIMRING_PORT_7979_TCP", "tcp://10.0.0.1:7979"),
        ("SWIMRING_PORT_7979_UDP_ADDR", "10.0.0.1"),
        ("SWIMRING_PORT_7979_SCTP_PORT", "7979"),
        ("SWIMRING_ADMIN_PORT", "tcp://10.0.0.1:8079"),
        ("SWIMRING_ENV_PYTHON_VERSION", "3.12"),
        ("SWIMRING_NAME", "/web/swimring"),
    ],
)
def test_variables_of_kubernetes_and_docker_are_ignored(name: str, text: str) -> None:
    assert settled((), {name: text}) == {}


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
def test_a_settings_file_may_have_the_encodings_of_windows(tmp_path: Path, encoding: str) -> None:
    file = tmp_path / "swimring.toml"
    file.write_bytes("zone = 'Zürich'\r\nweight = 2\r\n".encode(encoding))
    assert read_file(file).keys == {"zone": "Zürich", "weight": 2}
    file.write_bytes("weight = 2\nzone = 'Zürich'\n".encode("latin-1"))
    with pytest.raises(ConfigError, match="line 2'; text in UTF-8"):
        read_file(file)


def test_swimring_toml_precedes_the_table_in_pyproject_toml(tmp_path: Path) -> None:
    assert find_file(tmp_path) is None
    project, own = tmp_path / "pyproject.toml", tmp_path / "swimring.toml"
    project.write_text("[project]\nname = 'x'\n")
    assert find_file(tmp_path) is None
    project.write_text("[tool.swimring]\nweight = 2\n")
    assert find_file(tmp_path) == project
    assert read_file(project).keys == {"weight": 2}
    own.write_text("weight = 3\n")
    assert find_file(tmp_path) == own
    assert read_file(own).keys == {"weight": 3}


def test_options_of_nodes_and_clients_can_be_set_in_file_and_environment() -> None:
    assert {"listen", "join", "log-level", "admin", "tls-cert", "secret", "secret-file", "within"} <= OPTIONS.keys()
    assert OPTIONS["secret"].secret
    assert OPTIONS["weight"].kind is Kind.INTEGER
    assert "config" not in OPTIONS


# ------------------------------------------------------------------------------------------------ as a user types it


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_config_show_prints_the_origin_of_each_value(folder: Path, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    (folder / "swimring.toml").write_text('zone = "east"\nweight = 2\njoin = ["10.0.0.7:7979"]\ninsecure = true\n')
    monkeypatch.setenv("SWIMRING_WEIGHT", "3")
    monkeypatch.setenv("SWIMRING_SECRET", SECRET)
    status, out, err = run("config", "show", "--origin", "--json", "--name", "a")
    assert (status, err) == (0, "")
    settings = json.loads(out)
    assert settings["name"] == {"value": "a", "origin": "flag", "place": "--name"}
    assert settings["weight"] == {"value": 3, "origin": "environment", "place": "SWIMRING_WEIGHT"}
    assert settings["zone"] == {"value": "east", "origin": "file", "place": "swimring.toml"}
    assert settings["join"]["value"] == ["10.0.0.7:7979"]
    assert settings["insecure"]["value"] is True
    assert settings["listen"] == {"value": None, "origin": "default", "place": ""}
    assert settings["secret"] == {"value": "(secret)", "origin": "environment", "place": "SWIMRING_SECRET"}
    assert SECRET not in out
    status, out, _ = run("config", "show")
    assert status == 0
    assert any(line.split() == ["zone", "east"] for line in out.splitlines())
    assert "(secret)" in out
    assert SECRET not in out


def test_config_check_reports_the_first_wrong_setting(folder: Path, run: Run) -> None:
    file = folder / "swimring.toml"
    file.write_text('listen = "127.0.0.1:0"\n')
    assert run("config", "check") == (0, "good: 1 settings given, the rest are defaults; file: swimring.toml\n", "")
    file.write_text('listen = "0.0.0.0:7979"\n')
    status, out, err = run("config", "check")
    assert (status, out) == (2, "")
    assert "--secret-file" in err
    file.write_text('log-level = "loud"\n')
    assert "use one of: debug, info" in run("config", "check")[2]
    file.write_text('admin = "here:there"\n')
    assert "admin" in run("config", "check")[2]
    file.write_text("workers = 0\n")
    assert "from 1 to 64" in run("config", "check")[2]
    file.write_text("weight =\n")
    assert "a file in TOML" in run("config", "check")[2]
    assert "no such file" in run("config", "check", "--config", "nowhere.toml")[2]


def test_a_port_or_a_name_may_be_a_number_in_the_file(folder: Path, run: Run) -> None:
    (folder / "swimring.toml").write_text("http = 8000\ndns = 8600\nzone = 1\n")
    shown = json.loads(run("config", "show", "--json")[1])
    assert (shown["http"], shown["dns"], shown["zone"]) == ("8000", "8600", "1")
    assert run("config", "check", "tests.support.state.order_service:app")[0] == 0


@pytest.mark.parametrize(
    ("file", "storage", "is_refused"),
    [
        ("etc/swimring.toml", "links.sqlite", True),
        ("etc/swimring.toml", "sqlite:///links.sqlite", True),
        ("swimring.toml", "links.sqlite", False),
        ("etc/swimring.toml", "/var/lib/links.sqlite", False),
        ("etc/swimring.toml", "sqlite:////var/lib/links.sqlite", False),
        ("etc/swimring.toml", "~/links.sqlite", False),
        ("etc/swimring.toml", "postgresql://db/links", False),
    ],
)
def test_a_relative_storage_in_a_file_of_another_folder_is_refused(folder, run, file, storage, is_refused):
    (folder / "etc").mkdir()
    (folder / file).write_text(f'storage = "{storage}"')
    status, _, err = run("config", "check", "--config", file)
    assert (bool(status), f"means {folder / 'links.sqlite'}" in err) == (is_refused, is_refused)


@pytest.mark.parametrize(
    "value",
    # systemd makes the last one of `"east" # the second rack`
    ["east  # the second rack", " # set this", "\"east\" # it's Bob's", "east\t#2", "east# the second rack"],
)
def test_a_comment_behind_a_variable_is_refused(value):
    with pytest.raises(ConfigError, match=r"SWIMRING_LISTEN: .* on a line of its own, or quote"):
        settled(environment={"SWIMRING_LISTEN": value})


def test_the_advised_quotes_pass_through_a_shell():
    with pytest.raises(ConfigError) as refusal:
        settled(environment={"SWIMRING_LISTEN": "a #1"})
    [value] = shlex.split(str(refusal.value).partition("as in ")[2])
    assert settled(environment={"SWIMRING_LISTEN": value})["listen"][0] == "a #1"


@pytest.mark.parametrize(
    "value", ['"rack #2"', "postgresql://ada:#1@db/shop", r"host=db password='it\'s #1'", "password=a#  host = db"]
)
def test_a_number_sign_in_quotes_or_within_a_word_is_no_comment(value):
    assert settled(environment={"SWIMRING_LISTEN": value})["listen"][0] == value.strip('"')


def test_the_secret_may_have_the_comments_of_a_secret_file():
    text = f"# rotated in May\n{SECRET}  # primary"
    assert settled(environment={"SWIMRING_SECRET": text})["secret"][0] == text


SPELLINGS = {
    "restart-hold": ("1m", 60),
    "hand-over-within": ("500ms", 0.5),
    "drain-within": ("30s", 30),
    "state-memory": ("512MiB", 2**29),
    "hand-over-bandwidth": ("64MiB", 2**26),
    "admin": ("OFF", "off"),
}


@pytest.mark.parametrize("place", ["flag", "environment", "file"])
def test_durations_sizes_and_words_are_the_same_in_all_places(
    folder: Path, run: Run, monkeypatch: pytest.MonkeyPatch, place: str
) -> None:
    flags = []
    for name, (text, _) in SPELLINGS.items():
        if place == "flag":
            flags += [f"--{name}", text]
        elif place == "environment":
            monkeypatch.setenv(OPTIONS[name].variable, text)
        else:
            with (folder / "swimring.toml").open("a") as file:
                file.write(f'{name} = "{text}"\n')
    status, out, err = run("config", "show", "--json", *flags)
    assert (status, err) == (0, "")
    assert {name: value for name, value in json.loads(out).items() if name in SPELLINGS} == {
        name: value for name, (_, value) in SPELLINGS.items()
    }
    assert run("config", "check", *flags)[0] == 0


def test_the_datagram_budget_that_doctor_advises_changes_the_chosen_profile(folder):
    assert read_run_options(None)[0].settings()["profile"] == Profile.local()
    (folder / "swimring.toml").write_text('profile = "LAN"\ndatagram-budget = 1232')
    profile = read_run_options(None)[0].settings()["profile"]
    assert (profile.name, profile.datagram_budget) == ("lan", 1232)


def test_words_of_settings_may_have_capital_letters(folder: Path, run: Run) -> None:
    (folder / "swimring.toml").write_text(
        'profile = "LAN"\nseal = "Prefer"\nlog-level = "WARN"\nlog-format = "JSON"\njoin = ["Multicast"]\n'
    )
    assert run("config", "check", "--admin", "No")[0] == 0


@pytest.mark.parametrize("command", [["run", "hello:app"], ["members"], ["config", "show"]])
def test_a_command_refuses_unknown_settings(
    folder: Path, run: Run, monkeypatch: pytest.MonkeyPatch, command: list[str]
) -> None:
    monkeypatch.setenv("SWIMRING_LISTENS", "x")
    status, out, err = run(*command)
    assert (status, out) == (2, "")
    assert "the nearest is SWIMRING_LISTEN" in err
    monkeypatch.delenv("SWIMRING_LISTENS")
    (folder / "swimring.toml").write_text("wieght = 1\n")
    assert "the nearest is weight" in run(*command)[2]


def test_a_secret_on_the_command_line_is_refused(folder: Path, run: Run) -> None:
    status, out, err = run("run", "hello:app", "--secret", SECRET)
    assert (status, out) == (2, "")
    assert "SWIMRING_SECRET" in err
    assert SECRET not in err


def test_client_commands_use_the_settings_file_of_nodes(folder: Path, run: Run) -> None:
    (folder / "swimring.toml").write_text('join = ["multicast", "dns+127.0.0.1:1"]\nweight = 4\n')
    status, _, err = run("members")
    assert status == 3
    assert err == "swimring: no node answers at 127.0.0.1:1 (connection refused)\n"


@pytest.mark.parametrize(
    "text", ["join = " + "[" * 5000 + "]" * 5000, "[join" + ".a" * 1500 + "]"], ids=["arrays", "dotted keys"]
)
def test_a_deeply_nested_settings_file_is_refused(tmp_path, text):
    (tmp_path / "swimring.toml").write_text(text)
    with pytest.raises(ConfigError, match="at most 32 levels of nesting"):
        read_file(tmp_path / "swimring.toml")


def test_a_settings_file_of_a_gibibyte_is_refused(tmp_path):
    with (tmp_path / "swimring.toml").open("wb") as file:
        file.truncate(2**30)  # a hole, which takes no space
    with pytest.raises(ConfigError, match="at most 1 MiB"):
        read_file(tmp_path / "swimring.toml")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_command_finds_its_seeds_in_a_file_and_never_searches_instead(folder: Path, run: Run, encoding) -> None:
    (folder / "swimring.toml").write_text('join = ["file:seeds.txt"]\n')
    status, _, err = run("members")
    assert (status, "pass --join HOST:PORT" in err) == (2, True)
    assert "no node answers at 127.0.0.1:1 " in run("members", "--join", "127.0.0.1:1")[2]
    (folder / "seeds.txt").write_bytes("127.0.0.1:2\r\n".encode(encoding))
    assert "no node answers at 127.0.0.1:2 " in run("members")[2]
    assert "127.0.0.1:2" in run("doctor")[1]
    both = run("members", "--join", "127.0.0.1:1", "--join", "file:seeds.txt")[2]
    assert ("127.0.0.1:1 " in both, "127.0.0.1:2 " in both) == (True, True)
