"""The storage of a node whose settings name none."""

from collections.abc import Sequence

from swimring.identity import Address, is_loopback
from swimring.storage.cluster_names import default_location, read_default_files
lazy from swimring.node import NodeSettings
lazy from swimring.service import Service


def with_default_storage(settings: NodeSettings, services: Sequence[Service]) -> NodeSettings:
    """Give a node on loopback a file for durable keys. Any other may be in a container, whose folder vanishes."""
    listen = settings.get("listen")
    is_local = listen is None or is_loopback(Address.parse(listen, setting="listen").host)
    if not (services and is_local) or settings.get("storage") is not None or settings.get("storage_file") is not None:
        return settings
    durable = [service.name for service in services if any(owned.options.durable for owned in service.owned)]
    if settings.get("cluster") is None and durable:
        read_default_files(services[0].name, durable).check_default([service.name for service in services])
    return {**settings, "storage": default_location(settings.get("cluster") or services[0].name)}
