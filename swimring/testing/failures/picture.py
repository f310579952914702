"""Draw a simulation as one HTML file that needs no network: a lane for each node, with time from left to right.

The picture shows where a failed test has gone wrong. From the top, a lane has faults and pauses, then the bar of each
life with the calls on it, and then the node's events. Rings mark the *blamed* calls, at which a check has failed.

All text passes `html.escape`, and the script only copies text, so names and errors of users stay text.
"""

import math
import reprlib
from collections.abc import Iterable, Iterator
from html import escape
from typing import Final

from swimring.testing.clusters.load import Outcome, records_of
from swimring.testing.histories.linearizability import NotLinearizable
lazy from swimring.testing.simulated.sim_cluster import SimCluster

_LANE: Final = 56
"""The height of a lane in pixels. The other vertical offsets in this file are pixels within a lane."""
_AXIS: Final = 24
_MOST_CALLS: Final = 5_000
"""Calls of loads in a picture. Beyond that, the earliest acknowledged ones are left out."""
_MOST_MARKS: Final = 20
_FAULTS: Final = "all nodes"
"""The name of the first lane, which shows whatever belongs to no single node."""
_VALUES: Final = reprlib.Repr()  # it bounds the text, and survives a `__repr__` that raises
_VALUES.maxstring = _VALUES.maxother = 300

_HEAD: Final = """<!doctype html>
<html lang="en"><meta charset="utf-8">
<meta http-equiv="Content-Security-Policy"
 content="default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'">
<style>
body { font: 14px system-ui, sans-serif; margin: 16px; color: #1f2933; background: #fff }
h1 { font-size: 17px; margin: 0 } h1, pre { overflow-wrap: anywhere }
pre { white-space: pre-wrap; margin: 8px 0; max-height: 11em; overflow: auto } #error { color: #b42318 }
#details { background: #f1f4f7; padding: 8px } main { display: flex; margin-top: 8px }
#names { padding: 24px 10px 0 0; line-height: 56px; white-space: nowrap; font-weight: 600 }
#lanes { flex: 1; min-width: 0; overflow-x: auto } svg { display: block } svg :has(> title) { cursor: pointer }
text { font-size: 11px; fill: #1f2933; pointer-events: none } .grid { stroke: #e1e6eb }
.life { --c: #cfe3f5 } .pause { --c: #b9a3e3 } .fault { --c: #f7c56b } .event { --c: #7b8794 }
.ok { --c: #17864b } .failed { --c: #d92d20 } .unknown { --c: #9a6700 } .moment { --c: #1f2933 }
rect, circle { fill: var(--c) } line:not(.grid) { stroke: var(--c); stroke-width: 1.2; stroke-linecap: round }
line.call:not(.grid) { stroke-width: 6 } line.end:not(.grid) { stroke-width: 2; --c: #d92d20; stroke-dasharray: 5 }
.blamed { --c: #c210a8 } circle.blamed { r: 9px; fill: transparent; stroke: var(--c); stroke-width: 3 }
text.blamed { fill: var(--c); font-weight: 700; paint-order: stroke; stroke: #fff; stroke-width: 3 }
span { border-left: 12px solid var(--c); padding: 0 12px 0 4px; white-space: nowrap }
</style>"""
_LEGEND: Final = """<span class="life">running</span> <span class="pause">paused</span> <span class="fault">fault</span>
<span class="event">event</span> <span class="ok">call returned</span> <span class="failed">call failed</span>
<span class="unknown">no answer</span> <span class="blamed">call that breaks a check</span>
<label>zoom <input id="zoom" type="range" min="0" max="9" value="0"></label>"""
_TAIL: Final = """<pre id="details">Click a bar, a line or a dot for its details.</pre>
<script>
const svg = document.querySelector("svg"), lanes = document.getElementById("lanes");
svg.onclick = event => {
  const title = event.target.querySelector(":scope > title");
  if (title) document.getElementById("details").textContent = title.textContent;
};
document.getElementById("zoom").oninput = event => {
  const middle = (lanes.scrollLeft + lanes.clientWidth / 2) / lanes.scrollWidth;
  svg.style.width = 100 * 2 ** event.target.value + "%";
  lanes.scrollLeft = middle * lanes.scrollWidth - lanes.clientWidth / 2;
};
</script></html>"""


def draw(
    cluster: SimCluster, *, title: str, error: str, ended: float, violations: Iterable[NotLinearizable] = ()
) -> str:
    """Return the page for a simulation that has ``ended`` at that virtual second, with ``error`` unless it is empty."""
    lanes = _Lanes([_FAULTS, *(node.name for node in cluster.nodes), *cluster.network.processes.by_host], ended)
    shapes = [*lanes.grid(), *_states(cluster, lanes), *_calls(cluster, lanes), *_blamed(cluster, violations, lanes)]
    if error:
        shapes.append(lanes.line("end", error, (ended, _AXIS), (ended, lanes.height)))
    return "\n".join(
        [
            _HEAD,
            f'<title>{escape(title)}</title><h1>{escape(title)}</h1><pre id="error">{escape(error)}</pre>',
            _LEGEND,
            f'<main><div id="names">{"".join(f"<div>{escape(name)}</div>" for name in lanes.top)}</div>',
            f'<div id="lanes"><svg width="100%" height="{lanes.height}">',
            *shapes,
            "</svg></div></main>",
            _TAIL,
        ]
    )


class _Lanes:
    """Makes shapes. Times become percentages of the width, so that a zoom stretches no text."""

    def __init__(self, names: list[str], ended: float) -> None:
        self.top = {name: _AXIS + number * _LANE for number, name in enumerate(names)}
        self.height = _AXIS + len(names) * _LANE
        self.ended = ended
        # Percent of the width for each second. The run takes 96 percent, which leaves a margin at both ends.
        self._scale = 96 / max(ended, 0.001)

    def named_in(self, fault: str) -> list[str]:
        """Return the lanes of the nodes that the text of a fault names; for two groups, those of the smaller."""
        # A fault between two groups has a text such as "partition n1 | n2 n3".
        groups = ([word for word in group.split() if word in self.top] for group in fault.split(" | "))
        return min(groups, key=len) or [_FAULTS]

    def _x(self, time: float) -> str:
        return f"{1 + min(time, self.ended) * self._scale:.4f}%"

    def grid(self) -> Iterator[str]:
        # The lines are a round number of seconds apart, and at least 7 percent of the width, so that labels fit.
        power = 10 ** math.floor(math.log10(10 / self._scale))
        step = next(power * factor for factor in (1, 2, 5, 10) if power * factor * self._scale >= 7)
        for number in range(int(self.ended / step) + 1):
            x = self._x(number * step)
            yield f'<line class="grid" x1="{x}" x2="{x}" y1="16" y2="{self.height}"/>'
            yield f'<text x="{x}" y="12">{number * step:g} s</text>'
        for y in self.top.values():
            yield f'<line class="grid" x1="0" x2="100%" y1="{y}" y2="{y}"/>'

    def bar(self, kind: str, text: str, began: float, ended: float, y: int) -> str:
        ended = min(ended, self.ended)
        position = f'x="{self._x(began)}" width="{max((ended - began) * self._scale, 0.1):.4f}%" y="{y}" height="16"'
        bar = f'<rect class="{kind}" {position}><title>{began:.3f} to {ended:.3f} s: {escape(text)}</title></rect>'
        # The inner `svg` cuts the label off at the end of the bar.
        return bar if kind == "life" else f'{bar}<svg {position}><text x="3" y="12">{escape(text)}</text></svg>'

    def dot(self, kind: str, text: str, time: float, y: int) -> str:
        title = f"<title>{time:.3f} s: {escape(text)}</title>"
        return f'<circle class="{kind}" cx="{self._x(time)}" cy="{y}" r="3">{title}</circle>'

    def line(self, kind: str, text: str, start: tuple[float, int], end: tuple[float, int]) -> str:
        position = f'x1="{self._x(start[0])}" y1="{start[1]}" x2="{self._x(end[0])}" y2="{end[1]}"'
        return f'<line class="{kind}" {position}><title>{start[0]:.3f} s: {escape(text)}</title></line>'

    def mark(self, label: str, text: str, time: float, lane: str | None, *, below: bool = True) -> str:
        """Draw a ring with a label around the call that begins at ``time``."""
        y = self.top.get(lane or _FAULTS, _AXIS) + 30
        anchor = "end" if time > self.ended / 2 else "start"  # the label stays inside of the picture
        position = f'x="{self._x(time)}" y="{y + (21 if below else -12)}" text-anchor="{anchor}"'
        return f'{self.dot("blamed", text, time, y)}<text class="blamed" {position}>{escape(label)}</text>'

    def label(self, text: str, time: float, y: int) -> str:
        return f'<text x="{self._x(time)}" dx="5" y="{y}">{escape(text)}</text>'


def _states(cluster: SimCluster, lanes: _Lanes) -> Iterator[str]:
    """Draw lives, pauses and faults as bars, and events as dots."""
    history = cluster.history
    for period in history.periods:
        for name in [period.node] if period.node else lanes.named_in(period.text):
            y = lanes.top[name] + (22 if period.kind == "life" else 4)
            yield lanes.bar(period.kind, period.text, period.began, period.ended, y)
    # A fault that lasts has a bar already, and needs no dots for its beginning and its end. Others, such as a crash,
    # get a dot.
    bars = {period.text for period in history.periods}
    for fault in history.faults:
        # The end of a test kills all nodes, which is no fault.
        if fault.at < lanes.ended and fault.text.removeprefix("end of: ") not in bars:
            for name in lanes.named_in(fault.text):
                yield lanes.dot("moment", fault.text, fault.at, lanes.top[name] + 12)
                if name != _FAULTS and not fault.text.startswith(("restart", "resume")):
                    yield lanes.label(fault.text, fault.at, lanes.top[name] + 16)
    for name, top in lanes.top.items():
        for event in history.events(name):
            yield lanes.dot("event", f"{name}: {event.text}", event.at, top + 47)


def _calls(cluster: SimCluster, lanes: _Lanes) -> Iterator[str]:
    """Draw the calls of loads and programs in their callers' lanes, and attempts as lines to the called nodes."""
    for attempt in cluster.history.attempts:
        if attempt.caller in lanes.top and attempt.called in lanes.top:
            kind = {"ok": "ok", "cancelled": "unknown"}.get(attempt.outcome, "failed")
            text = f"{attempt.caller} calls {attempt.called}: {attempt.text}, {attempt.outcome}"
            start = (attempt.began, lanes.top[attempt.caller] + 30)
            end = (attempt.ended, lanes.top[attempt.called] + 30)
            yield lanes.line(kind, text, start, end)
    for call in cluster.recorded_calls:
        y = lanes.top.get(call.host or _FAULTS, _AXIS) + 30
        outcome = "has an unknown outcome" if call.ended == math.inf else f"returned {_VALUES.repr(call.result)}"
        kind = "unknown" if call.ended == math.inf else "ok"
        yield lanes.line(f"call {kind}", f"{call.operation} {outcome}", (call.time, y), (call.time + call.latency, y))
    records = [record for load in cluster.loads for record in records_of(load)]
    # The acknowledged calls come first, so that they are the first to be cut off.
    records.sort(key=lambda record: (record.outcome is not Outcome.ACKNOWLEDGED, record.began))
    for record in records[-_MOST_CALLS:]:
        is_ok = record.outcome is Outcome.ACKNOWLEDGED
        if is_ok:
            kind = "ok"
        elif record.outcome in {Outcome.FAILED, Outcome.UNEXPLAINED}:
            kind = "failed"
        else:
            kind = "unknown"
        result = _VALUES.repr(record.value if is_ok else record.error)
        text = (
            f"call {record.number} of {record.asker}, {record.latency:.3f} s, {record.outcome.name.lower()}: {result}"
        )
        y = lanes.top.get(record.asker, _AXIS) + 30
        yield lanes.line(f"call {kind}", text, (record.began, y), (record.began + record.latency, y))


def _blamed(cluster: SimCluster, violations: Iterable[NotLinearizable], lanes: _Lanes) -> Iterator[str]:
    """Mark the calls at which a history stops fitting its model, and those whose effect a load has found lost."""
    for violation in violations:
        for number, call in enumerate(violation.calls):
            label = f"{call.operation} does not fit" if number == 0 else f"after {call.operation}"
            yield lanes.mark(label, f"{label}: {call}", call.time, call.host, below=number == 0)
    lost = [record for load in cluster.loads for record in load.lost_records()]
    for record in lost[:_MOST_MARKS]:
        yield lanes.mark("lost", f"call {record.number} was acknowledged, and is lost", record.began, record.asker)
