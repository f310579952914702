"""The FastAPI routes that `swimring.asgi.routes` and `route` make of handlers. They work under any ASGI server.

    web.include_router(swimring.asgi.routes(app, given={"key": signed_in}))
    web.include_router(swimring.asgi.route("GET /tabs/{key}", show, given={"key": own_tab}))

The two differ only in their `Operation`: the method, the path and the status.
`./router.py` chooses the kind of route by the handler's signature:

    the handler       its route             file
    returns a result  a plain request       `./result_route.py`
    yields            server-sent events    `./event_streams.py`
    has a channel     a WebSocket           `./channels.py`

Where a change goes:

A generated route
    Decided in: `./json_types.py` (the JSON of a type), `./problems.py` (statuses).
    Carried out by: `./call_route.py`, `./dependency_plan.py`, `./result_route.py`, `./event_streams.py`,
    `./channels.py`.
"""

__all__: list[str] = []
