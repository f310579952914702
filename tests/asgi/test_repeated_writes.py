"""A repeated request gets the same name in every web process, and a page repeats it only while that name counts."""

import shutil
import subprocess
from dataclasses import dataclass
from importlib.resources import files
from typing import Any

import attrs
import pydantic
import pytest
from fastapi import FastAPI

from swimring import Request, Service, asgi
from swimring.asgi.program_state import publish
from tests.support.web.asgi_program import RunningProgram

pytestmark = pytest.mark.slow


class User(pydantic.BaseModel):
    name: str
    roles: set[str] = set()
    teams: list[str] = []
    token: pydantic.SecretStr = pydantic.SecretStr("")


class Member(pydantic.BaseModel):
    groups: set[int]


@dataclass
class Account:
    groups: dict[str, set[int]]


@attrs.define
class Staff:
    groups: set[int] = attrs.field(validator=attrs.validators.instance_of(set))


async def names_of(cluster, hint, *users, parameter="user"):
    """Return the name of one request for each user."""
    app, web, left = Service("shop"), FastAPI(), list(users)

    @app.on("name")
    async def name(request: Request, user: hint, idempotency_key: str) -> str:
        return idempotency_key

    @app.on("all")
    async def of_all(request: Request, idempotency_key: str, swimring_given: Any = None) -> str:
        return idempotency_key

    async def signed_in():
        return left.pop(0)

    web.include_router(asgi.routes(app, given={"user": signed_in} if hint else None))
    (one,) = await cluster.start(1, app)
    async with publish(None, one.node) as state:
        url = "/shop/name" if parameter == "user" else "/shop/all"
        return [(await RunningProgram(web, state).post(url, idempotency_key="1")).json for _ in users]


@pytest.mark.parametrize("parameter", ["user", "swimring_given"])
@pytest.mark.parametrize(
    ("hint", "make"),
    [
        (set[int], set),
        (Member, lambda ids: Member(groups=ids)),
        (Account, lambda ids: Account({"a": set(ids)})),
        (Staff, lambda ids: Staff(set(ids))),
    ],
)
async def test_the_order_of_a_set_in_the_user_does_not_count(cluster, hint, make, parameter):
    first, second = [0, 8], [8, 0]
    assert list(set(first)) != list(set(second))  # they collide, so the first one added comes first
    one, same, other = await names_of(cluster, hint, make(first), make(second), make([0, 9]), parameter=parameter)
    assert one == same != other


@pytest.mark.parametrize(
    ("hint", "user", "parameter", "name"),
    [
        (str, "ada", "user", "13be99"),
        (dict[str, Any], {"sub": "ada", "groups": ["b", "a"]}, "user", "c3b35f"),
        (User, User(name="ada", roles={"admin"}, teams=["b", "a"], token="t"), "user", "39a6b4"),
        (None, None, "swimring_given", "f50ac2"),
    ],
)
async def test_other_requests_have_the_names_of_release_0_13(cluster, hint, user, parameter, name):
    (found,) = await names_of(cluster, hint, user, parameter=parameter)
    assert found[:6] == name


PAGE = """
if (!globalThis.crypto) globalThis.crypto = (await import("node:crypto")).webcrypto
for (const slept of [1_000, 300_000]) {
  let now = 0, attempts = 0
  Date.now = () => now
  globalThis.setTimeout = (wake) => { now += slept; wake() }
  globalThis.fetch = async () => {
    if (++attempts === 1) throw new TypeError("no network")
    return { ok: true, text: async () => "1" }
  }
  await call("/shop/pay", {}, { once: true }).catch(() => {})
  console.log(attempts)
}
"""


@pytest.mark.skipif(not shutil.which("node"), reason="it needs Node.js")
def test_a_page_that_has_slept_does_not_repeat_its_write():
    script = (files("swimring") / "asgi/generated_routes/live.js").read_text() + PAGE
    attempts = subprocess.check_output(["node", "--input-type=module"], input=script, text=True)
    assert attempts.split() == ["2", "1"]
