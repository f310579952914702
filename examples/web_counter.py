"""A web program whose processes are the cluster: ``hypercorn -k trio -w 3 examples.web_counter:web``.

It needs ``pip install -e ".[examples]"``. Count a visit with ``curl -X POST localhost:8000/visits/home``. Each
request may reach another process. The visits of a page are counted by the process that owns the page, and
kept in ``.swimring/visits.sqlite``.
"""

from typing import Annotated

from fastapi import Depends, FastAPI

from swimring import Caller, Request, Service, asgi

app = Service("visits")
visits = app.own_keys(int, durable=True)


@app.on("count", once=True, pure=True)
async def count(request: Request) -> int:
    own = visits.of(request)
    own.state += 1
    return own.state


web = FastAPI(lifespan=asgi.lifespan(app, config=True))


@web.post("/visits/{page}")
async def visit(page: str, mesh: Annotated[Caller, Depends(asgi.mesh)]) -> int:
    return await mesh.call(count, page)
