"""The page of the assistant in a real Chromium, on three processes: `nox -s dashboard`."""

import os
import signal
import sqlite3
from contextlib import closing

import httpx
import trio

from examples.assistant import answers, model
from swimring.client import connect
from tests.support.suite.hanging import HANGS
from tests.support.system.free_ports import free_port
from tests.support.web.web_workers import serving_workers, wait_members
from tests.support.web.webdriver import open_browser

ASK = "document.getElementById('text').value = arguments[0]; document.getElementById('form').requestSubmit()"
ANSWERS = "return [...document.querySelectorAll('.answer')].map((line) => line.textContent)"
DRAFT = "return document.getElementById('draft').textContent"
HAS_ENDS = "return document.querySelectorAll('.end').length === arguments[0]"
CLICK = "document.querySelector(arguments[0]).click()"
TITLES = "return [...document.querySelectorAll('#list a')].map((link) => link.textContent).join() === arguments[0]"
ASK_UNTIL_DRAFT = f"""
const draft = document.getElementById('draft')  // that of a short answer is gone after two seconds
return new Promise((done) => {{
  new MutationObserver(() => draft.textContent && done()).observe(draft, {{ childList: true }})
  {ASK}
}})
"""
TIME_STOP = """
const pressed = performance.now()
new MutationObserver(() => { window.stopTook = performance.now() - pressed })
  .observe(document.getElementById('log'), { childList: true })
document.getElementById('stop').click()
"""
QUESTION = "Is <b>this</b> safe? \N{BANANA}"


def wordings_of(prompt):
    return {"".join(model.tokens_of(prompt, wording)) for wording in range(model.WORDINGS)}


def count_writes(file):
    """Return how often the keys of chats and runs were written so far."""
    with closing(sqlite3.connect(file)) as database:
        return database.execute(
            "SELECT sum(sequence) FROM swimring_states WHERE service IN ('chats', 'answers')"
        ).fetchone()[0]


async def test_an_answer_survives_a_reload_and_a_kill_and_can_be_stopped(monkeypatch, tmp_path, record_property):
    monkeypatch.setenv("SWIMRING_STORAGE", str(storage := tmp_path / "assistant.sqlite"))
    port = free_port()
    command = "run", "examples.assistant.answers:services", "--workers", "3", "--name", "chat", "--admin", "off"
    with trio.fail_after(2 * HANGS):
        async with (
            serving_workers(*command, "--http", str(port), "--web", "examples.assistant.web:web") as workers,
            connect(service=answers.services[0]) as mesh,
            open_browser() as browser,
        ):
            await wait_members(mesh, fresh=3, before=set())
            await browser.show(width=1000, height=600)
            await browser.go(f"http://127.0.0.1:{port}/")

            # A reload resumes the draft, tokens are not committed, and Stop keeps the text so far.
            await browser.run(ASK, "A long story")
            await browser.until(DRAFT)
            early = await browser.run(DRAFT)
            writes = count_writes(storage)
            assert await browser.complaints() == []
            await browser.reload()
            await browser.until(f"{DRAFT}.length > arguments[0]", len(early) + 100)
            assert (await browser.run(DRAFT)).startswith(early)
            assert count_writes(storage) - writes <= 2  # the chat may still have dropped its request to start the run
            await browser.run(TIME_STOP)
            await browser.until(HAS_ENDS, 1)
            record_property("milliseconds from Stop to its end on the page", await browser.run("return stopTook"))
            [stopped] = await browser.run(ANSWERS)
            assert any(text.startswith(stopped) and text != stopped for text in wordings_of("A long story"))

            await browser.run(ASK, "A refund, please")
            await browser.until("return document.querySelector('.approval button') !== null")
            (tmp_path / "page.png").write_bytes(await browser.picture())
            await browser.run(CLICK, ".approval button")
            await browser.until(HAS_ENDS, 2)
            assert await browser.run("return document.querySelectorAll('.tool').length") == 1

            await browser.run(ASK_UNTIL_DRAFT, QUESTION)
            run_id, _ = await anext(answers.app.runs(mesh))
            os.kill(workers.process_of(mesh.lookup(run_id, answers.app).name), signal.SIGKILL)
            await browser.until(HAS_ENDS, 3)
            *_, last = texts = await browser.run(ANSWERS)
            assert len(texts) == 4
            assert last in wordings_of(QUESTION)

            key = await browser.run("return `${localStorage.assistantTenant}/${location.hash.slice(1)}`")
            await assert_hidden_from_other_tenants(port, key)

            await browser.run(CLICK, "#fresh")
            await browser.until(HAS_ENDS, 0)
            await browser.run(ASK, "Second")
            await browser.until(TITLES, "Second,A long story")
            await browser.run(CLICK, "#stop")
            await browser.until(HAS_ENDS, 1)
            await browser.run(CLICK, "#remove")
            await browser.answer(agrees=True)
            await browser.until(TITLES, "A long story")


async def assert_hidden_from_other_tenants(port, key):
    async with httpx.AsyncClient(base_url=f"http://127.0.0.1:{port}/api/chats", trust_env=False) as client:
        assert (await client.post("/history", params={"key": key}, json={})).status_code == 401
        client.cookies["assistant_tenant"] = "other"
        for name in key, key.partition("/")[2]:
            assert (await client.post("/history", params={"key": name}, json={})).json() == []
        assert (await client.post("/mine", json={})).json()["titles"] == {}
