"""Lets swimring run under ``PYTHON_LAZY_IMPORTS=all``, which defers each import until its name is used."""

import sys


def keep_trio_util_eager() -> None:
    """Exempt trio_util, which assigns to each name that it has imported. A filter of the program decides the rest."""
    if sys.get_lazy_imports() != "all":
        return
    of_program = sys.get_lazy_imports_filter()

    def may_defer(importer: str | None, name: str, fromlist: tuple[str, ...] | None) -> bool:
        return importer != "trio_util" and (of_program is None or of_program(importer, name, fromlist))

    sys.set_lazy_imports_filter(may_defer)
