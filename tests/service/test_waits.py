"""A write has to say what an error does to it, and if it waits for others, whether it outlasts its caller."""

import textwrap
from types import SimpleNamespace

import pytest
import trio

from swimring import ConfigError, Request, Service
from swimring.recipes import KeyValue


def handler(body):
    app = Service("shop")
    keys = app.own_keys(int, durable=True)
    names = {"Request": Request, "trio": trio, "keys": keys, "notes": keys.records("notes", str)}
    names |= {
        "module": SimpleNamespace(keys=keys),
        "other": SimpleNamespace(of=None),
        "store": KeyValue("kv", int, replicas=1),
    }
    exec(f"async def buy(request: Request, x: int) -> None:\n{textwrap.indent(body, '    ')}", names)
    return app, names["buy"]


OWN = [
    "keys.of(request).state += 1",
    "await request.own.delete()",
    "await keys.of(request).remind('a', after=x)",
    "await module.keys.of(request).delete()",
    "await notes.of(request).get(x)",
    "entry = store.of(request)\nawait entry.put(x)",
    "own = find(request)\nawait own.delete()",
    "cart = keys.of(request)\nawait cart.send(f, 'k', 1 if x else 2)",
    "await request.own.send(f if x else g, x or 'k', [y for y in x if y], {**x})",
    "await request.own.send(f, *x, **x)",
    "cart, lines = keys.of(request), notes.of(request)\nawait lines.get(x)\nawait cart.delete()",
    "await request.own.remind('a', after=await notes.of(request).get(x))",
    "one = keys.of(request)\ntry:\n    f()\nexcept E:\n    await one.delete()\nfinally:\n    await one.delete()",
    "async with request.own.turn():\n    await request.own.checkpoint()",
    "async def later():\n    await trio.sleep(1)",
]
OTHERS = [
    "await trio.sleep(1)",
    "await channel.send(x)",
    "await channel.send(request.own)",
    "await other.of(request).send(x)",
    "await request.node.call(f, x)",
    "await request.own.state.client.post()",
    "await request.own.remind('a', after=await price())",
    "await f(request.own.delete())",
    "await (channel if x else request.own).send(x)",
    "await (request.own if x else channel).send(x)",
    "cart = keys.of(request)\ncart = channel\nawait cart.send(x)",
    "cart = keys.of(request)\nname, cart = pair\nawait cart.send(x)",
    "cart = keys.of(request)\ncart, name = channel, x\nawait cart.send(x)",
    "try:\n    f()\nexcept KeyError:\n    await refund()",
    "async with lock:\n    pass",
    "async for _ in request.own.changes():\n    pass",
    "return [y async for y in x]",
]


@pytest.mark.parametrize("body", OWN)
def test_a_handler_that_waits_only_for_its_key_needs_no_word(body):
    app, buy = handler(body)
    assert app.on("buy", once=True)(buy).once


@pytest.mark.parametrize("body", OTHERS)
def test_any_other_is_refused_with_the_choice(body):
    app, buy = handler(body)
    with pytest.raises(ConfigError, match=r"cancellable=False.*cancellable=True"):
        app.on("buy", once=True)(buy)


@pytest.mark.parametrize("body", [OWN[0], OTHERS[0]])
@pytest.mark.parametrize("word", [{"cancellable": False}, {"cancellable": True}, {"pure": True}], ids=str)
def test_the_word_is_allowed_whatever_the_handler_awaits(body, word):
    app, buy = handler(body)
    assert app.on("buy", once=True, **word)(buy).once


@pytest.mark.parametrize("options", [{}, {"idempotent": True}, {"once": True, "cancellable": "no"}], ids=str)
def test_the_word_needs_once_and_a_boolean(options):
    app, buy = handler(OTHERS[0])
    with pytest.raises(ConfigError, match="cancellable"):
        app.on("buy", **{"cancellable": False} | options)(buy)


def test_the_implementation_says_the_word_and_its_contract_need_not():
    app, buy = handler(OTHERS[0])
    declared = Service("shop", contract=True).on("buy", once=True)(buy)
    with pytest.raises(ConfigError, match="cancellable"):
        app.implements(declared)(buy)
    assert app.implements(declared, cancellable=False)(buy).once


WRITES = [
    "keys.of(request).state += 1",
    "request.own.state = 1",
    "mine = module.keys.of(request)\nprint(mine.state)",
    "notes.of(request).append('x')",
    "notes.of(request).put(1, 'x')",
    "notes.of(request).delete(1)",
    "await request.own.send(other, 'k')",
]


@pytest.mark.parametrize("body", WRITES)
@pytest.mark.parametrize("word", [{"once": False}, {"idempotent": True}, {"shared": True}], ids=str)
def test_a_handler_that_can_change_its_key_needs_a_word_about_errors(body, word):
    app, buy = handler(body)
    with pytest.raises(ConfigError, match=r"once=True for a write .* once=False if"):
        app.on("buy")(buy)
    assert not app.on("buy", **word)(buy).once


@pytest.mark.parametrize("body", ["print(request.own.view)", "await request.own.delete()", "other.state = [].append"])
def test_any_other_handler_needs_none(body):
    app, buy = handler(body)
    assert not app.on("buy")(buy).once


def test_the_implementation_says_once_false_and_only_its_contract_once_true():
    app, buy = handler(WRITES[0])
    declared = Service("shop", contract=True).on("buy")(buy)
    for options in {}, {"once": True}:
        with pytest.raises(ConfigError, match="once=True"):
            app.implements(declared, **options)(buy)
    assert not app.implements(declared, once=False)(buy).once


def test_a_consumer_with_a_block_of_its_own_needs_once_false():
    notes = Service("shop").own_keys(int, durable=True).records("notes", str)

    async def note(request, record):
        async with request.own.turn():
            request.own.state += 1

    with pytest.raises(ConfigError, match=r"record\.finish\(\)"):
        notes.consume()(note)
    assert notes.consume(once=False)(note) is note
