"""Uses the dashboard in a browser as an engineer would, and checks its looks."""

import os
from pathlib import Path

import trio

from tests.support.monitoring.dashboard_cluster import TOKEN
from tests.support.web.webdriver import ENTER

AUDIT = (Path(__file__).parents[2] / "dashboard" / "auditing.js").read_text()
AXE = """return axe.run({ resultTypes: ["violations"] }).then(({ violations }) => violations
  .filter((found) => ["serious", "critical"].includes(found.impact))
  .map((found) => `${found.id}: ${found.nodes[0].html}`))"""
OVERFLOWING = """return [...document.querySelectorAll("section, .finding, td")]
  .filter((each) => each.scrollWidth > each.clientWidth + 1).map((each) => `overflows: ${each.outerHTML}`)"""
RESIZED = "return innerWidth === arguments[0] && matchMedia(`(prefers-color-scheme: ${arguments[1]})`).matches"
FIND = """const found = [...document.querySelectorAll(arguments[0])]
  .find((each) => each.checkVisibility() && each.innerText.includes(arguments[1]));"""
CLICK = """if (!found) return false;
return new Promise((shown) => { addEventListener("hashchange", () => shown(true), { once: true }); found.click(); })"""


class OnCall:
    """An engineer in front of the dashboard, who has three clicks."""

    def __init__(self, browser, folder):
        self.browser = browser
        self._folder = folder
        self._clicks = 0

    async def sees(self, selector, words=""):
        return await self.browser.until(f"{FIND} return found?.innerText", selector, words)

    async def is_alerted(self, check, verdict, words):
        self._clicks = 0
        on_first_screen = "return found && found.getBoundingClientRect().bottom + scrollY <= innerHeight"
        await self.browser.until(FIND + on_first_screen, f"[data-check={check}][data-verdict={verdict}]", words)

    async def clicks(self, selector, words=""):
        self._clicks += 1
        assert self._clicks <= 3
        await self.browser.until(FIND + CLICK, selector, words)

    async def enters_token(self, token=TOKEN):
        await self.sees("form.locked")
        await self.browser.run("const field = document.querySelector('.locked input'); field.focus(); field.select()")
        await self.browser.press(*token, ENTER)

    async def opens(self, address):
        await self.browser.run("location.hash = arguments[0]", address)

    async def checks_looks(self, name):
        browser = self.browser
        if not await browser.run("return 'axe' in window"):
            await browser.run(await trio.Path(os.environ["NODE_PATH"], "axe-core", "axe.min.js").read_text())
        for width, theme in (390, "dark"), (390, "light"), (1440, "dark"), (1440, "light"):
            await browser.show(width=width, theme=theme, motion="reduce")
            await browser.until(RESIZED, width, theme)
            faults = await browser.run(AUDIT) + await browser.run(OVERFLOWING) + await browser.run(AXE)
            if faults or os.environ.get("SCREENSHOTS"):
                (self._folder / f"{name}-{width}-{theme}.png").write_bytes(await browser.picture())
            assert faults == [], (name, width, theme)
        assert await browser.run("return document.querySelectorAll('main img').length") == 0
