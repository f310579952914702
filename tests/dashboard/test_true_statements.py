"""What the dashboard states and offers is true, in a real Chromium: its findings, lists, commands and dialogs."""

import re
import shlex
import signal
import sys
from contextlib import AsyncExitStack, asynccontextmanager

import trio

from swimring.client import connect
from tests.support.monitoring import sending_bank
from tests.support.monitoring.dashboard_cluster import TOKEN
from tests.support.monitoring.on_call import OnCall
from tests.support.monitoring.sending_bank import bank
from tests.support.recipes import workflow_service
from tests.support.recipes.workflow_shop import wait_stuck
from tests.support.state import charging_shop
from tests.support.suite.hanging import HANGS
from tests.support.system.free_ports import free_port
from tests.support.system.processes import EXAMPLES, started, swimring, swimring_json
from tests.support.web.webdriver import ENTER, open_browser

BANK = f"{sending_bank.__file__}:app"
FLOWS = f"{workflow_service.__file__}:services"
CLICK = "document.querySelector(arguments[0]).click()"
RECORD_REQUESTS = """const send = fetch;
window.requests = [];
window.fetch = (request) => (requests.push(request.url), send(request))"""
HOLD_ANSWERS = """const send = fetch, held = new Promise((release) => { window.release = release; });
window.fetch = async (request) => {
  const answer = await send(request), data = await answer.json();
  await held;
  setTimeout(() => { window.isAnswered = true; });
  return { ok: answer.ok, status: answer.status, json: async () => data };
}"""
FOCUS = "return document.activeElement.id"
PARTIAL_REPORT = """const [done] = arguments;
import("./findings.js").then(({ showFindings }) => {
  showFindings({ findings: [], nodes: [{ ownership: {} }], unoffered: [], partly_read: ["bank"] });
  done(document.getElementById("all-well").textContent);
})"""


class Site:
    """The node amber, a client of it, and an engineer at its dashboard."""

    def __init__(self, folder, stack):
        self._folder, self._stack = folder, stack
        self.address = "127.0.0.1:1"

    async def start(self, name, program, *options):
        command = ["run", program, "--cluster", "bank", "--name", name, "--join", self.address, *options]
        command += ["--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0", "--storage", str(self._folder / "bank.db")]
        return await self._stack.enter_async_context(started(*command, cwd=self._folder))

    async def open(self, program):
        token = self._folder / "token"
        token.touch(mode=0o600)
        token.write_text(TOKEN)
        amber = self.amber = await self.start(
            "amber", program, "--admin-write", "--admin-inspect", "--admin-token-file", str(token)
        )
        self.browser = await self._stack.enter_async_context(open_browser())
        self.engineer = OnCall(self.browser, self._folder)
        self.address = await amber.wait_address()
        self.mesh = await self._stack.enter_async_context(connect(self.address))
        await self.browser.show(width=1440)
        await self.browser.go((await amber.wait_said("can be watched at")).split()[-1])

    async def list_running_calls(self):
        """Ask again while the node answers too late, as on a busy machine. The list does not update."""
        while True:
            await self.browser.run("document.getElementById('running').replaceChildren()")
            await self.browser.run(CLICK, "#run button")
            if "no answer within" not in await self.engineer.sees("#running", "read at"):
                return

    async def run_offered(self, words):
        """Type the command that the view offers with these words."""
        _, *arguments = shlex.split(await self.engineer.sees("#commands code", words))
        status, _, complaint = await swimring(*arguments, "--join", self.address)
        assert status == 0, complaint


@asynccontextmanager
async def open_site(folder, program):
    with trio.fail_after(2 * HANGS):
        async with AsyncExitStack() as stack:
            site = Site(folder, stack)
            await site.open(program)
            yield site, site.engineer


async def test_a_stuck_sent_call_leads_to_its_sender_its_error_and_the_command_that_ends_it(tmp_path):
    async with open_site(tmp_path, BANK) as (site, engineer):
        await site.mesh.call(bank.pay, "ada", "bob", 5)
        found = await engineer.sees("[data-check=sent] li", "last with Frozen")
        assert found.startswith("key ada of bank: its call of bank credit to key bob has waited for")
        assert not await site.browser.run("return document.getElementById('all-well').checkVisibility()")
        await engineer.checks_looks("overview")
        await engineer.clicks("[data-check=sent] a", "ada")
        assert await engineer.sees("#sent [data-label='Last error']") == "Frozen"
        await engineer.sees("#commands", "swimring state restart bank ada --drop swimring.send --id")
        assert "MARK" not in await engineer.sees("body")

        await engineer.enters_token()
        await engineer.sees("#sent", 'bank:credit("bob", coins=5, purpose="MARK rent")')
        await engineer.sees("#sent", "Frozen: MARK account")
        await engineer.checks_looks("sender")
        await site.run_offered("--drop")
        await engineer.opens("#/overview")
        await engineer.sees("#all-well", "All is well")
        assert (await site.browser.wait_for(PARTIAL_REPORT)).startswith("No fault was found on 1 node. So many keys")


async def test_a_list_of_running_calls_says_where_it_is_cut_and_when_it_was_read(tmp_path):
    async with open_site(tmp_path, BANK) as (site, engineer), trio.open_nursery() as nursery:
        for number in range(101):
            nursery.start_soon(site.mesh.call, bank.queue, f"k{number}")
        await site.mesh.call(bank.wait_queued, "clerk", 101)  # a call is in flight before its handler begins
        await engineer.sees("#tile-rate-more", "101 in flight")
        await site.browser.run(CLICK, "#run button")
        assert (await engineer.sees("#running .note", "read at")).startswith("100 calls on 1 of 1 nodes")
        await engineer.sees("#running .gap", "Not shown: 1 younger calls")
        await engineer.opens("#/handler?service=bank&handler=queue")
        await engineer.sees("#calls .gap", "81 younger calls")
        nursery.cancel_scope.cancel()


async def test_the_tasks_of_a_call_the_time_line_and_its_export_say_what_they_lack(tmp_path):
    async with open_site(tmp_path, BANK) as (site, engineer), trio.open_nursery() as nursery:
        nursery.start_soon(site.mesh.call, bank.audit, "ada", 80)
        await site.mesh.call(bank.wait_queued, "clerk", 1)
        await site.list_running_calls()
        await engineer.sees("#running .call .gap", "30 more tasks")
        for events, shown, extent in (
            (229, 229, "all events"),
            (400, 300, "the last 300 of 400 events; the export has all"),
            (1200, 300, "the last 300 of 1200 events; the export has the last 1000"),
        ):
            await site.mesh.call(bank.fill_timeline, "clerk", events)
            await site.browser.reload()
            await engineer.sees("#timeline-extent", extent)
            await site.browser.until("return document.querySelectorAll('#timeline li').length === arguments[0]", shown)
        export = await site.browser.run("return fetch('api/timeline').then((answer) => answer.json())")
        assert (len(export["entries"]), export["dropped"]) == (1000, 200)
        nursery.cancel_scope.cancel()


async def test_an_answer_reaches_only_its_own_dialog_the_focus_stays_and_a_dead_node_is_named(tmp_path):
    async with open_site(tmp_path, BANK) as (site, engineer):
        browser = site.browser
        await engineer.opens("#/key?service=bank&key=ada")
        await engineer.enters_token()
        await engineer.sees("#state")
        assert await browser.run(FOCUS) == "view-title"
        await browser.run("document.getElementById('lock').focus()")
        await browser.press(ENTER)
        await engineer.sees("form.locked")
        assert await browser.run(FOCUS) == "view-title"

        await engineer.opens("#/overview")
        await engineer.sees("[aria-label='cordon amber']")
        await browser.run(HOLD_ANSWERS)
        await browser.run(CLICK, "[aria-label='cordon amber']")
        await browser.run("document.getElementById('token').value = arguments[0]", TOKEN)
        for button in "#order-do", "#order-cancel", "[aria-label='drain amber']":
            await browser.run(CLICK, button)
        await browser.run("release()")
        await browser.until("return window.isAnswered")
        await engineer.sees("#order[open]", "drain amber?")
        assert await browser.run(FOCUS) == "order-cancel"

        await browser.run(CLICK, "#order-cancel")
        site.amber.signal(signal.SIGKILL)
        await site.amber.wait_ended()
        await engineer.opens("#/key?service=bank&key=ada")
        await engineer.sees("#detail .gap", "the node that serves this page does not answer")


async def test_a_handler_that_has_outlasted_its_caller_is_marked(tmp_path):
    async with open_site(tmp_path, f"{charging_shop.__file__}:app") as (site, engineer):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(site.mesh.call, charging_shop.hang, "ada")
            await site.mesh.call(charging_shop.wait_hanging, "ada")
            nursery.cancel_scope.cancel()
        await engineer.sees("#tile-rate-more", "1 in flight")
        await site.list_running_calls()
        await engineer.sees("#running .call .warn", "has no caller")
        await engineer.clicks("#running a", "hang")
        assert await engineer.sees("#calls [data-label=Caller]") == "has no caller"
        await engineer.clicks("#calls a", "ada")
        assert await engineer.sees("#turn [data-label=Caller]") == "has no caller"


async def test_holding_enter_confirms_no_order_and_a_forgotten_token_is_gone_from_its_dialog(tmp_path):
    async with open_site(tmp_path, BANK) as (site, engineer):
        browser = site.browser
        await engineer.sees("[aria-label='cordon amber']")
        await browser.run(RECORD_REQUESTS)
        await browser.run(CLICK, "[aria-label='cordon amber']")
        assert await browser.run("return document.activeElement.textContent") == "Cancel"
        await browser.run("document.getElementById('token').focus()")
        await browser.press(*TOKEN, ENTER)
        await engineer.sees("[aria-label='uncordon amber']")
        await browser.until("return !document.getElementById('order').open")

        await browser.run("document.querySelector(\"[aria-label='drain amber']\").focus()")
        await browser.hold_enter(repeats=5)
        await engineer.sees("#order-title", "drain amber?")
        await browser.press(ENTER)
        await browser.until("return !document.getElementById('order').open")
        assert [url.partition("/api/")[2] for url in await browser.run("return requests")] == ["orders/cordon"]

        await engineer.sees("#lock")
        await browser.run(CLICK, "#lock")
        assert await browser.run("return [...document.querySelectorAll('[type=password]')].map((f) => f.value)") == [""]
        assert await browser.run("return document.getElementById('lock').hidden")


async def test_findings_events_and_the_command_for_a_stuck_run_are_true(tmp_path):
    async with open_site(tmp_path, FLOWS) as (site, engineer):
        await workflow_service.pay.start(site.mesh, "order 7")
        await wait_stuck(workflow_service.fragile, site.mesh, "order 7")
        await engineer.clicks("#stuck a", "order 7")
        await engineer.enters_token()
        await site.run_offered("workflows cancel")
        assert (await workflow_service.fragile.status(site.mesh, "order 7")).status == "cancelled"

        await engineer.opens("#/overview")
        birch = await site.start("birch", BANK)
        await birch.wait_address()
        await site.mesh.wait_ring("bank", nodes=1)
        await swimring_json("call", "bank", "statement", "--key", "ada", "--join", site.address)
        assert "InvalidRequest" not in await engineer.sees("#traffic tr", "statement")
        assert "uncordon" not in await engineer.sees("#timeline", "birch")

        birch.signal(signal.SIGKILL)
        assert "taken over" not in await engineer.sees("[data-check=dead]", "birch")
        await engineer.sees("[data-check=unoffered]", "bank")


async def test_another_teams_dashboard_names_the_refusal_of_the_mesh_example_and_the_nodes_it_may_not_ask(tmp_path):
    example = started("--stay", "--port", str(free_port()), command=(sys.executable, str(EXAMPLES / "mesh")))
    with trio.fail_after(2 * HANGS):
        async with example as mesh, open_browser() as browser:
            try:
                engineer = OnCall(browser, tmp_path)
                await mesh.wait_said("The nodes run until")
                await browser.go(re.search(r"http://\S+", await mesh.wait_said("search can be watched at"))[0])
                found = await engineer.sees("#findings", "inventory reserve")
                assert "The access file refuses calls" in found
                assert "undeclared" not in found
                assert "OutOfStock" not in found
                await browser.run(CLICK, "#run button")
                await engineer.sees("#running .note", "0 calls on 1 of 3 nodes")
                await engineer.sees("#running .gap", "inventory, orders: the access file")
            finally:
                mesh.signal(signal.SIGINT)
                with trio.CancelScope(shield=True):
                    await mesh.wait_ended()
