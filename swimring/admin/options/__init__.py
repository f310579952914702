"""The options of a node and of a client, as the command line and `asgi.lifespan` read them. They need cyclopts."""

__all__: list[str] = []
