"""The tables that the manual takes from the source: internal limits, metrics with their help texts, and log events."""

import pkgutil
import re
import sys
import tomllib
from itertools import groupby
from pathlib import Path

from swimring import Service, Status, open_node
from swimring.observe.metrics import Metrics
from swimring.testing import SimulatedDatabase, open_simulated_network, run_simulation

LIMITS = Path(__file__).with_name("internal_limits.toml")
SOURCE = Path(__file__).parents[1] / "swimring"
UNITS = {"ms": 0.001, "minute": 60, "hour": 3600, "day": 86_400, "KiB": 2**10, "MiB": 2**20}
SUFFIXES = {"counter": "_total", "info": "_info"}


def figure_of(placeholder):
    """Return the text for a match of ``{CONSTANT}`` or ``{CONSTANT UNIT}``."""
    name, _, unit = placeholder[1].partition(" ")
    value = pkgutil.resolve_name(f"swimring.{name}")
    if unit:
        value /= UNITS.get(unit) or UNITS[unit.removesuffix("s")]
    return f"{value:,.10g} {unit}".strip()


def internal_limits():
    """Return the figure of each row, by section."""
    return {
        section: {what: re.sub(r"\{(.*?)\}", figure_of, text) for what, text in rows.items()}
        for section, rows in tomllib.loads(LIMITS.read_text(encoding="utf-8")).items()
    }


def metrics():
    """Return name, type, labels and help of each metric of a simulated node with durable keys."""
    app = Service("manual")
    app.own_keys(int, durable=True)
    observer = Metrics()

    async def read():
        storage = SimulatedDatabase(0).connect("a")
        async with (
            open_simulated_network() as network,
            open_node(app, network=network.at("a"), host=network.host("a"), storage=storage) as node,
        ):
            observer.watch(node)
            return sorted(rows_of(observer))

    return run_simulation(read, seed=1)


def rows_of(observer):
    """Yield the rows of `metrics`. Until a metric has a sample, only private fields have the names of its labels."""
    for collector in observer._registry._collector_to_names:  # noqa: SLF001 - see above
        for family in collector.collect():
            if family.type == "info":
                labels = tuple(family.samples[0].labels)
            else:
                labels = getattr(family, "_labelnames", ()) or getattr(collector, "_labelnames", ())
            yield family.name + SUFFIXES.get(family.type, ""), family.type, labels, family.documentation


def log_events():
    """Return the names of all log events, in order."""
    source = "".join(path.read_text(encoding="utf-8") for path in SOURCE.rglob("*.py"))
    written = re.findall(r'\bevent(?:": |: str = |=)"([a-z_]+\.[a-z_]+)"', source)
    return sorted({*written, *(f"member.{status.name.lower()}" for status in Status)})


def table_of_log_events():
    """Return the log events in Markdown, with a row for each subject."""
    subjects = groupby(log_events(), key=lambda name: name.partition(".")[0])
    rows = [(subject, ", ".join(f"`{name}`" for name in names)) for subject, names in subjects]
    return table(["subject", "events"], rows)


def table(header, rows):
    """Return a table in Markdown."""
    return "".join(f"| {' | '.join(row)} |\n" for row in [header, ["---"] * len(header), *rows])


def setup(app):
    """Add the directives ``internal-limits``, ``metrics-table`` and ``log-events``."""
    from sphinx.util.docutils import SphinxDirective

    class InternalLimits(SphinxDirective):
        required_arguments = 1
        final_argument_whitespace = True

        def run(self):
            self.env.note_reread()
            rows = internal_limits()[self.arguments[0]].items()
            return self.parse_text_to_nodes(table(["internal queue or timer", "figure"], rows))

    class MetricsTable(SphinxDirective):
        def run(self):
            self.env.note_reread()
            rows = [(f"`{name}` ({kind})", ", ".join(labels), text) for name, kind, labels, text in metrics()]
            return self.parse_text_to_nodes(table(["name", "labels", "meaning"], rows))

    class LogEvents(SphinxDirective):
        def run(self):
            self.env.note_reread()
            return self.parse_text_to_nodes(table_of_log_events())

    app.add_directive("log-events", LogEvents)
    app.add_directive("internal-limits", InternalLimits)
    app.add_directive("metrics-table", MetricsTable)
    return {"parallel_read_safe": True}


if __name__ == "__main__":
    sys.stdout.write(table_of_log_events())
