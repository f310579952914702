"""Keys in memory: the nodes of a service keep copies for each other. This is primary-backup replication.

- **Open.** `LeaseAcquirer` claims a key from all nodes that may hold it, which yields a fence and the latest copy.
  `FurtherSearch` keeps these nodes few in a large cluster. `Reclaimer` repairs keys after abandoned claims.
  `MissingReplicas` opens the idle keys whose ``replicas`` a deploy has raised.
- **Commit.** `Replication` sends each checkpoint to the nodes that `Context.keepers` names.
- **Confirm.** After a pause or a partition, the folder `recovery` asks whether other nodes have opened the keys.
- **Close.** The folder `rebalancing` moves copies to where the ring wants them, and `expiry` drops those that have
  ended.

`ReplicatedBackend` joins these steps. `PeerHandlers` answers the other nodes by the rules of
`swimring.state.replication`.
Of two copies, the one with the greater *precedence* wins: the pair (version of its last write, its own version).
"""

__all__: list[str] = []
