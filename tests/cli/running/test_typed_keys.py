"""Which characters ``swimring dev`` takes for its keys."""

import pytest
import trio

from swimring.cli.running.typed_keys import TypedKeys


async def keys_of(typed, *, interval, after_debugger):
    """Type a character in each ``interval``, and rest at each "~". Return the keys that take effect."""
    keyboard, characters = trio.open_memory_channel(0)

    async def press():
        with keyboard:
            for character in f"{typed}~":
                if character == "~":
                    await trio.sleep(60)
                else:
                    await keyboard.send(character)
                    await trio.sleep(interval)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(press)
        keys = TypedKeys(lambda: anext(characters, ""), after_debugger=after_debugger)
        return "".join([some async for some in keys])


@pytest.mark.parametrize(
    ("typed", "keys"),
    [("k", "k"), ("2p~h", "2ph"), ("2k\nq\n", "2kq"), ("pwd\n", ""), ("add\n", ""), ("p order\nq", "q"), ("x~k", "k")],
)
async def test_keys_take_effect_and_text_does_not(autojump_clock, typed, keys):
    assert await keys_of(typed, interval=0.2, after_debugger=False) == keys


@pytest.mark.parametrize("command", ["p order", "pp ~a~d~", "q", "d", "d 2", "a", "h", "1"])
async def test_after_a_debugger_no_command_of_pdb_counts_but_the_next_key_does(autojump_clock, command):
    assert await keys_of(f"{command}\n~k", interval=1, after_debugger=True) == "k"
