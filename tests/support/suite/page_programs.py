"""The programs on the pages of the manual, as modules that a test can run."""

import sys
import types
from pathlib import Path

from tests.support.suite.page_files import DOCS, blocks_of, with_its_tests

_TEXTS = {page.relative_to(DOCS).as_posix(): with_its_tests(page) for page in DOCS.glob("*/*.md")}
"""Read in advance, because a simulation refuses to open files."""


def code_of(page, *marks):
    """Return the blocks of Python on ``page`` that contain one of ``marks``."""
    blocks = [code for kind, code in blocks_of(_TEXTS[page]) if kind == "python"]
    for mark in marks:
        assert any(mark in code for code in blocks), f"no block of {page} has {mark!r}"
    return "\n\n".join(code for code in blocks if any(mark in code for mark in marks))


def program_of(page, *marks, **names):
    """Run `code_of` a page as a new module. ``names`` are those that the page leaves to its reader."""
    module = types.ModuleType(f"program_of_{Path(page).stem}")
    sys.modules[module.__name__] = module
    vars(module).update(names)
    exec(compile(code_of(page, *marks), f"<{page}>", "exec"), vars(module))
    return module
