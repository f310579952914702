"""The processor time to store and to read a history of pydantic-ai, as a multiple of pydantic's own JSON.

pip install -r tests/libraries/requirements.txt && python -m benchmarks.library_types
"""

import time
from collections.abc import Callable

from pydantic_ai import messages as ai
from pydantic_ai.usage import RequestUsage

from swimring import Serializer

EXCHANGES = 25
ROUNDS = 40


def exchange(**counters: int) -> list[ai.ModelMessage]:
    """Return a question, a call of a tool, its result and an answer."""
    usage = RequestUsage(input_tokens=50, output_tokens=9, **counters)
    return [
        ai.ModelRequest([ai.UserPromptPart("What does green tea cost? " * 4)]),
        ai.ModelResponse([ai.ToolCallPart("price", {"of": "tea"}, "1")], usage=usage),
        ai.ModelRequest([ai.ToolReturnPart("price", {"cents": 300}, "1")]),
        ai.ModelResponse([ai.TextPart("It costs three euros. " * 10)], usage=usage),
    ]


def seconds(function: Callable[..., object], argument: object) -> float:
    """Return the time of the quickest round."""
    times = []
    for _ in range(ROUNDS):
        began = time.process_time()
        function(argument)
        times.append(time.process_time() - began)
    return min(times)


def main() -> None:
    """Print both multiples, also with a counter that only pydantic's serializers can write."""
    ours, theirs = Serializer(list[ai.ModelMessage]), ai.ModelMessagesTypeAdapter
    for name, messages in {"usual": exchange(), "with a further counter": exchange(searches=1)}.items():
        history = messages * EXCHANGES
        writing = seconds(ours.dump, history) / seconds(theirs.dump_json, history)
        reading = seconds(ours.load, ours.dump(history)) / seconds(theirs.validate_json, theirs.dump_json(history))
        print(f"{name}: writing {writing:.1f} times, reading {reading:.1f} times")  # noqa: T201 - the result


if __name__ == "__main__":
    main()
