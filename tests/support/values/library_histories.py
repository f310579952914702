"""A chat in the classes of each library, and a service that keeps them."""

from dataclasses import dataclass, field
from datetime import UTC, datetime

from anthropic.types import MessageParam, TextBlock, ToolUseBlock
from langchain_core.messages import AIMessage, AnyMessage, HumanMessage, ToolMessage
from pydantic_ai import messages as ai
from pydantic_ai.usage import RequestUsage

from swimring import Request, Service

AT = {"timestamp": datetime(2030, 1, 2, tzinfo=UTC)}
IMAGE = ai.BinaryImage(b"\x89PNG\xff", media_type="image/png")
TEXT = TextBlock(type="text", text="Tea.")
TOOL_USE = ToolUseBlock(type="tool_use", id="1", name="look", input={"at": "tea"})
OF_AGENT = [
    ai.ModelRequest([ai.UserPromptPart(["What is this?", IMAGE, ai.ImageUrl("https://example.com/a.png")], **AT)]),
    ai.ModelResponse(
        [ai.ToolCallPart("look", {"at": "tea"}, "1")], usage=RequestUsage(input_tokens=5, searches=2), **AT
    ),
    ai.ModelRequest([ai.ToolReturnPart("look", [{"kind": "green"}, IMAGE], "1", **AT)]),
    ai.ModelResponse([ai.TextPart("Tea."), ai.FilePart(IMAGE)], **AT),
]
OF_LANGCHAIN = [
    HumanMessage([{"type": "text", "text": "What is this?"}], id="a"),
    AIMessage(
        "",
        id="b",
        tool_calls=[{"name": "look", "args": {"at": "tea"}, "id": "1"}],
        usage_metadata={"input_tokens": 5, "output_tokens": 1, "total_tokens": 6, "input_token_details": {"new": 2}},
    ),
    ToolMessage("green", tool_call_id="1", id="c"),
]
OF_ANTHROPIC = [{"role": "user", "content": "What is this?"}, {"role": "assistant", "content": [TOOL_USE.to_dict()]}]


@dataclass
class Chat:
    agent: list[ai.ModelMessage] = field(default_factory=list)
    langchain: list[AnyMessage] = field(default_factory=list)
    anthropic: list[MessageParam] = field(default_factory=list)


CHAT = Chat(OF_AGENT, OF_LANGCHAIN, OF_ANTHROPIC)

app = Service("chats")
chats = app.own_keys(Chat, durable=True)


@app.on("put", once=True)
async def put(request: Request, chat: Chat) -> None:
    chats.of(request).state = chat


@app.on("get", idempotent=True)
async def get(request: Request) -> Chat:
    return chats.of(request).state
