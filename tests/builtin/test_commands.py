"""The table and the contract of swimring's own commands agree with the handlers of a node."""

from swimring import Service
from swimring._internal.commands import COMMANDS, NAMESPACE
from swimring.node.node import wiring_of


async def served_by_a_node(cluster):
    (one,) = await cluster.start(1, Service("app"))
    service = wiring_of(one.node).router._handles.__self__.dispatcher.by_name[NAMESPACE]
    return {endpoint.cmd: endpoint for endpoint in service.endpoints}


async def test_each_command_of_a_node_has_a_row_and_each_row_a_handler(cluster):
    assert (await served_by_a_node(cluster)).keys() == COMMANDS.keys()
