"""Start swimring's processes as forks of one that has made the imports, which take nine tenths of a start.

Within `forking`, `subprocess.Popen` and so Trio hand the commands of `_PROGRAMS` to that server. The result is a child
of the caller with the given arguments, variables, folder and descriptors, so signals, the exit status and the count of
processor time are as usual. It differs from a new interpreter in its modules, in the seed of `hash`, which all forks
share, and in its ``cmdline`` and ``environ`` under /proc. After ``ip netns exec``, it has that network, but the
caller's /sys and /etc.

A command gets a new interpreter if that would import other files or begin with other settings, if the system is not
Linux, or if the variable ``NEW_INTERPRETERS`` is set.

This file is also the server's program, so it imports nothing of the tests.
"""

import atexit
import ctypes
import gc
import inspect
import io
import json
import os
import re
import runpy
import shlex
import signal
import socket
import subprocess
import sys
import sysconfig
import threading
from contextlib import contextmanager
from importlib import import_module
from importlib.machinery import PathFinder
from pathlib import Path
from typing import NamedTuple

import trio

if sys.platform != "win32":
    import fcntl
    import resource
    import termios

_SCRIPT = str(Path(sysconfig.get_path("scripts"), "swimring"))
_PROGRAMS = re.compile(
    rf"-m (swimring|examples|benchmarks\.chaos|hypercorn|uvicorn)\b|(\S*/)?examples/|{re.escape(_SCRIPT)}"
)
"""How the arguments of Python begin."""
_SUPERVISORS = re.compile(r"dev|bench|--workers|benchmarks\.chaos|examples\.shop|.*/examples/mesh")
"""Arguments of commands that start nodes. Such a command gets a server of its own."""
_LOADED = (
    "cli.app", "cli.cluster.call", "cli.cluster.doctor", "cli.cluster.members", "cli.cluster.operate",
    "cli.cluster.ring", "cli.cluster.schema", "cli.cluster.secret_keys", "cli.cluster.tail", "cli.cluster.trace",
    "cli.cluster.watch", "cli.data.state", "cli.data.workflows", "cli.running.config", "cli.running.dev",
    "cli.running.run", "cli.usage_errors", "admin.http.server", "client.event_loop", "client.on_asyncio",
    "observe.metrics",
)  # fmt: skip
_READ_AT_START = re.compile(r"PYTHON(?!PATH|UNBUFFERED|BREAKPOINT)|LANG|LC_|LD_|TZ$")
_PR_SET_CHILD_SUBREAPER = 36
_MOST_DESCRIPTORS = 64

_execute_child = subprocess.Popen._execute_child


class _Request(NamedTuple):
    arguments: list[str]
    variables: dict[str, str]
    folder: str
    network: str
    """The file of the network namespace."""
    numbers: list[int]
    """The number that each of the sent descriptors gets."""
    file_limit: tuple[int, int]
    ignored_signals: list[int]
    process_group: int
    """Negative for that of the caller."""
    has_session: bool
    has_terminal: bool


# ------------------------------------------------------------------------------------------------------- the caller


@contextmanager
def forking(*, enabled=True):
    """Let `subprocess.Popen` use the server within the block, or keep it from that."""
    before = subprocess.Popen._execute_child
    subprocess.Popen._execute_child = _fork_or_execute if enabled else _execute_child
    try:
        yield
    finally:
        subprocess.Popen._execute_child = before


async def run_forked(arguments, environ):
    """Run one command of ``swimring``, also outside `forking`; return its exit status, stdout and stderr."""
    streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with forking():
        process = subprocess.Popen([sys.executable, "-m", "swimring", *arguments], env=environ, **streams)  # noqa: ASYNC220
    try:
        out, err = await trio.to_thread.run_sync(process.communicate, abandon_on_cancel=True)
    finally:
        process.kill()
    return process.returncode, out.decode(), err.decode()


def without_shell(line):
    """Return the words of a line that only runs ``swimring``, which can then be forked; None if it needs a shell."""
    is_plain = re.fullmatch(r"""swimring ([\w ./:=,@-]|'[^']*')*""", line)
    return [_SCRIPT, *shlex.split(line)[1:]] if is_plain else None


def take_terminal():
    """Make stdin the controlling terminal. This is the only ``preexec_fn`` that the server knows."""
    fcntl.ioctl(0, termios.TIOCSCTTY, 0)


def _fork_or_execute(process, *positional):
    options = inspect.signature(_execute_child).bind(process, *positional).arguments
    request = _request_for(options)
    if request is not None:
        streams = options["p2cread"], options["c2pwrite"], options["errwrite"]
        standard = [number if given < 0 else given for number, given in enumerate(streams)]
        process.pid = _server.fork(request, [*standard, *options["pass_fds"]])
    if process.pid is None:
        _execute_child(process, *positional)
        return
    process._child_created = True
    pipes = "p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite"
    process._close_pipe_fds(*(options[name] for name in pipes))


def _request_for(options):
    """Return None for a command that is not forked."""
    if sys.platform != "linux" or os.environ.get("NEW_INTERPRETERS") or not isinstance(options["args"], list | tuple):
        return None
    if options["shell"] or options["uid"] is not None or options["preexec_fn"] not in (None, take_terminal):
        return None
    network, command = _split_network([os.fsdecode(word) for word in options["args"]])
    python, *arguments = [sys.executable, *command] if command[0] == _SCRIPT else command
    if python != sys.executable or not _PROGRAMS.match(" ".join(arguments)):
        return None
    variables = os.environ if options["env"] is None else options["env"]
    return _Request(
        arguments,
        variables={name: os.fsdecode(value) for name, value in variables.items()},
        folder=str(Path(options["cwd"] or ".").resolve(strict=True)),
        network=network,
        numbers=[0, 1, 2, *options["pass_fds"]],
        file_limit=resource.getrlimit(resource.RLIMIT_NOFILE),
        ignored_signals=[one for one in signal.Signals if signal.getsignal(one) is signal.SIG_IGN],
        process_group=options["process_group"],
        has_session=options["start_new_session"],
        has_terminal=options["preexec_fn"] is take_terminal,
    )


def _split_network(command):
    match command:
        case ["ip", "netns", "exec", name, *rest]:
            return f"/run/netns/{name}", rest
        case ["nsenter", "--target", pid, "--net", *rest]:
            return f"/proc/{pid}/ns/net", rest
    return f"/proc/{os.getpid()}/ns/net", command


class _Server:
    """The link to the server, which starts at the first request, and ends when the link closes."""

    def __init__(self):
        self.link = None
        self._lock = threading.Lock()  # Trio starts processes in threads
        self._variables = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}

    def fork(self, request, descriptors):
        """Return the id of the new child; None if it needs a new interpreter."""
        ours, theirs = socket.socketpair()
        with self._lock, ours, theirs, ours.makefile("rb") as answers:
            self.link = self.link or self._start()
            with _adopting_orphans():
                socket.send_fds(self.link, [b"!"], [theirs.fileno(), *descriptors])
                theirs.close()
                ours.sendall(json.dumps(request).encode() + b"\n")
                answer = answers.readline()
        assert answer, f"the fork server could not start {request.arguments}"
        return json.loads(answer)

    def _start(self):
        ours, theirs = socket.socketpair()
        with theirs:
            command = [sys.executable, "-P", __file__]
            process = subprocess.Popen(command, stdin=theirs, stdout=subprocess.DEVNULL, env=self._variables, cwd="/")
        atexit.register(process.wait)
        atexit.register(process.kill)
        atexit.register(ours.close)
        assert ours.recv(1), "the fork server has not started"
        return ours


_server = _Server()


@contextmanager
def _adopting_orphans():
    _call_libc("prctl", _PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    try:
        yield
    finally:
        _call_libc("prctl", _PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


def _call_libc(name, *arguments):
    if getattr(ctypes.CDLL(None, use_errno=True), name)(*map(ctypes.c_long, arguments)) != 0:
        raise OSError(ctypes.get_errno(), f"{name}: {os.strerror(ctypes.get_errno())}")


# ------------------------------------------------------------------------------------------------------- the server


def _main():
    atexit.register(_keep_modules)  # the first one runs last
    for name in _LOADED:
        import_module(f"swimring.{name}")
    import_module("anyio._backends._asyncio")
    gc.freeze()  # or each fork would copy the pages that its collector visits
    libraries = sys.path.copy()
    os.write(0, b"!")
    request = _serve(libraries)
    while any(map(_SUPERVISORS.fullmatch, request.arguments)) and _fork_own_server(request):
        request = _serve(libraries)
    _open_standard_streams()
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    with forking(enabled=_server.link is not None):
        _run(request.arguments)


def _serve(libraries):
    """Fork for each request on stdin. This returns only in the forks, each with its request."""
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # those for the caller's process group
    while True:
        with socket.socket(fileno=os.dup(0)) as link:
            _, received, _, _ = socket.recv_fds(link, 1, _MOST_DESCRIPTORS)
        if not received:
            os._exit(0)
        caller, *descriptors = received
        with open(caller, closefd=False) as lines:
            request = _Request(*json.loads(lines.readline()))
        path = _module_path(request, libraries)
        if _settings_in(request.variables) != _settings_in(os.environ) or _finds_other_modules(path, libraries):
            os.write(caller, b"null\n")
        elif _fork_orphan():
            _enter(request, path)
            os.write(caller, b"%d\n" % os.getpid())
            os.close(caller)
            _renumber(descriptors, request.numbers)
            if request.has_terminal:
                take_terminal()
            return request
        for descriptor in received:
            os.close(descriptor)


def _module_path(request, libraries):
    program = Path(request.folder, request.arguments[0])  # for -m, its parent is the working folder
    first = program if program.is_dir() else program.parent
    given = filter(None, request.variables.get("PYTHONPATH", "").split(os.pathsep))
    return list(dict.fromkeys(str(Path(request.folder, folder)) for folder in (first, *given, *libraries)))


def _settings_in(variables):
    return {name: value for name, value in variables.items() if value and _READ_AT_START.match(name)}


def _finds_other_modules(path, libraries):
    """Return whether ``path`` has another file for a loaded module, as with an old release or an imitated system."""

    def origin(name, folders):
        return getattr(PathFinder.find_spec(name, folders), "origin", None)

    PathFinder.invalidate_caches()
    names = {file.stem for folder in set(path) - set(libraries) for file in Path(folder).glob("*")}
    loaded = {*sys.modules, "sitecustomize"} - {"__main__"}
    return any(origin(name, path) != origin(name, libraries) for name in names & loaded)


def _fork_orphan():
    """Fork twice, and end the process between. Return True in the orphan, once the caller has adopted it."""
    adopted, announce = os.pipe()
    between = os.fork()
    if between:
        os.waitpid(between, 0)
    elif os.fork():
        os._exit(0)
    os.close(announce)
    os.read(adopted, 1)
    os.close(adopted)
    return not between


def _fork_own_server(request):
    """Give this process a server, since it can adopt only its descendants. Return True in that server."""
    ours, theirs = socket.socketpair()
    with theirs:
        if os.fork():
            _server.link = ours
            atexit.register(ours.close)
            return False
        ours.close()
        for number in request.numbers[3:]:
            os.close(number)
        _renumber([theirs.detach(), os.open(os.devnull, os.O_WRONLY), os.open(os.devnull, os.O_WRONLY)], [0, 1, 2])
    return True


# --------------------------------------------------------------------------------------------------------- the fork


def _enter(request, path):
    if not Path(request.network).samefile("/proc/self/ns/net"):
        with Path(request.network).open("rb") as network:
            _call_libc("setns", network.fileno(), 0)
    if request.has_session:
        os.setsid()
    if request.process_group >= 0:
        os.setpgid(0, request.process_group)
    for number in request.ignored_signals:
        signal.signal(number, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_NOFILE, request.file_limit)
    os.chdir(request.folder)
    os.environ.clear()
    os.environ.update(request.variables)
    sys.path[:] = path
    PathFinder.invalidate_caches()


def _renumber(descriptors, numbers):
    above = [fcntl.fcntl(descriptor, fcntl.F_DUPFD, max(numbers) + 1) for descriptor in descriptors]
    for descriptor in descriptors:
        os.close(descriptor)
    for descriptor, number in zip(above, numbers, strict=True):
        os.dup2(descriptor, number)
        os.close(descriptor)


def _open_standard_streams():
    """Open them as Python does at its start: the server's objects remember what kind of file they had."""
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        old = getattr(sys, name)
        is_direct = name != "stdin" and bool(os.environ.get("PYTHONUNBUFFERED"))
        file = open(number, f"{old.mode}b", buffering=0 if is_direct else -1, closefd=False)  # noqa: SIM115
        getattr(file, "raw", file).name = old.name
        by_line = not is_direct and (name == "stderr" or file.isatty())
        new = io.TextIOWrapper(file, old.encoding, old.errors, "\n", line_buffering=by_line, write_through=is_direct)
        new.mode = old.mode
        setattr(sys, name, new)
        setattr(sys, f"__{name}__", new)


def _keep_modules():
    """Keep Python from freeing the largest packages at the exit, for which a fork would copy most of its pages."""
    for name in list(sys.modules):
        if name.partition(".")[0] in {"swimring", "trio", "anyio", "asyncio", "cyclopts", "rich"}:
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(sys.modules.pop(name)))


def _run(arguments):
    sys.orig_argv = [sys.executable, *arguments]
    match arguments:
        case ["-m", module, *rest]:
            sys.argv[1:] = rest
            runpy.run_module(module, run_name="__main__", alter_sys=True)
        case [script, *rest]:
            sys.argv[1:] = rest
            runpy.run_path(str(Path(script).absolute()), run_name="__main__")


if __name__ == "__main__":
    _main()
