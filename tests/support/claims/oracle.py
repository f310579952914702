"""An invariant that compares each key that opens with the copies and leases of all nodes.

A claim that asks too few members raises no error: its key just begins anew. Reading the keys at the end shows little
of that, since faults may lose writes for other reasons. So the oracle looks into all nodes, which no node can.

- A key is *missed* if it opens, by a claim or from rest, while a member of its owner has a later write or a lease.
  The exception is that of the guarantees: in a partition, both sides serve. See `ClaimOracle._serve_apart`.
- A key is *unnamed* if its owner's search would not lead to the newest copy and each lease. Its claim may still find
  them by the names in answers, which hide most mistakes. So a scenario reads such a key at once.
- A round is *wrong* if a node uses it while the ring does not lead to the newest copy and each lease.
"""

from collections import Counter

import trio

from swimring.ownership.leases.lease import Lease
from swimring.ownership.leases.states import LeaseEvent
from swimring.placement import RingHistory
from swimring.testing.world.network.packet_faults import PacketKind


def context_of(one):
    return one.node._wiring.ownership._context


class ClaimOracle:
    """Watches ``state_keys``, which are in memory and of one service, for as long as ``monkeypatch`` lasts."""

    def __init__(self, cluster, monkeypatch, state_keys, *, replicas):
        self._cluster = cluster
        self._state_keys = state_keys
        self._replicas = replicas
        self._at_start = {}
        self._fences = set()
        self.violations = []
        self.counts = Counter()
        apply = Lease.apply
        confirm = RingHistory.confirm

        def checked_apply(lease, event):
            apply(lease, event)
            if event is LeaseEvent.ASSIGNED:
                others = self._members_of(lease.backend._context)
                self._at_start[lease] = [(other, other.store.get(lease.state_key)) for other in others]
            elif event is LeaseEvent.ACQUIRED:
                self._check_opened(lease)

        def checked_confirm(history, service):
            confirm(history, service)
            self._check_round(history)

        monkeypatch.setattr(Lease, "apply", checked_apply)
        monkeypatch.setattr(RingHistory, "confirm", checked_confirm)

    def claims_miss_nothing(self, _cluster):
        """The invariant, for `SimCluster.check`."""
        return self.violations[:5]

    def _report(self, text):
        self.violations.append(f"at {trio.current_time():.3f} s {text}")

    def _members_of(self, me):
        """Return the other nodes that ``me`` could ask: it has their current lives as members."""
        members = me.rings.snapshot.members
        others = (one for one in self._cluster.running if one.name != me.me and one.name in members)
        return [context_of(one) for one in others if members[one.name].generation == one.node.me.generation]

    def _check_opened(self, lease):
        me = lease.backend._context
        key = lease.state_key
        self.counts["resumed" if (key, lease.fence) in self._fences else "claimed"] += 1
        self._fences.add((key, lease.fence))
        members = {id(other) for other in self._members_of(me)}
        for other, earlier in self._at_start.pop(lease):
            if id(other) not in members:
                continue
            copy = other.store.get(key)
            if copy is not None and copy.fence > lease.fence:
                copy = earlier  # a later claim may have overtaken this one, which is then fenced
            if copy is not None and copy.last_write > lease.last_write:
                self._report_miss(me, other, f"the copy of {key}")
            held = other.leases.get(key)
            if held is not None and held.is_held and held.fence < lease.fence:
                self._report_miss(me, other, f"the lease of {key}")

    def _report_miss(self, me, other, what):
        if self._serve_apart(me, other):
            self.counts["misses across a partition"] += 1
        else:
            self._report(f"{me.me} has missed {what} on {other.me}")

    def _serve_apart(self, me, other):
        """Return whether a partition lies between the two now, and one of them has given up a node behind it.

        A side declares the nodes of the other side dead one by one, and serves the keys of each at once. If such a node
        has passed a key on behind the partition, only it could lead a claim there. The key then begins anew, just as
        if that node had kept it. A cut that has cost no membership, or that has ended, excuses nothing.
        """
        if not self._is_cut(me.me, other.me):
            return False
        running = {one.name for one in self._cluster.running}
        for side in me, other:
            given_up = running - side.rings.snapshot.members.keys()
            if any(self._is_cut(side.me, name) for name in given_up):
                return True
        return False

    def _is_cut(self, source, target):
        return self._cluster.network.core.judge(source, target, PacketKind.DATAGRAM).cut

    def _check_round(self, history):
        self.counts["rounds"] += 1
        for me in map(context_of, self._cluster.running):
            if me.history is history:
                # A member may have taken a later ring since its answer.
                alike = [one for one in self._members_of(me) if one.rings.snapshot.version == me.rings.snapshot.version]
                for key in self._state_keys:
                    if not _leads_to_all(history.holders(*key, self._replicas), key, me, alike):
                        self._report(f"{me.me} uses a wrong round: the ring does not lead to {key}")

    def unnamed(self):
        """Yield each key that is unnamed at this moment, behind its owner."""
        for one in self._cluster.awake:
            me = context_of(one)
            search = one.node._wiring.ownership._replicated.acquirer._search
            service = self._state_keys[0][0]
            gap = search.gap(service)
            others = self._members_of(me)
            for key in self._state_keys:
                if key in me.leases or me.rings.locate(*key)[0] is not me.rings.member(me.me):
                    continue
                near = search.near(key, self._replicas, gap)
                if near is not None:
                    self.counts["walks"] += bool(near)
                    names = *near, *me.history.holders(*key, self._replicas), *me.peers.overdue(service)
                    if not _leads_to_all(names, key, me, others):
                        yield one, key


def _leads_to_all(names, key, me, others):
    """Return whether the newest copy and each lease are on ``me`` or on a node of ``names``."""
    named = {*names, me.me}
    copies = [(copy.last_write, one.me in named) for one in (me, *others) if (copy := one.store.get(key))]
    serving = {one.me for one in others if key in one.leases and one.leases[key].is_held}
    return (not copies or max(copies)[1]) and serving <= named
