"""Echo service, measured by default. ``swimring run swimring.admin.bench:echo`` offers it on any cluster."""

from typing import Final

from swimring.service import Request, Service

echo: Final = Service("bench")


@echo.on("echo", idempotent=True)
async def _echo(request: Request, data: str = "") -> str:  # noqa: ARG001 - a handler takes the request
    """Return the argument."""
    return data
