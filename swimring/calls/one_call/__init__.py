"""One `OutgoingCall`, with its id, its span and its time limit."""

__all__: list[str] = []
