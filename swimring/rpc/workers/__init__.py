"""The Trio tasks that run handlers, and what they share over all connections. Begin with `worker_pool`.

The plain design would start a task for each call. This package departs from it in two ways, both for speed:

    eager workers       A worker runs one handler after another, until one of them waits. Most handlers never wait,
                        and a new task for each would halve the throughput.
    the moving reader   Reading a connection is a worker's job too. If a read brings a lone call, that worker runs the
                        handler itself, which saves the call an iteration of the event loop. If the handler waits, the
                        reading moves to another worker: see `ConnectionReader` in `swimring.rpc.connections`.

Both have to notice when a handler begins to wait. `stepping` is the one file here that drives a coroutine by hand.
"""

__all__: list[str] = []
