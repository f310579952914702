"""Connections through a third member, for two members that live and cannot reach each other.

A wrong firewall rule between two nodes is a *partial partition* (Alfatafta et al., OSDI 2020). Indirect probes keep
both alive, so both keep their keys, and every claim, copy and call between them would wait for ever:

    with cluster.break_link(a, b):
        await c.node.call(add, key)  # a owns the key, and needs an answer of b to open it

The remedy lies below all protocols, as the circuit relay of libp2p does. The *dialler* opens a byte stream to a
*relay*, which dials the *target* and copies bytes both ways. TLS, the hello and the session run from end to end in this
*tunnel*, so the target may be of any release. The connection between dialler and relay is the *carrier*.

Invariant: a tunnel is asked for only after its target has answered an indirect probe, and its carrier is direct. So a
death causes no dials, and tunnels do not nest. The direct dial goes on beside the search, and fails when it would
without it. So no death is detected later.

    dialler                              relay                       target
    dials ------------------------------------------------- lost
    ping request ----------------------> ping ---------------------> ack
    ``tunnel``, with a byte stream ----> dials -------------------->
                   <-------------------- `CONNECTED`
    TLS, hello, calls <================> copies <==================>
    dials directly now and then. Of two connections that one side has dialled, both keep the later one.

    file            job
    `dialler`       searches for a relay, holds the tunnel, and returns to the direct link
    `tunnel`        the protocol between dialler and relay, and the dialler's end as a stream
    `relay`         decides who gets a tunnel, and copies its bytes
    `link_history`  remembers the links that flap, and those that needed a tunnel

The ends of a tunnel do not fill the links of its relay: see `swimring.mux.pacing`.

The hard cases have tests in tests/simulation/membership/test_detours.py.
"""

from .dialler import Detours
from .relay import Relay
from .tunnel import STREAM

__all__ = ["STREAM", "Detours", "Relay"]
