"""What the tests of calls between keys share."""


async def start(cluster, count, *services, **settings):
    """Start nodes, and return the first when all agree."""
    nodes = await cluster.start(count, *services, **settings)
    await cluster.settled()
    return nodes[0].node


def logged(caplog, event):
    """Return the lines of the log that have the name ``event``."""
    return [one.getMessage() for one in caplog.records if getattr(one, "event", "") == event]
