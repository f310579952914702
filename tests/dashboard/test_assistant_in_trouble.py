"""The page of the assistant in a real Chromium: in many tabs, on a phone, on a slow link and in an outage."""

from contextlib import asynccontextmanager

import trio

from tests.support.suite.hanging import HANGS
from tests.support.system.free_ports import free_port
from tests.support.system.processes import started
from tests.support.web.webdriver import open_browser, wait_listening

ASK = "document.getElementById('text').value = arguments[0]; document.getElementById('send').click()"
CLICK = "for (const selector of arguments) document.querySelector(selector).click()"
COUNT = "return document.querySelectorAll(arguments[0]).length"
DRAFT = "return document.getElementById('draft').textContent"
PENDING = "const line = document.getElementById('pending'); return line.checkVisibility() ? line.textContent : null"
QUESTIONS = "return [...document.querySelectorAll('.question')].map((line) => line.textContent).join()"
STATUS = "return document.getElementById('status').textContent"
TITLES = "return [...document.querySelectorAll('#list a')].map((link) => link.textContent).join() === arguments[0]"
ASK_ELSEWHERE = """
const request = new XMLHttpRequest()
request.open("POST", `/api/chats/ask?key=${location.hash.slice(1)}`, false)  // meanwhile the page sees no event
request.setRequestHeader("Content-Type", "application/json")
request.send(JSON.stringify({ text: "A refund" }));
"""
GO_TO = """
const done = arguments[0]
addEventListener("hashchange", () => done(), { once: true })
location.hash = "%s"
"""
# Each of these two is one script, so that no answer of the server comes between its steps.
DELETE_BEFORE_LOADED = f"""
return new Promise((done) => {{ addEventListener("hashchange", done, {{ once: true }}); location.hash = "a" }})
  .then(() => {{ document.getElementById("remove").click(); {QUESTIONS} }})
"""
DECIDE_TWICE = f"{CLICK}; return document.querySelectorAll('.approval button:enabled').length"


@asynccontextmanager
async def serving(port, folder):
    command = "run", "examples.assistant.answers:services", "--name", "chat", "--admin", "off", "--http", str(port)
    async with started(*command, "--web", "examples.assistant.web:web", "--storage", f"{folder}/chat.sqlite") as node:
        await wait_listening(port)
        yield node


@asynccontextmanager
async def open_assistant(folder, *, width=1000, height=600):
    port = free_port()
    with trio.fail_after(2 * HANGS):
        async with serving(port, folder), open_browser() as browser:
            await browser.show(width=width, height=height)
            await browser.go(url := f"http://127.0.0.1:{port}/")
            yield browser, url


async def wait_ends(browser, count):
    await browser.until(f"{COUNT} === arguments[1]", ".end", count)


async def ask_and_stop(browser, question):
    await browser.run(ASK, question)
    await browser.until(DRAFT)
    await browser.run(CLICK, "#stop")
    await wait_ends(browser, 1)


async def test_five_tabs_send_and_stop_and_a_hidden_one_catches_up(tmp_path):
    async with open_assistant(tmp_path) as (browser, url):
        tabs = []
        for number in range(5):
            tabs.append(await browser.new_tab())
            await browser.go(f"{url}#{number}")
            await ask_and_stop(browser, f"A long story {number}")
        await browser.wait_for(GO_TO % 1)
        await wait_ends(browser, 1)
        await browser.run(CLICK, "#remove")
        await browser.answer(agrees=True)
        await wait_ends(browser, 0)
        await browser.wait_for(GO_TO % 0)
        await wait_ends(browser, 1)
        await browser.run(ASK, "And then?")
        await wait_ends(browser, 2)

        await browser.switch_to(tabs[0])
        await wait_ends(browser, 2)
        assert await browser.run(QUESTIONS) == "A long story 0,And then?"
        await browser.switch_to(tabs[1])
        await wait_ends(browser, 0)  # it was deleted while this tab was hidden
        await ask_and_stop(browser, "Another long story")
        assert await browser.complaints() == []


async def test_three_visible_windows_work_a_refusal_has_a_reason_and_delete_asks(tmp_path):
    async with open_assistant(tmp_path) as (browser, url):
        await browser.go("about:blank")
        windows = []
        for number in range(3):
            windows.append(await browser.new_tab(in_new_window=True))
            await browser.go(f"{url}#chat{number}")
            await ask_and_stop(browser, f"A long story {number}")
        for window in windows:
            await browser.switch_to(window)
            assert await browser.run("return document.visibilityState") == "visible"
            await browser.until(TITLES, "A long story 2,A long story 1,A long story 0")

        await browser.run(ASK, "   ")
        assert await browser.run(PENDING) is None
        await browser.run(CLICK, "#remove")
        await browser.answer(agrees=False)
        await browser.run(ASK_ELSEWHERE + ASK, "Too late")
        assert "still being answered" in await browser.until("return document.getElementById('trouble').textContent")
        await browser.until(COUNT, ".approval button")
        assert (await browser.run(QUESTIONS), await browser.run(PENDING)) == ("A long story 2,A refund", "Too late")
        await browser.reload()
        assert await browser.until(PENDING) == "Too late"
        status = await browser.run("return document.getElementById('pending').dataset.status")
        assert status == "Not sent: the last question is still being answered"


async def test_the_page_fits_a_phone_and_can_be_scrolled_while_it_streams(tmp_path):
    async with open_assistant(tmp_path, width=390, height=560) as (browser, _):
        await browser.run(ASK, "A long story, please, and " + "w" * 100)
        await browser.until("return document.getElementById('scroll').scrollTop > 40")
        (tmp_path / "phone.png").write_bytes(await browser.picture())
        assert await browser.run("return [innerWidth, document.documentElement.scrollWidth]") == [390, 390]
        for name, least in ("text", 340), ("scroll", 340), ("send", 60), ("stop", 60), ("remove", 60):
            box = await browser.run("return document.getElementById(arguments[0]).getBoundingClientRect()", name)
            assert (box["width"] >= least, box["right"] <= 390, box["bottom"] <= 560) == (True, True, True), name

        before = await browser.run(f"document.getElementById('scroll').scrollTop = 0; {DRAFT}.length")
        await browser.until(f"{DRAFT}.length > arguments[0]", before + 60)
        assert await browser.run("return document.getElementById('scroll').scrollTop") == 0


async def test_a_slow_link_doubles_wipes_and_deletes_nothing_by_mistake(tmp_path):
    async with open_assistant(tmp_path) as (browser, _):
        for name in "a", "b":
            await browser.wait_for(GO_TO % name)
            await ask_and_stop(browser, f"long {name}")
        await browser.slow_down(1.5)

        # Delete concerns only what the screen shows, and the way there and back opens one stream.
        assert await browser.run(DELETE_BEFORE_LOADED) == ""
        for name in "b", "a":
            await browser.wait_for(GO_TO % name)
        await wait_ends(browser, 1)

        # A second Send asks nothing, and the next question stays in its field.
        await browser.run(ASK, "A refund")
        await browser.run(ASK, "The next question")
        await browser.until(COUNT, ".approval button")
        assert await browser.run(QUESTIONS) == "long a,A refund"
        assert await browser.run("return document.getElementById('text').value") == "The next question"

        # The first decision is the only one that is sent.
        assert await browser.run(DECIDE_TWICE, ".approval button:last-child", ".approval button") == 0
        await wait_ends(browser, 2)
        assert await browser.run(COUNT, ".tool") == 0

        # The late answer to Delete leaves the user in the conversation that they have gone to.
        await browser.run(CLICK, "#remove")
        await browser.answer(agrees=True)
        await browser.wait_for(GO_TO % "b")
        await browser.until(TITLES, "long b")
        await wait_ends(browser, 1)
        assert (await browser.run("return location.hash"), await browser.run(QUESTIONS)) == ("#b", "long b")


async def test_the_page_says_when_the_server_is_gone_and_goes_on_when_it_is_back(tmp_path):
    port = free_port()
    with trio.fail_after(2 * HANGS):
        async with open_browser() as browser:
            async with serving(port, tmp_path):
                await browser.go(f"http://127.0.0.1:{port}/")
                await ask_and_stop(browser, "A long story")
                assert not await browser.run(STATUS)
            await browser.until(STATUS)
            await browser.run(ASK, "Still there?")
            assert await browser.run(PENDING) == "Still there?"
            async with serving(port, tmp_path):
                await wait_ends(browser, 2)
                await browser.until(f"{STATUS} === ''")
                assert await browser.run(QUESTIONS) == "A long story,Still there?"
                assert await browser.run(PENDING) is None
