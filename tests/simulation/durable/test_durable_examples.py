"""The examples that hold the data of their users keep it when all nodes end."""

from examples import chat_room, shared_board, web_counter
from swimring.testing import open_sim_cluster, run_simulation


def test_rooms_visits_and_lines_outlast_a_power_cut():
    line = shared_board.Line("1", "#123456", [(1, 2)])

    async def main():
        async with open_sim_cluster() as cluster:
            (one,) = await cluster.start(1, chat_room.app, web_counter.app, shared_board.lines)
            await one.node.call(chat_room.say, "lobby", "ada", "hello")
            await one.node.call(web_counter.count, "home")
            await shared_board.lines.publish(one.node, "lobby/whole", line)
            await cluster.power_cut()
            assert await one.node.call(web_counter.count, "home") == 2
            async with one.node.open(chat_room.watch, "lobby") as rooms:
                assert await anext(rooms) == chat_room.Room(lines=["ada: hello"])
            async with shared_board.lines.subscribe(one.node, "lobby/whole", last=1) as drawn:
                assert (await anext(drawn)).payload == line

    run_simulation(main, seed=0)
