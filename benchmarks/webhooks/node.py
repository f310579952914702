"""The command ``swimring``, in a process that removes finished records within a round. The last release runs it too."""

from benchmarks.queues.node import remove_soon
from swimring.cli import main

if __name__ == "__main__":
    remove_soon()
    main()
