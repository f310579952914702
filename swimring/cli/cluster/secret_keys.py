"""``swimring keys``: rotates the shared secret of a cluster, without a restart.

A node encrypts with its *primary* key, and accepts any key that it has. So a rotation has three steps, and each has to
reach all nodes before the next begins: `add` the new key, `use` it as the primary one, and `remove` the old one.

Each command therefore connects to every node itself, prints the keys that each has afterwards, and fails if one did not
answer. These are keys for encryption, and have nothing to do with the keys of calls.
"""

import re
import secrets
from collections.abc import Awaitable, Callable, Sequence
from datetime import UTC, datetime
from functools import partial
from typing import Annotated

import anyio
from cyclopts import Parameter

from swimring.admin.options.client_options import DEFAULT_CLIENT, AsJson, ClientOptions
from swimring.cli.common.client import ask_each, open_client
from swimring.cli.common.output import print_json, print_table, print_text, report
from swimring.client import DirectMember
from swimring.errors import CallError, ConfigError
from swimring.security import NEW_KEY, SALT_SIZE, Keyring, Sealer, read_secret_file, require_seal
from swimring.service import builtin_api
from swimring.swim import Member

type _Send = Callable[[DirectMember, str], Awaitable[list[str]]]
"""Sends a command to one member of the cluster with that name."""
KeyId = Annotated[str, Parameter(help="The key's 8 digits, as in `swimring keys list`.")]


def list_keys(*, client: ClientOptions = DEFAULT_CLIENT, as_json: AsJson = False) -> int:
    """Print the keys of each node; return 1 if a node did not respond."""
    return _request_all(lambda direct, _: direct.call(builtin_api.keys), client, is_change=False, as_json=as_json)


def add(
    new: Annotated[str, Parameter(help="File with the new key in its first line.")],
    /,
    *,
    client: ClientOptions = DEFAULT_CLIENT,
    as_json: AsJson = False,
) -> int:
    """Install a new key on every node; return 1 if a node failed."""
    key = read_secret_file(new, setting="new")[0]
    require_seal()
    own = _own_keys(client)

    async def install(direct: DirectMember, cluster: str) -> list[str]:
        return await direct.call(builtin_api.add_key, _seal(key, own, cluster=cluster))

    return _request_all(install, client, as_json=as_json)


def use(key: KeyId, /, *, client: ClientOptions = DEFAULT_CLIENT, as_json: AsJson = False) -> int:
    """Make another key the primary one on every node; return 1 if a node failed."""
    return _request_all(lambda direct, _: direct.call(builtin_api.use_key, key), client, as_json=as_json)


def remove(key: KeyId, /, *, client: ClientOptions = DEFAULT_CLIENT, as_json: AsJson = False) -> int:
    """Remove a key from every node; return 1 if a node failed."""
    identity = "".join(key.split()).lower()
    if not re.fullmatch(r"[0-9a-f]{8}", identity):
        raise ConfigError("key", key, "the 8 digits of a key, as in `swimring keys list`")
    installed = set[str]()

    async def remove_there(direct: DirectMember, _cluster: str) -> list[str]:
        installed.update(await direct.call(builtin_api.keys))
        return await direct.call(builtin_api.remove_key, key)

    status = _request_all(remove_there, client, as_json=as_json)
    if status == 0 and identity not in installed:  # no error, so that the command can be repeated
        report(f"swimring: warning: no node had the key {key}, so nothing was removed")
    return status


def _own_keys(client: ClientOptions) -> tuple[bytes, ...]:
    """Return the keys of the secret in the options; raises `ConfigError` without one."""
    client.check()
    own = client.secret_keys()
    if own is None:
        raise ConfigError("secret-file", None, "name the file with the secret of the cluster")
    return own


def _request_all(send: _Send, client: ClientOptions, *, is_change: bool = True, as_json: bool) -> int:
    """Send a command to every node and print the keys that each has afterwards; return 1 if a node failed.

    Raises:
        ConfigError: the options have no secret.
        NotJoined: no node could be reached.
    """
    _own_keys(client)

    async def run() -> int:
        async with open_client(client) as mesh:
            members = [member for member in mesh.members if member.status.active]
            replies = _Replies(mesh.cluster, client)
            await ask_each(mesh, members, partial(replies.request, send))
        _print_replies(members, replies, as_json=as_json)
        if is_change and not as_json:
            print_text("In memory only: change the secret files in the same way, for restarts and for absent nodes.")
        return 0 if len(replies.keys) == len(members) else 1

    return anyio.run(run)


def _print_replies(members: Sequence[Member], replies: _Replies, *, as_json: bool) -> None:
    if as_json:
        nodes: list[dict[str, object]] = []
        for member in members:
            if member.name in replies.keys:
                nodes.append({"name": member.name, "keys": replies.keys[member.name]})
            else:
                nodes.append({"name": member.name, "error": replies.failures[member.name]})
        print_json({"cluster": replies.cluster, "nodes": nodes})
        return
    rows = [
        (member.name, ", ".join(replies.keys.get(member.name, ())) or replies.failures[member.name])
        for member in members
    ]
    print_table(("node", "keys, the primary one first"), rows, title=f"cluster {replies.cluster}")


class _Replies:
    """The keys of each member, the primary one first, or the reason of its failure."""

    def __init__(self, cluster: str, client: ClientOptions) -> None:
        self.cluster = cluster
        self.keys: dict[str, list[str]] = {}
        self.failures: dict[str, str] = {}
        self._client = client

    async def request(self, send: _Send, member: Member, direct: DirectMember) -> None:
        try:
            with anyio.fail_after(self._client.within):
                self.keys[member.name] = await send(direct, self.cluster)
        except TimeoutError:
            self.failures[member.name] = f"no answer within {self._client.within:g} s"
        except (CallError, ConfigError, PermissionError) as error:
            self.failures[member.name] = str(error)


def _seal(new: bytes, own: tuple[bytes, ...], *, cluster: str) -> bytes:
    """Encrypt the new key under the present one, because the connection may be readable by others."""
    minute = int(datetime.now(tz=UTC).timestamp()) // 60
    sealer = Sealer(Keyring(own), cluster=cluster, salt=secrets.token_bytes(SALT_SIZE))
    return sealer.seal(new, minute=minute, purpose=NEW_KEY)
