"""A PostgreSQL server that listens on the loopback, as the relay of a cluster of processes needs it."""

import contextlib
import subprocess
import tempfile
from pathlib import Path

import pytest

from tests.support.databases.postgres_server import NO_SERVER, PostgresServer, find_pooler, find_programs
from tests.support.system.free_ports import free_port


class TcpPostgres(PostgresServer):
    def create(self):
        self.port = free_port()
        super().create()
        self.append_settings(f"listen_addresses = '127.0.0.1'\nport = {self.port}\nfsync = off")
        (self.folder / "data/pg_hba.conf").write_text("host all all 127.0.0.1/32 trust\n")

    def url(self, database="postgres", user="postgres"):
        return f"postgresql://{user}@127.0.0.1:{self.port}/{database}"

    def schemas(self, database):
        found = self.execute("SELECT nspname FROM pg_namespace WHERE nspname LIKE 'swimring%'", database=database)
        return [name for (name,) in found]

    @contextlib.contextmanager
    def behind_a_pooler_that_drops_options(self, database):
        port, settings = free_port(), self.folder / "pooler.ini"
        settings.write_text(
            f"[databases]\n{database} = host=127.0.0.1 port={self.port} user=postgres\n"
            f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\nauth_type = any\n"
            "ignore_startup_parameters = options,search_path\n"
        )
        command = [*self._prefix, find_pooler(), settings]
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, **self._identity) as pooler:
            try:
                assert any("process up" in line for line in pooler.stderr)
                yield f"postgresql://postgres@127.0.0.1:{port}/{database}"
            finally:
                pooler.kill()


@contextlib.contextmanager
def run_tcp_postgres():
    with tempfile.TemporaryDirectory(prefix="postgres-") as folder:
        server = TcpPostgres(Path(folder))
        server.create()
        server.start()
        try:
            yield server
        finally:
            server.crash()


@pytest.fixture(scope="module")
def tcp_postgres():
    if find_programs() is None:
        pytest.skip(NO_SERVER)
    with run_tcp_postgres() as server:
        yield server
