"""Small Trio programs that a seed draws, each run over memory channels and over a simulated cluster.

A program has a caller and a far side. Each has tasks that send and receive, and are cancelled at drawn moments. The
twins need not do the same, but both keep the laws of `history.Law`. The local twin shows that these are laws of Trio.

`plans` draws a program, `program` runs its two sides, and `local_twin` or `remote_twin` connects them.
"""
