"""The part of a connection that nodes and clients share. Begin with `call_connection`."""

__all__: list[str] = []
