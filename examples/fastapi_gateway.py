"""HTTP in front of a cluster: ``uvicorn examples.fastapi_gateway:gateway``, after ``pip install -e ".[examples]"``.

Before it, start the nodes: ``swimring run examples/ticker.py:app``. Then open http://localhost:8000/docs, or ask:
``curl -X POST 'localhost:8000/ticker/price?key=abc'``, ``curl -N 'localhost:8000/ticker/prices?key=abc'``.

A reader that disconnects cancels the handler on the owner. TICKER_NODES has the addresses of some nodes, by default the
loopback ports, and SWIMRING_SECRET the secret of the cluster, if it has one.
"""

import os

from fastapi import FastAPI

from examples.ticker import price, prices
from swimring import asgi

nodes, secret = os.environ.get("TICKER_NODES", "").split(), os.environ.get("SWIMRING_SECRET") or None
gateway = FastAPI(lifespan=asgi.client_lifespan(*nodes, secret=secret))
gateway.include_router(asgi.routes(price, prices, within=2))
