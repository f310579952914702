"""A client whose secret is in a file follows the manual's three steps for a new key."""

import secrets

import pytest
import trio

from swimring import ConfigError, Request, Service
from swimring.client import connect
from tests.support.databases.fail_over import open_nodes

app = Service("hello")


@app.on("greet", idempotent=True)
async def greet(request: Request) -> str:
    return "hello"


@pytest.mark.parametrize("encrypt", ["off", "require"])
async def test_a_running_client_takes_the_new_key_from_its_file(tmp_path, encrypt, caplog):
    old, new = secrets.token_hex(32), secrets.token_hex(32)
    files = of_node, of_client = tmp_path / "node", tmp_path / "client"
    for file in files:
        file.touch(0o600)
        file.write_text(old)
    async with (
        open_nodes(1, app, secret_file=of_node, encrypt=encrypt) as (node,),
        connect(node.me.address, secret_file=of_client, encrypt=encrypt) as mesh,
    ):
        first = mesh._pool.current(node.name)
        for keys in (old, new), (new, old), (new,):
            for file in files:
                file.write_text("\n".join(keys))
            await node.reload()
            assert await mesh.call(greet, "k") == "hello"
        while first.usable:  # noqa: ASYNC110 - until the node has ended the connection of the removed key
            await trio.sleep(0.01)
        assert await mesh.call(greet, "k") == "hello"

        of_client.write_text("half a k")
        mesh._pool.current(node.name).close("for the test")
        assert await mesh.call(greet, "k") == "hello"
    assert caplog.text.count("keeps the keys that it has") == 1


async def test_a_secret_and_a_file_together_are_refused(tmp_path):
    with pytest.raises(ConfigError, match="not both"):
        async with connect("127.0.0.1:1", secret=bytes(32), secret_file=tmp_path / "secret"):
            pass
