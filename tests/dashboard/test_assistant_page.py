"""The page of the assistant in a real Chromium: `nox -s dashboard`."""

import os
import signal

import trio

from examples.assistant import chats, model
from swimring.client import connect
from tests.support.suite.hanging import HANGS
from tests.support.system.free_ports import free_port
from tests.support.web.web_workers import serving_workers, wait_members
from tests.support.web.webdriver import open_browser

ASK = "document.getElementById('text').value = arguments[0]; document.getElementById('form').requestSubmit()"
ANSWERS = "[...document.querySelectorAll('.answer')].map((one) => one.textContent)"
IS_AMID = f"return {ANSWERS}.length === arguments[0] && document.getElementById('send').disabled"
IS_ANSWERED = f"return {ANSWERS}.length === arguments[0] && !document.getElementById('send').disabled"
TITLES = "return [...document.querySelectorAll('#list a')].map((one) => one.textContent).join() === arguments[0]"


async def test_no_token_is_lost_when_the_page_reloads_or_the_owner_is_killed_amid_an_answer(monkeypatch, tmp_path):
    monkeypatch.setenv("SWIMRING_STORAGE", str(tmp_path / "assistant.sqlite"))
    port, questions = free_port(), ["Is <b>this</b> safe?", "Und warum? \N{BANANA}"]
    command = "run", "examples.assistant.chats:app", "--workers", "3", "--name", "chat", "--admin", "off"
    with trio.fail_after(2 * HANGS):
        async with (
            serving_workers(*command, "--http", str(port), "--web", "examples.assistant.web:web") as workers,
            connect(service=chats.app) as mesh,
            open_browser() as browser,
        ):
            await wait_members(mesh, fresh=3, before=set())
            await browser.show(width=1000, height=600)
            await browser.go(f"http://127.0.0.1:{port}/")
            await browser.run(ASK, questions[0])
            await browser.until(IS_AMID, 1)
            assert await browser.complaints() == []
            await browser.reload()
            await browser.until(IS_ANSWERED, 1)

            await browser.run(ASK, questions[1])
            await browser.until(IS_AMID, 2)
            key = await browser.run("return `${localStorage.assistantUser}/${location.hash.slice(1)}`")
            os.kill(workers.process_of(mesh.lookup(key, chats.app).name), signal.SIGKILL)
            await browser.until(IS_ANSWERED, 2)
            assert await browser.run(f"return {ANSWERS}") == ["".join(model.answer_to(one)) for one in questions]
            (tmp_path / "page.png").write_bytes(await browser.picture())

            await browser.run("document.getElementById('fresh').click()")
            await browser.until(IS_ANSWERED, 0)
            await browser.run(ASK, "Second")
            await browser.until(TITLES, f"Second,{questions[0]}")
            await browser.run("document.getElementById('remove').click()")
            await browser.until(TITLES, questions[0])
