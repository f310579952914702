"""Decides whether a request may see users' data: states, runs, names of tasks, texts of errors and database roles.

The admin port has no login. So that takes ``--admin-inspect`` and the admin token, except under ``swimring dev``.
The token comes only in the header ``Authorization``, since proxies and browsers keep URLs. The right allows no order.
"""

from dataclasses import dataclass, field
from typing import Literal

from .actions import CHALLENGE, has_token
from .http_types import HttpRequest, HttpResponse, error_response


@dataclass(frozen=True, slots=True, kw_only=True)
class InspectionRight:
    """The requests that have the right: those with the ``token``, all if it ``is_open``, and by default none."""

    token: bytes | None = field(default=None, repr=False)
    is_open: bool = False

    @property
    def mode(self) -> Literal["open", "token", "off"]:
        """What a page has to do to get the right."""
        if self.is_open:
            return "open"
        return "off" if self.token is None else "token"

    def is_held_by(self, request: HttpRequest) -> bool:
        """Return whether ``request`` has the right."""
        return self.is_open or (self.token is not None and has_token(request, self.token))

    def refusal(self) -> HttpResponse:
        """Return the response to a request without the right, which says how to get it."""
        if self.token is None:
            return error_response(403, "users' data is shown only with --admin-inspect and --admin-token-file")
        return error_response(401, "this needs the token of the admin port", CHALLENGE)
