"""Makes a failing program small: it leaves out one thing after the other, as long as the same anomaly remains."""

from dataclasses import fields, is_dataclass, replace

from .execution import execute
from .programs import INNER

_LISTS = "faults", "calls", "steps"
_OPTIONAL = (
    "state_memory", "exports", "has_access_file", "forget_after", "idle", "loads", "via", "within", "holds",
    "is_cancelled",
)  # fmt: skip
_SCHEDULES = 10
"""Seeds under which the calls of one key are tried alone. Without the other keys, each delay is drawn differently."""


def reduce(failed, *, runs=300):
    """Return the run of a smaller program with the first anomaly of the run ``failed``, after at most so many runs."""
    key, kind, _ = failed.anomalies[0]

    def keeps_failing(program):
        nonlocal failed, runs
        runs -= 1
        tried = execute(program, failed.allowed)
        tried.anomalies = [one for one in tried.anomalies if (one.key, one.kind) == (key, kind)]
        if tried.anomalies:
            failed = tried
        return bool(tried.anomalies)

    if key is not None:
        alone = _only_key(failed.program, key)
        any(keeps_failing(replace(alone, seed=alone.seed + number)) for number in range(_SCHEDULES))
    position = misses = 0
    while runs > 0 and misses < len(smaller := list(_smaller_programs(failed.program))):
        position %= len(smaller)
        if keeps_failing(smaller[position]):
            misses = 0
        else:
            misses += 1
            position += 1
    return failed


def _outer_key(key):
    """Return the key whose handlers call ``key``, or that key itself."""
    return (key[1][0], key[1][1:]) if key[0] == INNER else key


def _only_key(program, key):
    key = _outer_key(key)
    return replace(
        program,
        calls=tuple(one for one in program.calls if (one.service, one.key) == key),
        services=tuple(one for one in program.services if one.name in {INNER, key[0]}),
    )


def _smaller_programs(program):
    if program.nodes > 1 and not program.faults:
        yield replace(program, nodes=1)
    keys = sorted({(one.service, one.key) for one in program.calls})
    for key in keys if len(keys) > 1 else ():
        yield replace(program, calls=tuple(one for one in program.calls if (one.service, one.key) != key))
    yield from _smaller(program)


def _smaller(value):
    """Yield copies of a value of a program that each lack one thing, the outer things first."""
    members = [(one.name, getattr(value, one.name), one.default) for one in fields(value)]
    for name, member, default in members:
        if name in _OPTIONAL and member != default:
            yield replace(value, **{name: default})
        elif name in _LISTS:
            yield from (replace(value, **{name: member[:at] + member[at + 1 :]}) for at in range(len(member)))
    for name, member, _ in members:
        if is_dataclass(member):
            yield from (replace(value, **{name: one}) for one in _smaller(member))
        elif name in {*_LISTS, "services"}:
            for at, item in enumerate(member):
                yield from (replace(value, **{name: (*member[:at], one, *member[at + 1 :])}) for one in _smaller(item))


def describe(failed):
    """Return the first anomaly of a run, its program as source, and the events of its key."""
    key, kind, text = failed.anomalies[0]
    shown = {None, key, key and _outer_key(key)}
    events = [f"{at:9.4f} {'/'.join(one or ())} {event}" for at, one, event in failed.events if not key or one in shown]
    source = repr(failed.program).replace("Call(", "\n    Call(")
    return "\n".join([f"{kind} in key {key}: {text}", f"execute({source})", *events])
