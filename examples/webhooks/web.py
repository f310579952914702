"""The routes. A tenant's token decides the key, so no tenant reaches the endpoints of another."""

import hmac
import os
from typing import Annotated

from fastapi import Depends, FastAPI, HTTPException, Path
from fastapi.security import HTTPAuthorizationCredentials, HTTPBearer

from swimring import asgi

from .services import list_attempts, list_endpoints, publish, register, remove, services


async def tenant(given: Annotated[HTTPAuthorizationCredentials, Depends(HTTPBearer())]) -> str:
    """Return the tenant of a token. This example has them in a variable, as ``TOKEN=TENANT,...``."""
    for entry in os.environ.get("WEBHOOK_TOKENS", "").split(","):
        token, _, name = entry.rpartition("=")
        if token and hmac.compare_digest(token.encode(), given.credentials.encode()):
            return name
    raise HTTPException(401)


async def endpoint(owner: Annotated[str, Depends(tenant)], name: Annotated[str, Path(max_length=40)]) -> str:
    return f"{owner}/{name}"


web = FastAPI(title="webhooks", lifespan=asgi.lifespan(*services, config=True))
for route in (
    asgi.route("GET /v1/endpoints", list_endpoints, given={"key": tenant}),
    asgi.route("PUT /v1/endpoints/{name}", register, status=204, given={"key": tenant}),
    asgi.route("DELETE /v1/endpoints/{name}", remove, status=204, given={"key": tenant}),
    asgi.route("GET /v1/endpoints/{name}/attempts", list_attempts, given={"key": endpoint}),
    asgi.route("POST /v1/events", publish, status=202, given={"key": tenant}),
):
    web.include_router(route)
