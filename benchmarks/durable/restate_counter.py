"""The counter as a virtual object of Restate, for hypercorn."""

import restate

counter = restate.VirtualObject("counter")


@counter.handler()
async def add(context: restate.ObjectContext) -> int:
    value = (await context.get("value") or 0) + 1
    context.set("value", value)
    return value


app = restate.app([counter])
