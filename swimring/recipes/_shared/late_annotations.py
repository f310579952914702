"""Annotations that are known only when a service is made, because they follow from the type of its values."""

from collections.abc import Callable
from typing import Annotated, Any

from swimring import Stored


def annotated[F: Callable[..., Any]](*, returns: Any = None, **parameters: Any) -> Callable[[F], F]:
    """Set annotations of a handler that are known only when the service is made.

    The parameters are values that are stored. So they travel whole, also to nodes with an older version of their type.
    """

    def annotate(function: F) -> F:
        result = {} if returns is None else {"return": returns}
        values = {name: Annotated[hint, Stored] for name, hint in parameters.items()}
        function.__annotations__ = {**function.__annotations__, **values, **result}
        return function

    return annotate
