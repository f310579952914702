"""The picture of a failed simulation in a real Chromium."""

import trio

from tests.support.suite.hanging import HANGS
from tests.support.suite.pytest_process import run_pytest
from tests.support.web.webdriver import RIGHT, open_browser

FAILS = """
import trio
from swimring import Request, Service

app = Service("app")

@app.on("where")
async def where(request: Request) -> str:
    return request.node.name

async def test_it(cluster):
    one, two, three = await cluster.start(3, app)
    shop = await cluster.run("shop.example", trio.sleep_forever)
    async with cluster.load(lambda node, number: node.call(where, f"<b>{number}"), rate=2):
        with cluster.partition(one, [two, three]):
            await trio.sleep(4)
        three.pause()
        shop.pause()
        await trio.sleep(2)
        three.resume()
        shop.crash()
        two.crash()
        await trio.sleep(4)
    cluster.check(lambda cluster: ["<img src=x onerror=alert(1)> is down"])
    await trio.sleep(1)
"""
BOXES = """
return [...document.querySelectorAll(arguments[0])].map(one => (
  {...one.getBoundingClientRect().toJSON(), text: one.textContent, colour: getComputedStyle(one).stroke}
));
"""
DETAILS = "return document.getElementById('details').textContent"


def middle(box):
    return round(box["x"] + box["width"] / 2), round(box["y"] + box["height"] / 2)


async def test_the_picture_has_lanes_bars_calls_and_details(tmp_path):
    (tmp_path / "test_it.py").write_text(FAILS)
    with trio.fail_after(HANGS):
        options = "--swimring-seed=1", "--swimring-picture=run.html"
        _, output = await trio.to_thread.run_sync(run_pytest, tmp_path, *options, abandon_on_cancel=True)
        assert "1 failed" in output
        async with open_browser() as browser:
            await browser.show(width=1000)
            await browser.go((tmp_path / "run.html").as_uri())
            (tmp_path / "page.png").write_bytes(await browser.picture())
            lanes = await browser.run(BOXES, "#names div")
            assert [lane["text"] for lane in lanes] == ["all nodes", "n1", "n2", "n3", "shop.example"]

            def lane_at(y):
                return next(lane["text"] for lane in lanes if lane["top"] <= y < lane["bottom"])

            [cut], [pause, stop], [end] = [
                await browser.run(BOXES, one) for one in ("rect.fault", "rect.pause", ".end")
            ]
            lives = {lane_at(box["y"]): box for box in await browser.run(BOXES, "rect.life")}
            assert [lane_at(box["y"]) for box in (cut, pause, stop)] == ["n1", "n3", "shop.example"]
            assert round(cut["width"] / pause["width"], 1) == 2
            assert abs(lives["n2"]["right"] - pause["right"]) < 2
            assert abs(lives["shop.example"]["right"] - stop["right"]) < 2
            assert abs(lives["n1"]["right"] - end["x"]) < 2

            calls = await browser.run(BOXES, "line:not(.call, .grid, .end)")
            assert len({box["colour"] for box in calls}) > 1
            for box in calls:
                caller, _, called = box["text"].replace(":", "").split()[2:5]
                assert {lane_at(box["top"]), lane_at(box["bottom"])} == {caller, called}

            await browser.click(*middle(cut))
            assert "partition n1 | n2 n3" in await browser.run(DETAILS)
            await browser.click(middle(end)[0], round(end["top"]) + 2)
            assert "<img src=x onerror=alert(1)> is down" in await browser.run(DETAILS)

            await browser.run("document.getElementById('zoom').focus()")
            await browser.press(RIGHT)
            [wider] = await browser.run(BOXES, "rect.fault")
            assert round(wider["width"] / cut["width"], 1) == 2

            assert await browser.run(BOXES, "img, b") == []
            assert await browser.run("return performance.getEntriesByType('resource').length") == 0
            assert await browser.complaints() == []
