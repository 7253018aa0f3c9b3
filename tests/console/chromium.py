"""Drives a headless Chromium through the DevTools protocol."""

import asyncio
import base64
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, override

from tests.console.browser import REPLY_SECONDS, Browser, PageError

_FLAGS = (
    "--headless=new", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage", "--no-first-run",
    "--no-default-browser-check", "--disable-background-networking", "--disable-component-update",
    "--disable-sync", "--disable-extensions", "--no-proxy-server", "--hide-scrollbars",
    "--ignore-certificate-errors", "--remote-debugging-port=0",
)  # fmt: skip
_SHIFT = 8
_CONTROL = 2
# The virtual key code of each named key, and the text that it produces.
_KEYS = {
    "Backspace": (8, ""), "Tab": (9, ""), "Enter": (13, "\r"), "Escape": (27, ""),
    "End": (35, ""), "Home": (36, ""),
    "ArrowLeft": (37, ""), "ArrowUp": (38, ""), "ArrowRight": (39, ""), "ArrowDown": (40, ""),
}  # fmt: skip


class Chromium(Browser):
    """Its ``errors`` include failed requests, which start with "network:"."""

    PROGRAMS = ("chromium", "chromium-browser", "google-chrome", "chrome")

    def __init__(self, **size: Any) -> None:
        super().__init__(**size)
        self._dismissals: set[asyncio.Task[dict[str, Any]]] = set()
        self._loaded = asyncio.Event()

    async def send(self, method: str, **parameters: Any) -> dict[str, Any]:
        """Call a DevTools method and return its result."""
        return await self._call(method, **parameters)

    async def prefer(self, scheme: str) -> None:
        """Emulate the system's ``light`` or ``dark`` color scheme."""
        features = [{"name": "prefers-color-scheme", "value": scheme}]
        await self.send("Emulation.setEmulatedMedia", features=features)

    @override
    async def open(self, url: str) -> None:
        self._loaded.clear()
        result = await self.send("Page.navigate", url=url)
        if "loaderId" in result:  # absent if only the fragment changed
            await asyncio.wait_for(self._loaded.wait(), REPLY_SECONDS)

    @override
    async def reload(self) -> None:
        async with self.reloading():
            await self.send("Page.reload")

    @asynccontextmanager
    async def reloading(self) -> AsyncIterator[None]:
        """Wait for the new document after a block that reloads the page."""
        self._loaded.clear()
        yield
        await asyncio.wait_for(self._loaded.wait(), REPLY_SECONDS)

    @override
    async def resize(self, width: int, height: int, scale: float = 1) -> None:
        await self.send(
            "Emulation.setDeviceMetricsOverride",
            width=width, height=height, deviceScaleFactor=scale, mobile=width < 600,
        )  # fmt: skip

    @override
    async def press(self, key: str, *, control: bool = False) -> None:
        code, text = _KEYS.get(key) or (ord(key.upper()), "" if control else key)
        modifiers = _CONTROL if control else _SHIFT if key == "?" else 0
        common = {"key": key, "windowsVirtualKeyCode": code, "modifiers": modifiers}
        down = {"type": "keyDown", "text": text} if text else {"type": "rawKeyDown"}
        await self.send("Input.dispatchKeyEvent", **common, **down)
        await self.send("Input.dispatchKeyEvent", **common, type="keyUp")

    @override
    async def type(self, text: str) -> None:
        await self.send("Input.insertText", text=text)

    @override
    async def js(self, expression: str) -> Any:
        payload = await self.send(
            "Runtime.evaluate", expression=expression, returnByValue=True, awaitPromise=True
        )
        if "exceptionDetails" in payload:
            raise PageError(f"{expression}: {payload['exceptionDetails']}")
        return payload["result"].get("value")

    @override
    async def screenshot(self) -> bytes:
        payload = await self.send("Page.captureScreenshot", format="png")
        return base64.b64decode(payload["data"])

    @override
    async def _start(self, profile: Path) -> None:
        await self._launch(*_FLAGS, f"--user-data-dir={profile}", "about:blank")
        port = (await self._read_when_written(profile / "DevToolsActivePort", "\n")).split()[0]
        async with self._session.get(f"http://127.0.0.1:{port}/json/list") as response:
            targets = await response.json(content_type=None)
        tab = next(each for each in targets if each["type"] == "page")
        await self._connect(tab["webSocketDebuggerUrl"])
        for domain in ("Page", "Runtime", "Log", "Network"):
            await self.send(f"{domain}.enable")

    @override
    async def _click_at(self, x: int, y: int, *, clicks: int) -> None:
        await self.send("Input.dispatchMouseEvent", type="mouseMoved", x=x, y=y)
        for number in range(1, clicks + 1):
            for kind in ("mousePressed", "mouseReleased"):
                await self.send(
                    "Input.dispatchMouseEvent",
                    type=kind, x=x, y=y, button="left", clickCount=number,
                )  # fmt: skip

    @override
    def _on_event(self, method: str, payload: dict[str, Any]) -> None:
        if method == "Runtime.exceptionThrown":
            details = payload["exceptionDetails"]
            self.errors.append(details.get("exception", {}).get("description", str(details)))
        elif method == "Log.entryAdded" and payload["entry"]["level"] in ("error", "warning"):
            entry = payload["entry"]
            self.errors.append(f"{entry['source']}: {entry['text']} {entry.get('url', '')}")
        elif method == "Runtime.consoleAPICalled" and payload["type"] in ("error", "warning"):
            self.errors.append(str([each.get("value") for each in payload["args"]]))
        elif method == "Network.requestWillBeSent":
            self.requested.append(payload["request"]["url"])
        elif method == "Page.loadEventFired":
            self._loaded.set()
        elif method == "Page.javascriptDialogOpening":
            self.dialogs.append(payload["type"])
            dismissal = self.send("Page.handleJavaScriptDialog", accept=False)
            self._dismissals.add(asyncio.create_task(dismissal))
