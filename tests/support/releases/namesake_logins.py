"""Programs whose predicates in ``keys=`` have one name. As a script, it prints the watermarks that they write."""

import json
import re
import sys

import trio

from swimring import Request, Service
from swimring.testing import open_sim_cluster, run_simulation

HOUR = 3600


def starts_with(letter):
    def matches(key):
        return key.startswith(letter)

    return matches


def lambdas():
    return [lambda key: key.startswith("s"), lambda key: key.startswith("t")]


def is_session(key):
    return key.startswith("s")


def is_token(key):
    return key.startswith("t")


def is_user(key):
    return key.startswith("u")


class Initial:
    def __init__(self, letter):
        self.letter = letter

    def __call__(self, key):
        return key.startswith(self.letter)


class Letter(Initial):
    __module__ = "logins"  # also in the script, so the tests show the name that its objects had there


def logins(predicates, lifetimes, kinds=(int, int, int, int)):
    """Return a service, and its handler that counts the calls of a key. The last lifetime is that of the key ``v``."""
    app = Service("logins")
    for keys, lifetime, kind in zip([*predicates, re.compile("^v")], lifetimes, kinds, strict=False):
        app.own_keys(kind, keys=keys, durable=True, forget_after=lifetime)

    @app.on("touch", once=True)
    async def touch(request: Request) -> float:
        request.own.state += 1
        return request.own.state

    return app, touch


PROGRAMS = {
    "closures": lambda: logins(map(starts_with, "stu"), [HOUR, HOUR, HOUR, None]),
    "lambdas": lambda: logins([*lambdas(), is_user], [HOUR, HOUR, None, None]),
    "objects": lambda: logins(map(Initial, "stu"), [HOUR, HOUR, HOUR, None]),
    "beside": lambda: logins(map(Letter, "stu"), [None, None, None, HOUR]),
    "classes": lambda: logins(map(Initial, "stu"), [HOUR, HOUR, None, None], (int, int, float, int)),
    "named": lambda: logins([Initial("s"), Initial("t"), is_user], [HOUR, HOUR, None, None]),
    "mixed": lambda: logins([*map(Initial, "st"), str.isdigit, str.islower], [HOUR, HOUR, None, None, None], [int] * 5),
    "ordinary": lambda: logins([is_session, is_token, is_user], [HOUR, HOUR, None, None]),
}


async def watermarks_of(program):
    async with open_sim_cluster() as cluster:
        await cluster.start(1, program()[0])
        await trio.sleep(100)
        rows = cluster.database._connection.execute("SELECT key, content FROM swimring_states WHERE owner = 'expiry'")
        return {key.decode(): content.hex() for key, content in rows}


if __name__ == "__main__":
    json.dump({name: run_simulation(watermarks_of, program, seed=0) for name, program in PROGRAMS.items()}, sys.stdout)
