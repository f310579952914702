"""The routes and the page of the assistant."""

from pathlib import Path
from typing import Annotated

from fastapi import Cookie, FastAPI, HTTPException
from fastapi.responses import FileResponse

from swimring import asgi

from .chats import app, ask, delete, history, mine, watch


async def signed_in(user: Annotated[str, Cookie(alias="assistant_user")] = "") -> str:
    """Return the user. This example believes the cookie that its page sets; a real one looks up a session."""
    if not user.isalnum():
        raise HTTPException(401)
    return user


web = FastAPI(title="assistant", lifespan=asgi.lifespan(app, config=True), separate_input_output_schemas=False)
web.include_router(asgi.routes(ask, history, watch, delete, mine, given={"user": signed_in}), prefix="/api")


@web.get("/", include_in_schema=False)
async def page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("index.html"))
