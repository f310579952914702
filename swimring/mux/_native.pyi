from collections.abc import Mapping
from typing import Final

from swimring.identity import CallId, Key

from .fast_path import PackedMessage, ReadReply, ReadRequest

VERSION: Final[int]

def pack_message(message: Mapping[str, object]) -> PackedMessage | None: ...
def read_replies(data: bytes, at: int, limit: int) -> list[ReadReply]: ...
def read_requests(data: bytes, at: int, limit: int) -> list[ReadRequest]: ...
def pack_reply(call_id: int, value: object) -> bytes: ...
def small_request(
    call_id: int,
    ns: str,
    cmd: str,
    key: Key | None,
    remaining: float,
    body: bytes,
    *,
    idempotent: bool,
    traceparent: str | None = None,
    hops: int = 0,
    once: CallId | None = None,
) -> bytes: ...
