"""Errors, arguments and output of the command line."""

from __future__ import annotations

import io
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from rich.console import Console

from swimring.cli.cluster.call import parse_arguments
from swimring.cli.common.output import fit_table, format_duration, print_json, print_table, print_text
from swimring.cli.entrypoint import exit_status
from swimring.cli.running.process_output import ProcessOutput
from swimring.errors import (
    ConfigError,
    ConnectionLost,
    HandlerFailed,
    MissingExtra,
    NameConflict,
    NoSuchHandler,
    NotJoined,
    SwimringError,
    Unreachable,
)
from tests.support.system.command_runner import Run, run

pytestmark = pytest.mark.slow

__all__ = ["run"]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["frob"], "Unknown command"),
        (["members", "--frob"], "Unknown option"),
        (["lookup"], "requires an argument"),
        (["state", "import", "a.jsonl", "b c.jsonl"], "too many arguments: 'b c.jsonl'; see --help"),
        (["lookup", "k", "--replicas", "many"], "Invalid value"),
        (["call", "hello"], "CMD requires an argument"),
        (["call", "hello", "greet", "World"], "write NAME=VALUE"),
        (["call", "hello", "greet", "key=k1"], "--key"),
        (["run", "hello"], "write MODULE:NAME"),
        (["run", "examples/hello.py:app", "--log-level", "loud"], "use one of: debug, info"),
        (["run", "examples/hello.py:app", "--listen", "0.0.0.0:0"], "--insecure"),
        (["run", "examples/hello.py:app", "--listen", "127.0.0.1:http"], "listen"),
        (["run", "examples/hello.py:app", "--profile", "moon"], "local"),
        (["run", "examples/hello.py:app", "--datagram-budget", "1000"], "use 1232 to 1400 bytes"),
        (["run", "examples/hello.py:app", "--hand-over-within", "-1"], "hand_over_within: found -1.0; seconds"),
        (
            ["run", "examples/hello.py:app", "--hand-over-bandwidth", "0"],
            "hand_over_bandwidth: found 0.0; bytes a second",
        ),
        (["run", "examples/hello.py:app", "--drain-within", "-1"], "drain_within: found -1.0; seconds"),
        (["run", "examples/hello.py:app", "--secret-file", "/nowhere/secret"], "no such file"),
        (["run", "examples/hello.py:app", "--seal", "maybe"], "accept, prefer, require"),
        (["members", "--secret-file", "/nowhere/secret"], "no such file"),
        (["run", "examples/hello.py:app", "--listen", "192.0.2.1:0", "--insecure"], "cannot bind 192.0.2.1:0"),
        (
            ["run", "examples/hello.py:app", "--listen", "192.0.2.1:0", "--insecure", "--admin", "127.0.0.1:0"],
            "listen: found '192.0.2.1:0'; cannot bind",
        ),
        (["members", "--within", "0"], "seconds above 0"),
        (["members", "--within", "soon"], "within: found 'soon'; it takes a time, such as 30s"),
        (["trace", "k", "--for", "soon"], "for: found 'soon'; it takes a time, such as 30s"),
        (["top", "--every", "0s"], "seconds above 0"),
        (["bench", "--size", "data=many"], "size: found 'data=many'; write BYTES or NAME=BYTES, such as 1024"),
        (["members", "--cluster", "no spaces"], "cluster"),
    ],
)
def test_wrong_usage_is_one_line_and_status_2(run: Run, arguments: list[str], message: str) -> None:
    status, out, err = run(*arguments)
    assert (status, out) == (2, "")
    assert err.startswith("swimring: ")
    assert message in err
    assert err.count("\n") == 1


def test_an_unusable_state_folder_is_one_line_and_status_1(run: Run) -> None:
    status, out, err = run("run", "examples/hello.py:app", "--state", "README.md")
    assert (status, out) == (1, "")
    assert "swimring-generation: Not a directory" in err


def test_the_error_for_a_missing_node_has_the_reason(run: Run) -> None:
    status, out, err = run("members", "--join", "127.0.0.1:1", "--json")
    assert (status, out) == (3, "")
    assert err == "swimring: no node answers at 127.0.0.1:1 (connection refused)\n"


def test_help_lists_the_commands_in_groups(run: Run) -> None:
    status, out, err = run("--help")
    assert (status, err) == (0, "")
    assert "Usage: swimring" in out


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (ConfigError("x", 1, "2"), 2),
        (MissingExtra("cli", "rich"), 2),
        (NotJoined("nobody"), 3),
        (Unreachable("gone"), 3),
        (NoSuchHandler("none"), 1),
        (ConnectionLost("lost"), 1),
        (HandlerFailed(type_name="ValueError", message="no"), 1),
        (NameConflict("two"), 1),
        (SwimringError("any"), 1),
    ],
)
def test_each_kind_of_error_has_its_exit_status(error: SwimringError, status: int) -> None:
    assert exit_status(error) == status


def test_call_arguments_are_json_if_valid_and_text_otherwise() -> None:
    fields = [
        "name=World",
        "excited=true",
        "n=5",
        "x=1.5",
        "none=null",
        "list=[1, 2]",
        'quoted="5"',
        "empty=",
        "eq=a=b",
    ]
    assert parse_arguments(fields) == {
        "name": "World",
        "excited": True,
        "n": 5,
        "x": 1.5,
        "none": None,
        "list": [1, 2],
        "quoted": "5",
        "empty": "",
        "eq": "a=b",
    }


@pytest.mark.parametrize("fields", [["World"], ["=5"], ["ns=x"], ["cmd=x"], ["key=x"], ["a=1", "a=2"], ["a=\udcff"]])
def test_an_invalid_call_argument_is_a_config_error(fields: list[str]) -> None:
    with pytest.raises(ConfigError):
        parse_arguments(fields)


def test_piped_output_has_no_colours_frames_or_broken_lines(capsys: pytest.CaptureFixture[str]) -> None:
    long = "x" * 300
    print_table(["name", "status"], [[long, "alive"], ["[red]b[/red]", "dead"]], title="cluster hello")
    assert [line.split() for line in capsys.readouterr().out.splitlines()] == [
        ["name", "status"],
        [long, "alive"],
        ["[red]b[/red]", "dead"],
    ]
    print_text(f"[bold]{long}")
    assert capsys.readouterr().out == f"[bold]{long}\n"


def test_control_characters_are_escaped_in_a_terminal(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class Terminal(io.StringIO):
        def isatty(self) -> bool:
            return True

    hostile = "a\x1b]0;title\x07b\x9b2Jc\nd"
    monkeypatch.setattr(sys, "stdout", shown := Terminal())
    print_text(hostile)
    assert shown.getvalue() == "a\\x1b]0;title\\x07b\\x9b2Jc\nd\n"
    monkeypatch.setenv("NO_COLOR", "1")
    monkeypatch.setattr(sys, "stdout", shown := Terminal())
    print_table(["zone"], [[hostile]], title="")
    assert "a\\x1b]0;title\\x07b\\x9b2Jc\\nd" in shown.getvalue()
    monkeypatch.setenv("TERM", "dumb")  # without bold text
    monkeypatch.setattr(sys, "stdout", shown := Terminal())
    print_json({"text": f"{hostile}\u202e"})
    assert shown.getvalue().replace("\n", "").isprintable()
    assert json.loads(shown.getvalue()) == {"text": f"{hostile}\u202e"}


MEMBERS = [
    [f"swimring-{number}.swimring.default.svc", f"10.244.{number}.17:7979", "alive", "hello", "1", "all", "", lag]
    for number, lag in enumerate(("12 ms", "3 ms", "-"))
]


def drawn(rows: list[list[str]], width: int) -> str:
    columns = ("name", "address", "status", "services", "weight", "takes", "zone", "lag")
    console = Console(width=width, file=io.StringIO())
    console.print(fit_table(columns, rows, title="cluster hello", width=width, keep=3))
    assert isinstance(console.file, io.StringIO)
    text = console.file.getvalue()
    assert all(len(line) <= width for line in text.splitlines())
    return text


def test_a_table_leaves_out_equal_columns_before_others_to_show_names_whole() -> None:
    text = drawn(MEMBERS, 80)
    assert all(cell in text for row in MEMBERS for cell in row[:3])
    assert "in all rows: services hello, weight 1, takes all" in " ".join(text.split())
    assert "3 ms" in text
    assert "widen the window to see the column lag" in " ".join(drawn(MEMBERS, 70).split())
    assert "widen" not in drawn(MEMBERS, 140)
    assert "address" in drawn([], 60)


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (None, "-"), (0.0, "0 ms"), (1e-8, "0 ms"), (0.000012, "0.012 ms"), (0.25, "250 ms"), (0.9996, "1 s"),
        (1.54, "1.54 s"), (25.0, "25 s"), (4000.0, "67 min"),
    ],
)  # fmt: skip
def test_a_duration_has_a_fitting_unit_and_no_exponent(seconds: float | None, text: str) -> None:
    assert format_duration(seconds) == text


def test_a_column_without_a_name_is_not_moved_to_the_caption() -> None:
    table = fit_table(("node", "weight", ""), [("n1", "1", "████")], title="", width=10, keep=1)
    assert str(table.caption) == "in all rows: weight 1"


def test_a_pipe_gets_text_unchanged_and_cells_on_one_line(capsys: pytest.CaptureFixture[str]) -> None:
    print_text("\x1b[31mred\x1b[0m")
    assert capsys.readouterr().out == "\x1b[31mred\x1b[0m\n"
    print_table(["zone"], [["east\nwest"]], title="")
    assert [line.strip() for line in capsys.readouterr().out.splitlines()] == ["zone", "east\\nwest"]


def test_output_of_node_processes_keeps_its_colours_and_no_other_escape_sequence(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(sys, "stdout", shown := io.StringIO())
    ProcessOutput(label_width=2).print_line("n1", "\x1b[31mred\x1b[0m \x1b[2J\x1b]0;title\x07")
    assert "\x1b[31mred\x1b[0m" in shown.getvalue()
    assert "\\x1b[2J\\x1b]0;title\\x07" in shown.getvalue()


def test_logs_of_workers_stay_json_in_a_pipe(capsys: pytest.CaptureFixture[str]) -> None:
    output = ProcessOutput(label_width=2)
    for line in ('{"level": "info", "msg": "Zo\\u00eb \\u001b"}\n', "{'printed': 1}\n", "[1]\n"):
        output.print_line("1", line)
    record, *others = capsys.readouterr().out.splitlines()
    assert json.loads(record) == {"level": "info", "msg": "Zoë \x1b", "worker": "1"}
    assert others == ["1  | {'printed': 1}", "1  | [1]"]


def test_control_characters_in_errors_are_escaped(run: Run) -> None:
    status, out, err = run("fr\x1b[2Job")
    assert (status, out) == (2, "")
    assert "fr\\x1b[2Job" in err
    assert "\x1b" not in err


def test_every_value_can_be_printed_as_json(capsys: pytest.CaptureFixture[str]) -> None:
    print_json({"b": b"\x00\xff", b"k": {3, 1}, "inf": float("inf"), "n": None, "l": [1, (2, "ü")]})
    assert capsys.readouterr().out == '{"b": "00ff", "6b": [1, 3], "inf": null, "n": null, "l": [1, [2, "ü"]]}\n'


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "command"),
    [
        ("cyclopts", ["members"]),
        ("rich", ["top"]),
        ("anyio", ["members"]),
        ("watchfiles", ["dev", "examples/hello.py:app", "--reload"]),
    ],
)
def test_a_missing_extra_is_one_line_that_says_how_to_install_it(module: str, command: list[str]) -> None:
    program = f"import sys; sys.modules[{module!r}] = None; from swimring.cli import main; main({command})"
    done = subprocess.run([sys.executable, "-c", program], check=False, capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (2, "")
    assert "pip install '/path/to/swimring[cli]'" in done.stderr
    assert done.stderr.count("\n") == 1


def test_help_ends_without_a_traceback_when_stdout_is_closed() -> None:
    command = [sys.executable, "-m", "swimring", "--help"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        process.stdout.close()
        assert process.stderr.read() == ""
        assert process.wait() == 1


needs_full_device = pytest.mark.skipif(not Path("/dev/full").exists(), reason="this system has no /dev/full")


def _in_shell(redirection: str, *command: str) -> subprocess.CompletedProcess[str]:
    """Run Python with standard streams that a shell has redirected."""
    arguments = ["sh", "-c", f'exec "$@" {redirection}', "sh", sys.executable, *command]
    return subprocess.run(arguments, capture_output=True, text=True, check=False)


@needs_full_device
def test_output_that_a_full_disk_cuts_off_is_a_failure_of_one_line() -> None:
    done = _in_shell(">/dev/full", "-m", "swimring", "schema", "examples/hello.py:app")
    assert (done.returncode, done.stderr) == (1, "swimring: the output is incomplete: No space left on device\n")


@pytest.mark.slow
@pytest.mark.parametrize("closed", [">&-", "2>&-", "<&- >&- 2>&-"])
def test_a_command_works_with_closed_standard_streams(closed: str) -> None:
    done = _in_shell(closed, "-m", "swimring", "schema", "examples/hello.py:app")
    assert (done.returncode, done.stderr) == (0, "")


def test_an_unbuffered_node_writes_at_once() -> None:
    program = (
        "import os, sys\n"
        "from swimring.cli.standard_streams import drop_unwritable_output\n"
        "with drop_unwritable_output():\n"
        "    print('serves')\n"
        "    print('warns', file=sys.stderr)\n"
        "    os._exit(0)\n"
    )
    done = _in_shell("", "-u", "-c", program)
    assert (done.stdout, done.stderr) == ("serves\n", "warns\n")


@pytest.mark.parametrize("place", [pytest.param("/dev/full", marks=needs_full_device), "&-"])
def test_a_node_goes_on_without_output_that_cannot_be_written(place: str) -> None:
    program = (
        "import os, sys\n"
        "from swimring.cli.standard_streams import drop_unwritable_output, open_missing_streams\n"
        "open_missing_streams()\n"
        "with drop_unwritable_output():\n"
        "    print('serves', flush=True)\n"
        "    print('serves', file=sys.stderr)\n"
        "    sys.exit(0 if os.open(os.devnull, os.O_RDONLY) > 2 else 3)\n"
    )
    assert _in_shell(f">{place} 2>{place}", "-c", program).returncode == 0


@pytest.mark.slow
def test_members_does_not_import_trio() -> None:
    program = (
        "import sys\n"
        "from swimring.cli import main\n"
        "try:\n"
        "    main(['members', '--join', '127.0.0.1:1'])\n"
        "except SystemExit:\n"
        "    print(sorted({'trio', 'trio_util'} & sys.modules.keys()))\n"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout == "[]\n"


@pytest.mark.slow
def test_the_help_of_the_commands_that_only_look_imports_no_client() -> None:
    program = (
        "import contextlib, sys\n"
        "from swimring.cli import main\n"
        "for command in 'members', 'lookup', 'ring', 'tail', 'top':\n"
        "    with contextlib.suppress(SystemExit):\n"
        "        main([command, '--help'])\n"
        "print(sorted({'swimring.client', 'swimring.service', 'swimring.codec'} & sys.modules.keys()))\n"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert (done.stdout.count("Usage"), done.stdout.splitlines()[-1]) == (5, "[]")


def test_schema_shows_what_handlers_take_and_needs_no_node(run: Run) -> None:
    status, shown, _ = run("schema", "examples/hello.py:app")
    assert status == 0
    assert "hello:greet" in shown
    assert "name: string" in shown
    assert "excited?: boolean" in shown
    status, shown, _ = run("schema", "examples/hello.py:app", "--json")
    (document,) = json.loads(shown)
    assert status == 0
    assert document["handlers"][0]["parameters"]["required"] == ["name"]
    assert run("schema", "examples/hello.py:nothing")[0] == 2
    assert "once" in run("schema", "examples/counter.py:app")[1]
    assert "yields" in run("schema", "examples/01_streams.py:app")[1]


@pytest.mark.slow
def test_characters_that_the_locale_lacks_are_escaped(tmp_path: Path) -> None:
    (tmp_path / "swimring.toml").write_text('zone = "Zürich"\n', encoding="utf-8")
    command = [sys.executable, "-m", "swimring", "config", "show"]
    environment = {**os.environ, "PYTHONIOENCODING": "ascii", "PYTHONPATH": os.pathsep.join(sys.path)}
    for options, shown in (([], "Z\\xfcrich"), (["--json"], '"zone": "Z\\u00fcrich"')):
        done = subprocess.run([*command, *options], cwd=tmp_path, env=environment, check=False, capture_output=True)
        assert (done.returncode, done.stderr) == (0, b"")
        assert shown in done.stdout.decode("ascii")


def test_a_key_may_begin_with_a_hyphen(run: Run) -> None:
    for command in (["call", "hello", "greet", "--key", "-x"], ["lookup", "--", "-x"], ["trace", "--", "-x"]):
        status, _, err = run(command[0], "--join", "127.0.0.1:1", *command[1:])
        assert (status, "connection refused" in err) == (3, True)


@pytest.mark.parametrize("option", ["weight", "expect", "tunnels"])
def test_a_fraction_is_not_rounded_to_a_whole_number(run, option):
    status, _, err = run("config", "check", f"--{option}", "0.1")
    assert (status, f"{option}: found '0.1'; it takes a whole number" in err) == (2, True)
    assert run("config", "check", f"--{option}", "1")[0] == 0


@pytest.mark.parametrize(
    ("declaration", "text"),
    [
        ('app.on({"cmd": "pay", "day": date})', "a date does not match"),
        ('app.own_keys(make_dataclass("Post", [("tags", list)]), durable=True, find_by=["tags"])', "tags of type list"),
        ('KeyValue("jobs", create_model("Job", run=ImportString), replicas=1)', "ImportString"),
    ],
    ids=["pattern", "index", "import"],
)
def test_a_check_finds_a_declaration_that_cannot_work(run, tmp_path, request, declaration, text):
    program = tmp_path / f"wrong_{request.node.callspec.id}.py"
    program.write_text(
        "from dataclasses import make_dataclass\nfrom datetime import date\n"
        "from pydantic import ImportString, create_model\n"
        "from swimring import Service\nfrom swimring.recipes import KeyValue\n"
        f"app = Service('shop')\n{declaration}\n"
    )
    status, _, err = run("config", "check", f"{program}:app")
    assert (status, text in " ".join(err.split())) == (2, True)


@pytest.mark.parametrize(("guards", "expected"), [("[]", 2), ("[Depends(signed_in)]", 0)], ids=["open", "guarded"])
def test_a_check_finds_a_route_without_its_sign_in(run, tmp_path, request, guards, expected):
    program = tmp_path / f"site_{request.node.callspec.id}.py"
    program.write_text(
        "from fastapi import Depends, FastAPI\nfrom swimring import asgi\nfrom swimring.recipes import Presence\n"
        "app, web = Presence('room', str), FastAPI()\n"
        "def signed_in(): ...\n"
        f"web.include_router(asgi.routes(app, given={{'name': signed_in}}, any_key=True), dependencies={guards})\n"
    )
    status, _, err = run("config", "check", f"{program}:app", "--http", "8000", "--web", f"{program}:web")
    assert (status, "/room/people" in err) == (expected, expected == 2)


def test_an_empty_variable_does_not_open_all_handlers_to_the_web(run, monkeypatch):
    monkeypatch.setenv("SWIMRING_WEB", "")
    status, _, err = run("config", "check", "--http", "8000")
    assert (status, "SWIMRING_WEB" in err, "unset the variable" in err) == (2, True, True)
    assert run("config", "check")[0] == 0
    monkeypatch.delenv("SWIMRING_WEB")
    assert run("config", "check", "--http", "8000")[0] == 0
