"""The dependency of all routes, in swimring and in the peer."""

from fastapi import HTTPException, Request

COOKIE = "session=0123456789abcdef"


async def signed_in(request: Request) -> None:
    if request.headers.get("cookie") != COOKIE:
        raise HTTPException(401)
