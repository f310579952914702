"""`typing.override` for Python 3.11. With it, the type checker notices that only one of two methods was renamed."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from typing_extensions import override as override
else:

    def override(method: object) -> object:
        """Return ``method`` as it is."""
        return method
