"""A greeting, and a counter of visits for each key: ``swimring run examples/hello.py:app``, three times."""

from swimring import Request, Service

app = Service("hello")
visits: dict[str, int] = {}


@app.on("greet", idempotent=True)
async def greet(request: Request, name: str, *, excited: bool = False) -> str:
    return f"hello {name}{'!' * excited} from {request.node.name}"


@app.on("visit")
async def visit(request: Request) -> int:
    visits[request.key_text] = visits.get(request.key_text, 0) + 1
    return visits[request.key_text]
