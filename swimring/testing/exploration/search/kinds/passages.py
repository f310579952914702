"""Choose and rank the passages that get faults, and answer the questions about them that several kinds ask.

The budget seldom covers all passages, so each gets two measures. Its tier says how likely a fault there is to show a
bug, and comes first. Its rank orders the passages within a tier. For both, a lower value goes earlier.
"""

import ast
import functools
import itertools
import linecache
from collections.abc import Iterator
from typing import Final

from swimring.testing.exploration.search.agenda import Tier
from swimring.testing.exploration.search.script import AWAITS, Action, Caller, Passage, Script, Site, Step, Waiting

MOST_PASSAGES: Final = 2
"""A point gets faults the first and the second time that it is passed. A loop would otherwise take the budget."""
CLOCK_READS: Final = frozenset({Action.CLOCK, Action.STAMP})
_RANKED_APART: Final = frozenset(
    {Action.SAVE, Action.OPENING, Action.OPEN_STREAM, Action.TURN, Action.FINISH, Action.START, *CLOCK_READS}
)
"""The places at which no ranked ordinary trial begins. Their passages must not change the ranks of their neighbours."""
_BEFORE_COMMIT: Final = 0
_USUAL_RANK: Final = 2
_RANKS: Final = {Action.SLEEP: 1, Action.SOCKET: 3, Action.AWAIT: 3, Action.EXIT: 4, Action.ANSWER: 4}
"""A sleep is early: it mostly stands for a call to another system. Few bugs lie between the operations of a socket."""
_CATCHING_BLOCKS: Final = ("suppress", "move_on", "CancelScope", "ExitStack")
"""A ``with`` statement that has one of these words may swallow an error or a cancellation."""


def ranked_passages(script: Script) -> Iterator[tuple[Passage, Tier]]:
    """Yield the passages that get faults, the likeliest first, each with the best tier that its faults can have."""
    ordinary = [passage for passage in script.passages.values() if passage.action not in _RANKED_APART]
    passages = [*ordinary, *_passages_ranked_apart(script)]
    ranks = {passage: _RANKS.get(passage.action, _USUAL_RANK) for passage in passages}
    for passage, following in itertools.pairwise(ordinary):
        # Most bugs lie between a handler's last effect and its commit.
        if passage.action is Action.EXIT and following.action is Action.COMMIT:
            ranks[passage] = _BEFORE_COMMIT

    reads = read_only_steps(script)
    seen: set[object] = set()
    for passage in sorted(passages, key=ranks.__getitem__):
        # Code that several handlers share is new under each handler that the test calls.
        handler = None if passage.step is None else passage.step.handler
        context = passage.point, handler
        is_new = context not in seen
        seen.add(context)
        if not is_new and passage.number > MOST_PASSAGES:
            continue
        is_in_read = passage.step in reads and passage.test_waits is Waiting.FOR_STEP
        if passage.action in CLOCK_READS:  # a step that only reads can still compare a stored time with its own clock
            yield passage, Tier.LIKELY if is_new else Tier.POSSIBLE
        elif is_in_read or (passage.site.caller is Caller.SWIMRING and not passage.site.is_sent):
            yield passage, Tier.UNLIKELY
        elif is_new:
            yield passage, Tier.LIKELY
        else:
            yield passage, Tier.POSSIBLE


def _passages_ranked_apart(script: Script) -> Iterator[Passage]:
    previous_action = None
    for passage in script.passages.values():
        # A handler that has waited has a point where it ends (`EXIT`), and a crash there shows the same as one just
        # before its state is saved. Only a handler without waits needs the crash at `SAVE`.
        repeats_exit = passage.action is Action.SAVE and previous_action is Action.EXIT
        if passage.action in _RANKED_APART and not repeats_exit:
            yield passage
        previous_action = passage.action


def read_only_steps(script: Script) -> set[Step]:
    """Return the steps that have no known effect, and no ``await`` that could hide one."""
    with_awaits = set()
    for passage in script.passages.values():
        if passage.action in AWAITS and passage.test_waits is Waiting.FOR_STEP:
            with_awaits.add(passage.step)
    return {step for step in script.steps.values() if not step.has_effect and step not in with_awaits}


def is_reply_to_test(passage: Passage) -> bool:
    """Return whether a step has just ended at ``passage``."""
    return passage.action is Action.REPLY and passage.site.caller is Caller.TEST


def catches_errors(site: Site) -> bool:
    """Return whether a line of ``site`` is in a block that may catch its error."""
    return any(line in _guarded_lines(code.co_filename) for code, line in site.lines)


@functools.lru_cache(maxsize=256)
def _guarded_lines(file: str) -> frozenset[int]:
    try:
        tree = ast.parse("".join(linecache.getlines(file)))
    except SyntaxError:  # the file was edited after its import
        return frozenset()
    lines: set[int] = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.With | ast.AsyncWith):
            managers = " ".join(map(ast.unparse, node.items))
            if not any(word in managers for word in _CATCHING_BLOCKS):
                continue
        elif not isinstance(node, ast.Try | ast.TryStar):
            continue
        last_line = node.body[-1].end_lineno or 0
        lines.update(range(node.body[0].lineno, last_line + 1))
    return frozenset(lines)
