"""Shows the dependencies of a route that its call has failed, so that one with ``yield`` does not commit.

FastAPI raises the error of a route in its dependencies. But a generated route answers a failed call itself: with an
error, it would lose the dependencies' background tasks, and a handler of the program could replace its problem
document. So the route ends the dependencies early, with an `HTTPException`, and then answers as usual.
"""

from fastapi import HTTPException
from starlette.types import Scope


async def fail_dependencies(scope: Scope, status: int) -> None:
    """End the dependencies with ``yield`` of a request. If one raises another error, that propagates."""
    failure = HTTPException(status, "the call has failed")
    try:
        async with scope["fastapi_inner_astack"], scope["fastapi_function_astack"]:
            raise failure
    except HTTPException as error:
        if error is not failure:
            raise
