"""Waiting, cancelling and starting tasks, on Trio and on asyncio alike, through an `EventLoop`."""

__all__: list[str] = []
