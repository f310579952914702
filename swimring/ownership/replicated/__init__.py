"""Keys in memory: the nodes of a service keep copies for each other.

- **Open.** `LeaseAcquirer` claims a key from all nodes that may hold it, which yields a fence and the latest copy.
  `FurtherSearch` and `SettledRounds` keep these nodes few in a large cluster.
  `Reclaimer` repairs keys after abandoned claims.
- **Commit.** `Replication` sends each checkpoint to the nodes that `Context.keepers` names.
- **Confirm.** After a pause of this process, `find_taken` asks whether other nodes have opened its keys. After a
  partition, `PartitionRecovery` asks the other side before any checkpoint is acknowledged.
- **Close.** `StateTransfer` moves copies to where the ring wants them. `KeyExpiry` drops those of unused keys, and
  `TombstoneCollector` the marks of deleted ones.
- **Leave.** `LastCopies` decides for which copies a draining node stays.

`PeerHandlers` answers the other nodes by the rules of `swimring.state.replica_rules`, and `KeyListing` lists the keys.
"""

from .backend import ReplicatedBackend
from .key_expiry import KeyExpiry
from .key_listing import KeyListing
from .peer_handlers import PeerHandlers
from .state_transfer import BANDWIDTH
from .tombstone_collector import TombstoneCollector

__all__ = ["BANDWIDTH", "KeyExpiry", "KeyListing", "PeerHandlers", "ReplicatedBackend", "TombstoneCollector"]
