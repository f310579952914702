"""Word-count service of the demo. The counts of a word are stored on the node that owns the word.

Counts are stored for each file, and a put replaces the previous counts of its file. So a put is idempotent, and after a
crash the files can be sent again. A node reports only words that it owns at that moment, so counts that remained on a
previous owner are not added twice.
"""

from collections import Counter, defaultdict
from collections.abc import AsyncIterator

import trio

from swimring.service import Request, Service

from .corpus import count_words

app = Service("words")

_WORDS_A_PART = 2_000

_counts: defaultdict[str, dict[str, int]] = defaultdict(dict)  # file -> word -> count


@app.on("count", idempotent=True)
async def count(request: Request, file: str) -> int:
    """Count the words of the streamed text, send the counts to the owners, and return the number of words."""
    text = bytearray()
    async with request.streams["text"] as stream:
        async for chunk in stream:
            text += chunk
    counts = count_words(bytes(text))
    by_owner: defaultdict[str, dict[str, int]] = defaultdict(dict)
    for word, number in counts.items():
        by_owner[request.node.lookup(word).name][word] = number
    for shard in by_owner.values():
        await request.node.call(put, min(shard), file, shard)  # every word of the shard has the same owner
    return counts.total()


@app.on("put", idempotent=True)
async def put(request: Request, file: str, counts: dict[str, int]) -> None:  # noqa: ARG001
    """Store the counts of some words in `file`."""
    _counts[file].update(counts)


@app.on("held")
async def held(request: Request) -> dict[str, int]:
    """Return for each file the number of its words that this node stores and owns."""
    words_in: dict[str, int] = {}
    for file, counts in list(_counts.items()):
        words_in[file] = sum(number for word, number in counts.items() if request.node.owns(word))
        await trio.lowlevel.checkpoint()  # a node that answers no probe for seconds is declared dead
    return words_in


@app.on("totals")
async def totals(request: Request) -> AsyncIterator[dict[str, int]]:
    """Yield the total of every word that this node owns, in parts."""
    total: Counter[str] = Counter()
    for counts in list(_counts.values()):
        total.update(counts)
        await trio.lowlevel.checkpoint()
    owned = [(word, number) for word, number in total.items() if request.node.owns(word)]
    for start in range(0, len(owned), _WORDS_A_PART):
        yield dict(owned[start : start + _WORDS_A_PART])
