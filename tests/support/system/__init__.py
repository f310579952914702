"""Real processes, commands, ports, threads and network namespaces."""
