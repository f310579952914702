"""A PostgreSQL server of the tests' own, in a temporary folder. It listens on a Unix socket only."""

import contextlib
import itertools
import os
import shutil
import signal
import subprocess
import tempfile
from pathlib import Path

import psycopg

NO_SERVER = "PostgreSQL is not installed: apt-get install postgresql, or put initdb and postgres on the PATH"
PASSWORD = "open-sesame"
_NOBODY = 65_534


def find_programs():
    """Return the folder of the server's programs, or None. Debian keeps them off the PATH."""
    if initdb := shutil.which("initdb"):
        return Path(initdb).resolve().parent
    found = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"), key=lambda path: float(path.parts[-3]))
    return found[-1].parent if found else None


class PostgresServer:
    """The user ``postgres`` needs no password; all others do."""

    def __init__(self, folder):
        self.folder = folder
        self._programs = find_programs()
        self._numbers = itertools.count()
        self._prefix, self._identity = [], {}
        if os.geteuid() == 0:  # the server refuses to run as root
            try:
                os.chown(folder, _NOBODY, _NOBODY)
                self._identity = {"user": _NOBODY, "group": _NOBODY, "extra_groups": []}
            except OSError:  # the root of a user namespace, which has no other user
                self._prefix = ["unshare", f"--map-user={_NOBODY}", f"--map-group={_NOBODY}"]

    def create(self):
        self._run("initdb", "--username=postgres", "--auth=trust", "--no-sync", "--encoding=UTF8", "--locale=C")
        (self.folder / "data/pg_hba.conf").write_text("local all postgres trust\nlocal all all scram-sha-256\n")
        with (self.folder / "data/postgresql.conf").open("a") as settings:
            settings.write(f"listen_addresses = ''\nport = 5432\nunix_socket_directories = '{self.folder}'\n")

    def start(self):
        self._run("pg_ctl", "start", "--wait", f"--log={self.folder / 'log'}")

    def crash(self):
        """End the server without a checkpoint, so that the next start recovers from its log."""
        self._run("pg_ctl", "stop", "--wait", "--mode=immediate")

    @contextlib.contextmanager
    def paused(self, database):
        """Stop the server processes of all connections to ``database``, which then hang."""
        found = self.execute("SELECT pid FROM pg_stat_activity WHERE datname = %s", [database])
        for (process,) in found:
            os.kill(process, signal.SIGSTOP)
        try:
            yield
        finally:
            for (process,) in found:
                os.kill(process, signal.SIGCONT)

    def url(self, database="postgres", user="postgres"):
        return f"postgresql://{user}@/{database}?host={self.folder}&port=5432"

    def new_database(self):
        name = f"test{next(self._numbers)}"
        self.execute(f"CREATE DATABASE {name}")
        return name

    def execute(self, statement, values=None, *, database="postgres"):
        with psycopg.connect(self.url(database), autocommit=True) as connection:
            cursor = connection.execute(statement, values)
            return cursor.fetchall() if cursor.description else None

    def _run(self, program, *arguments):
        command = [*self._prefix, self._programs / program, f"--pgdata={self.folder / 'data'}", *arguments]
        done = subprocess.run(command, cwd=self.folder, capture_output=True, text=True, check=False, **self._identity)
        assert done.returncode == 0, done.stdout + done.stderr


@contextlib.contextmanager
def run_postgres():
    # Not in pytest's folder: only its owner may enter that, and the path of a socket has at most 107 bytes.
    with tempfile.TemporaryDirectory(prefix="postgres-") as folder:
        server = PostgresServer(Path(folder))
        server.create()
        server.start()
        try:
            yield server
        finally:
            if (server.folder / "data/postmaster.pid").exists():
                server.crash()
