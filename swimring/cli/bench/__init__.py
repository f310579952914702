"""Load generator of `swimring bench`: plan, calls, results, and nodes to measure."""

from .cluster import OBSERVERS, BenchCluster, start_cluster
from .plan import DISTRIBUTIONS, Plan
from .results import CallStats
from .runner import Load, LoadResult

__all__ = [
    "DISTRIBUTIONS",
    "OBSERVERS",
    "BenchCluster",
    "CallStats",
    "Load",
    "LoadResult",
    "Plan",
    "start_cluster",
]
