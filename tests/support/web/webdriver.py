"""A real Chromium, driven by the W3C WebDriver protocol over HTTP (https://www.w3.org/TR/webdriver2/)."""

from __future__ import annotations

import base64
import json
import shutil
import subprocess
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Final

import h11
import trio

from tests.support.system.free_ports import free_port

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

MISSING: Final = [name for name in ("chromium", "chromedriver") if shutil.which(name) is None]
"""What of it is not installed; on Debian: apt install chromium chromium-driver."""

TAB: Final = "\ue004"
ENTER: Final = "\ue007"
ESCAPE: Final = "\ue00c"
RIGHT: Final = "\ue014"

_OPTIONS: Final = [
    "--headless=new", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage", "--no-first-run", "--hide-scrollbars",
    "--disable-background-networking", "--disable-component-update", "--no-proxy-server", "--lang=en",
    "--disable-features=WebUIOmniboxPopup,WebUIOmniboxAimPopup",  # two hidden pages, which are most of a start's work
]  # fmt: skip

_UNTIL: Final = """
const done = arguments[arguments.length - 1], inside = arguments;
let looks = 0;
const look = () => {
  const found = (function () { %s }).apply(null, inside);
  if (found) done(found);
  else if (++looks < 10) requestAnimationFrame(look);
  else setTimeout(() => requestAnimationFrame(look), 100);
};
look();
"""


class Browser:
    """One window. Whatever fails in the page fails here, with what the console says."""

    def __init__(self, port: int, session: str) -> None:
        self._port = port
        self._session = session

    async def go(self, url: str) -> None:
        await self._do("url", {"url": url})

    async def new_tab(self, *, in_new_window: bool = False) -> str:
        """Open a tab in front of the others, or in a window beside theirs, and return its handle."""
        handle = (await self._do("window/new", {"type": "window" if in_new_window else "tab"}))["handle"]
        await self.switch_to(handle)
        return handle

    async def switch_to(self, handle: str) -> None:
        await self._do("window", {"handle": handle})

    async def reload(self) -> None:
        """Return when the page has loaded again. After ``location.reload()``, a script may still run in the old one."""
        await self._do("refresh", {})

    async def run(self, script: str, *arguments: object) -> Any:
        """The value that ``script`` returns in the page."""
        return await self._do("execute/sync", {"script": script, "args": list(arguments)})

    async def until(self, script: str, *arguments: object) -> Any:
        """Wait until ``script`` returns something true; it is asked with ten frames, and then every 100 ms."""
        return await self._do("execute/async", {"script": _UNTIL % script, "args": list(arguments)})

    async def wait_for(self, script: str) -> Any:
        """The value with which ``script`` calls its argument."""
        return await self._do("execute/async", {"script": script, "args": []})

    async def press(self, *keys: str) -> None:
        """Press and release keys, one after the other."""
        pressed = [{"type": each, "value": key} for key in keys for each in ("keyDown", "keyUp")]
        await self._do("actions", {"actions": [{"type": "key", "id": "keys", "actions": pressed}]})

    async def hold_enter(self, repeats: int) -> None:
        """Press Enter, let it repeat as a key does that is held down, and release it."""
        enter = {"key": "Enter", "code": "Enter", "windowsVirtualKeyCode": 13}
        for count in range(1 + repeats):
            await self._chrome(
                "Input.dispatchKeyEvent", {**enter, "type": "keyDown", "text": "\r", "autoRepeat": count > 0}
            )
        await self._chrome("Input.dispatchKeyEvent", {**enter, "type": "keyUp"})

    async def click(self, x: int, y: int) -> None:
        """Click with the mouse at a point of the window."""
        buttons = [{"type": each, "button": 0} for each in ("pointerDown", "pointerUp")]
        steps = [{"type": "pointerMove", "x": x, "y": y}, *buttons]
        await self._do("actions", {"actions": [{"type": "pointer", "id": "mouse", "actions": steps}]})

    async def answer(self, *, agrees: bool) -> None:
        """Answer the question of ``confirm()``; fail if none is open."""
        await self._do("alert/accept" if agrees else "alert/dismiss", {})

    async def call_itself(self, user_agent: str) -> None:
        await self._chrome("Emulation.setUserAgentOverride", {"userAgent": user_agent})

    async def show(self, *, width: int, height: int = 900, theme: str = "light", motion: str = "no-preference") -> None:
        """Set the size of the screen and the preferred theme."""
        size = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600}
        await self._chrome("Emulation.setDeviceMetricsOverride", size)
        liked = [
            {"name": "prefers-color-scheme", "value": theme},
            {"name": "prefers-reduced-motion", "value": motion},
        ]
        await self._chrome("Emulation.setEmulatedMedia", {"features": liked})

    async def slow_down(self, seconds: float) -> None:
        """Delay the answer to each request of this tab."""
        await self._chrome("Network.enable", {})
        link = {"offline": False, "latency": 1000 * seconds, "downloadThroughput": -1, "uploadThroughput": -1}
        await self._chrome("Network.emulateNetworkConditions", link)

    async def picture(self, area: dict[str, float] | None = None) -> bytes:
        """The whole page as a PNG, or the area with this x, y, width and height."""
        clip = {} if area is None else {"clip": {**area, "scale": 1}}
        told = await self._chrome("Page.captureScreenshot", {"captureBeyondViewport": True, **clip})
        return base64.b64decode(told["data"])

    async def complaints(self) -> list[str]:
        """What the console has said since the last time, but for information."""
        said = await self._do("se/log", {"type": "browser"})
        return [entry["message"] for entry in said if entry["level"] in {"WARNING", "SEVERE"}]

    async def end(self) -> None:
        await _ask(self._port, "DELETE", f"/session/{self._session}")

    async def _chrome(self, command: str, parameters: dict[str, Any]) -> Any:
        return await self._do("goog/cdp/execute", {"cmd": command, "params": parameters})

    async def _do(self, command: str, parameters: dict[str, Any]) -> Any:
        return await _ask(self._port, "POST", f"/session/{self._session}/{command}", parameters)


@asynccontextmanager
async def open_browser() -> AsyncIterator[Browser]:
    """A browser of its own, with nothing remembered; ended with the block."""
    # With --port=0, the driver takes a port that is free on ::1, and exits if that port is taken on 127.0.0.1.
    port = free_port()
    async with trio.open_nursery() as nursery:
        driver: trio.Process = await nursery.start(_run, ["chromedriver", f"--port={port}"])
        try:
            await _wait_listening(driver)
            options = {"args": _OPTIONS, "binary": shutil.which("chromium")}
            wanted = {
                "goog:chromeOptions": options,
                "goog:loggingPrefs": {"browser": "ALL"},
                "timeouts": {"script": 90_000},
            }
            made = await _ask(port, "POST", "/session", {"capabilities": {"alwaysMatch": wanted}})
            browser = Browser(port, made["sessionId"])
            try:
                yield browser
            finally:
                with trio.CancelScope(shield=True), trio.move_on_after(10):
                    await browser.end()
        finally:
            driver.kill()
            nursery.cancel_scope.cancel()


async def wait_listening(port: int) -> None:
    """Wait until a web server of this machine takes connections."""
    while True:
        try:
            await (await trio.open_tcp_stream("127.0.0.1", port)).aclose()
        except OSError:
            await trio.sleep(0.1)
        else:
            return


async def _run(command: list[str], *, task_status: trio.TaskStatus[trio.Process]) -> None:
    process = await trio.lowlevel.open_process(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    task_status.started(process)
    with trio.CancelScope(shield=True):
        await process.wait()


async def _wait_listening(driver: trio.Process) -> None:
    said = b""
    assert driver.stdout is not None
    async for chunk in driver.stdout:
        said += chunk
        if b"started successfully" in said:
            return
    raise RuntimeError(f"chromedriver exited with code {await driver.wait()}:\n{said.decode(errors='replace')}")


async def _ask(port: int, method: str, path: str, parameters: dict[str, Any] | None = None) -> Any:
    """One command; the value of its answer."""
    http, answer = h11.Connection(h11.CLIENT), b""
    body = b"" if parameters is None else json.dumps(parameters).encode()
    headers = [("Host", f"127.0.0.1:{port}"), ("Content-Length", str(len(body))), ("Connection", "close")]
    async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
        request = http.send(h11.Request(method=method, target=path, headers=headers)) or b""
        await stream.send_all(request + (http.send(h11.Data(data=body)) or b""))
        while not isinstance(found := http.next_event(), h11.EndOfMessage):
            if found is h11.NEED_DATA:
                http.receive_data(bytes(await stream.receive_some(65_536)))
            elif isinstance(found, h11.Data):
                answer += found.data
    value = json.loads(answer)["value"]
    if isinstance(value, dict) and "error" in value:
        raise RuntimeError(f"{value['error']}: {value['message'].splitlines()[0]}")
    return value
