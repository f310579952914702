"""Tries a test bed without swimring, and prints its platform. A failure here is a fault of the bed."""

# ruff: noqa: T201 - a program that prints
import sys

import cbor2
import numpy as np
import trio


async def main():
    one, other = map(trio.SocketStream, trio.socket.socketpair())
    async with one, other:
        await one.send_all(b"stream")
        assert await other.receive_some() == b"stream"
    with trio.socket.socket(type=trio.socket.SOCK_DGRAM) as datagrams:
        await datagrams.bind(("127.0.0.1", 0))
        await datagrams.sendto(b"datagram", datagrams.getsockname())
        await trio.lowlevel.wait_readable(datagrams)
        assert await datagrams.recv(100) == b"datagram"
    child = await trio.run_process([sys.executable, "-c", "print(input())"], stdin=b"pipe\n", capture_stdout=True)
    assert child.stdout.strip() == b"pipe"
    assert cbor2.dumps(int(np.ones(2).sum())) == b"\x02"  # wheels in Rust and in C


if __name__ == "__main__":
    trio.run(main)
    print(sys.platform)
