"""Stands for the servers of a tenant: it checks each signature, and takes each event once."""

import hmac
import json
from collections import defaultdict
from dataclasses import dataclass, field

from fastapi import FastAPI, HTTPException, Request

from .services import sign

SECRET = "the secret of the receiver"  # noqa: S105 - only for this example


@dataclass
class Receiver:
    """What has arrived. A real receiver also refuses an old ``webhook-timestamp``."""

    events: defaultdict[str, dict[str, int]] = field(default_factory=lambda: defaultdict(dict))
    """By path and ``webhook-id``, the numbers of the events, in the order of their first arrival."""
    down: set[str] = field(default_factory=set)
    """The paths that answer 503."""

    def program(self) -> FastAPI:
        web = FastAPI(title="receiver")

        @web.post("/{path}", status_code=204)
        async def receive(path: str, request: Request) -> None:
            names = "webhook-id", "webhook-timestamp", "webhook-signature"
            message_id, timestamp, signature = (request.headers.get(name, "") for name in names)
            body = await request.body()
            if not hmac.compare_digest(signature.encode(), sign(SECRET, message_id, timestamp, body).encode()):
                raise HTTPException(401)
            if path in self.down:
                raise HTTPException(503)
            if message_id not in self.events[path]:
                self.events[path][message_id] = json.loads(body)["number"]
                print(path, body.decode())

        return web


web = Receiver().program()
