"""The names that the section "What is public" promises, and the Sphinx directive that shows those of a module."""

import importlib
import inspect
import re
from pathlib import Path

TABLE = Path(__file__).parent / "reference" / "api" / "index.md"
SHOWN_FIRST = ("swimring.errors", "swimring.node", "swimring.certificates", "swimring")
"""A name that several modules export is shown under the first of these."""
WHOLLY_PUBLIC = ("swimring", "swimring.asgi", "swimring.client", "swimring.recipes", "swimring.testing")
"""The modules whose ``__all__`` is public. The table has the names of the others."""
INHERITED = {
    "Node": "",
    "Mesh": "",
    "BlockingMesh": "",
    "SimCluster": "",
    "Sets": "Service",
    "SortedSets": "Service",
    **dict.fromkeys(("ChannelCall", "FollowedStream", "ItemsCall", "ItemStream"), "Generic"),
}
"""Classes whose inherited members are shown, up to that base."""


def names_by_module():
    """Return the public names of each module."""
    rows = re.findall(r"(?m)^\| `(.*?)` \| (.*?) \|$", TABLE.read_text().partition("## What is public")[2])
    exported = {module: importlib.import_module(module).__all__ for module in WHOLLY_PUBLIC}
    return exported | {module: re.findall(r"`(.*?)`", names) for module, names in rows}


def entries_of(module):
    """Yield the lines of reStructuredText for the names of ``module`` that no other page shows."""
    public = names_by_module()
    order = [*SHOWN_FIRST, *(name for name in public if name not in SHOWN_FIRST)]
    earlier = {
        (name, id(getattr(importlib.import_module(other), name)))
        for other in order[: order.index(module)]
        for name in public[other]
    }
    yield from (f".. py:module:: {module}", "")
    for name in public[module]:
        value = getattr(importlib.import_module(module), name)
        if (name, id(value)) in earlier:
            continue
        if inspect.isclass(value):
            yield f".. auto{'exception' if issubclass(value, BaseException) else 'class'}:: {module}.{name}"
            yield "   :members:"
            if name in INHERITED:
                yield f"   :inherited-members: {INHERITED[name]}"
        elif inspect.isroutine(value):
            yield f".. autofunction:: {module}.{name}"
        else:
            yield from data_entry(module, name)
        yield ""


def data_entry(module, name):
    """Yield the entry of a constant or a type alias, with the docstring that follows it where it is defined."""
    folder = Path(importlib.import_module("swimring").__file__).parent
    pattern = re.compile(rf'(?ms)^{name}\b[^\n]*=(?:[^\n]*\n(?:[ )\]}}][^\n]*\n)*)"""(.*?)"""')
    own = Path(importlib.import_module(module).__file__)
    files = [own, *sorted(own.parent.rglob("*.py")), *sorted(folder.rglob("*.py"))]
    text = next((found[1] for file in files if (found := pattern.search(file.read_text()))), "")
    yield from (f".. py:data:: {name}", "", *(f"   {line}" for line in text.splitlines()))


def setup(app):
    """Add the directive ``public-names``."""
    from docutils import nodes
    from docutils.statemachine import StringList
    from sphinx.util.docutils import SphinxDirective

    class PublicNames(SphinxDirective):
        required_arguments = 1

        def run(self):
            parent = nodes.container()
            self.state.nested_parse(StringList(list(entries_of(self.arguments[0]))), 0, parent)
            return parent.children

    app.add_directive("public-names", PublicNames)
    return {"parallel_read_safe": True}
