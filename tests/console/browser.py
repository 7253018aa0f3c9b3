"""Drives a headless Chromium through the DevTools protocol, using only aiohttp's WebSocket."""

import asyncio
import base64
import json
import shutil
import tempfile
from asyncio.subprocess import DEVNULL
from contextlib import suppress
from itertools import count
from pathlib import Path
from time import monotonic
from types import TracebackType
from typing import Any, Self

import aiohttp

_NAMES = ("chromium", "chromium-browser", "google-chrome", "chrome")
_POLL_SECONDS = 0.02
_START_SECONDS = 60.0
_REPLY_SECONDS = 30.0
_SHIFT = 8
_CONTROL = 2
_KEYS = {"Enter": (13, "\r"), "Escape": (27, ""), "ArrowDown": (40, ""), "ArrowUp": (38, ""),
         "ArrowLeft": (37, ""), "ArrowRight": (39, ""), "Tab": (9, "")}  # fmt: skip


def find_chromium() -> str | None:
    return next(filter(None, map(shutil.which, _NAMES)), None)


def _first_line(path: Path) -> str:
    """Return "" until the line has been written completely."""
    line, newline, _ = (path.read_text() if path.exists() else "").partition("\n")
    return line if newline else ""


class PageError(AssertionError):
    """The page did not reach the expected state."""


class Browser:
    """One browser tab, as an async context manager. ``errors`` collects what the page logs."""

    def __init__(self, *, width: int = 1280, height: int = 900, scale: float = 1) -> None:
        self.errors: list[str] = []
        #: Parts of the errors that the test provokes.
        self.expected: list[str] = []
        self.requested: list[str] = []
        #: The types of the native dialogs that opened; each one was dismissed.
        self.dialogs: list[str] = []
        self._dismissals: set[asyncio.Future[dict[str, Any]]] = set()
        self._size = (width, height, scale)
        self._numbers = count(1)
        self._loaded = asyncio.Event()
        self._waiting: dict[int, asyncio.Future[dict[str, Any]]] = {}

    async def __aenter__(self) -> Self:
        program = find_chromium()
        assert program is not None
        self._profile = tempfile.TemporaryDirectory(prefix="chromium-", ignore_cleanup_errors=True)
        self._process = await asyncio.create_subprocess_exec(
            program, "--headless=new", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage",
            "--no-first-run", "--no-default-browser-check", "--disable-background-networking",
            "--disable-component-update", "--disable-sync", "--disable-extensions",
            "--no-proxy-server", "--hide-scrollbars", "--remote-debugging-port=0",
            f"--user-data-dir={self._profile.name}", "about:blank",
            stdin=DEVNULL, stdout=DEVNULL, stderr=DEVNULL,
        )  # fmt: skip
        self._session = aiohttp.ClientSession()
        try:
            async with asyncio.timeout(_START_SECONDS):
                await self._connect()
        except BaseException:
            await self.__aexit__(None, None, None)
            raise
        return self

    async def _connect(self) -> None:
        # Chromium also prints its port, but its children would keep a pipe open after it exits.
        port_file = Path(self._profile.name, "DevToolsActivePort")
        while not (port := _first_line(port_file)):
            assert self._process.returncode is None, "Chromium ended before it listened"
            await asyncio.sleep(_POLL_SECONDS)
        async with self._session.get(f"http://127.0.0.1:{port}/json/list") as response:
            targets = await response.json(content_type=None)
        address = next(each["webSocketDebuggerUrl"] for each in targets if each["type"] == "page")
        self._socket = await self._session.ws_connect(address, max_msg_size=0)
        self._reader = asyncio.ensure_future(self._read())
        for domain in ("Page", "Runtime", "Log", "Network"):
            await self.send(f"{domain}.enable")
        await self.resize(*self._size)

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if hasattr(self, "_socket"):
            await self._socket.close()
            self._reader.cancel()
        await self._session.close()
        if self._process.returncode is None:
            self._process.terminate()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._process.wait(), 10)
        if self._process.returncode is None:
            self._process.kill()
            await self._process.wait()
        self._profile.cleanup()

    async def _read(self) -> None:
        async for message in self._socket:
            payload = json.loads(message.data)
            if "id" in payload:
                self._waiting.pop(payload["id"]).set_result(payload)
            else:
                self._on_event(payload["method"], payload["params"])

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
            self._dismissals.add(asyncio.ensure_future(dismissal))

    async def send(self, method: str, **parameters: Any) -> dict[str, Any]:
        """Call a DevTools method and return its result."""
        number = next(self._numbers)
        reply: asyncio.Future[dict[str, Any]] = asyncio.get_running_loop().create_future()
        self._waiting[number] = reply
        await self._socket.send_json({"id": number, "method": method, "params": parameters})
        async with asyncio.timeout(_REPLY_SECONDS):
            payload = await reply
        if "error" in payload:
            raise PageError(f"{method}: {payload['error']}")
        result: dict[str, Any] = payload["result"]
        return result

    async def open(self, url: str) -> None:
        """Navigate, and wait for the new document, so that no later call races with it."""
        self._loaded.clear()
        result = await self.send("Page.navigate", url=url)
        if "loaderId" in result:  # absent if only the fragment changed
            await self._wait_loaded()

    async def reload(self) -> None:
        self._loaded.clear()
        await self.send("Page.reload")
        await self._wait_loaded()

    async def _wait_loaded(self) -> None:
        async with asyncio.timeout(_REPLY_SECONDS):
            await self._loaded.wait()

    async def resize(self, width: int, height: int, scale: float = 1) -> None:
        await self.send(
            "Emulation.setDeviceMetricsOverride",
            width=width, height=height, deviceScaleFactor=scale, mobile=width < 600,
        )  # fmt: skip

    async def prefer(self, scheme: str) -> None:
        """Emulate the system's ``light`` or ``dark`` color scheme."""
        features = [{"name": "prefers-color-scheme", "value": scheme}]
        await self.send("Emulation.setEmulatedMedia", features=features)

    async def click(self, selector: str) -> None:
        await self.wait(f"document.querySelector({json.dumps(selector)})")
        await self.js(f"document.querySelector({json.dumps(selector)}).click()")

    async def press(self, key: str, *, control: bool = False) -> None:
        """Press a key, named as in KeyboardEvent.key."""
        code, text = _KEYS.get(key, (ord(key.upper()[0]), "" if control else key))
        modifiers = _CONTROL if control else _SHIFT if key == "?" else 0
        common: dict[str, Any] = {
            "key": key, "windowsVirtualKeyCode": code, "modifiers": modifiers,
        }  # fmt: skip
        down = {"type": "keyDown", "text": text} if text else {"type": "rawKeyDown"}
        await self.send("Input.dispatchKeyEvent", **common, **down)
        await self.send("Input.dispatchKeyEvent", **common, type="keyUp")

    async def type(self, text: str) -> None:
        """Type into the focused element, replacing the selection."""
        await self.send("Input.insertText", text=text)

    async def fill(self, selector: str, text: str) -> None:
        await self.wait(f"document.querySelector({json.dumps(selector)})")
        await self.js(
            f"{{ const field = document.querySelector({json.dumps(selector)});"
            " field.focus(); field.select(); }"
        )
        await self.type(text)

    async def js(self, expression: str) -> Any:
        """Evaluate an expression and return its value."""
        payload = await self.send(
            "Runtime.evaluate", expression=expression, returnByValue=True, awaitPromise=True
        )
        if "exceptionDetails" in payload:
            raise PageError(f"{expression}: {payload['exceptionDetails']}")
        return payload["result"].get("value")

    async def text(self, selector: str) -> str:
        """Return an element's rendered text, or "" if it does not exist."""
        found = await self.js(f"document.querySelector({json.dumps(selector)})?.innerText ?? ''")
        assert isinstance(found, str)
        return found

    async def wait(self, condition: str, seconds: float = 15.0) -> float:
        """Wait until the expression is true, and return the elapsed seconds."""
        started = monotonic()
        # Elements may not exist yet.
        guarded = f"(() => {{ try {{ return Boolean({condition}) }} catch {{ return false }} }})()"
        while not await self.js(guarded):
            if monotonic() - started > seconds:
                seen = await self.js("document.body.innerText")
                raise PageError(f"not within {seconds} s: {condition}\n{seen}\n{self.errors}")
            await asyncio.sleep(_POLL_SECONDS)
        return monotonic() - started

    async def wait_text(self, selector: str, text: str, seconds: float = 15.0) -> float:
        return await self.wait(
            f"document.querySelector({json.dumps(selector)})?.innerText"
            f".includes({json.dumps(text)})",
            seconds,
        )

    async def screenshot(self) -> bytes:
        """Return a PNG of the viewport."""
        payload = await self.send("Page.captureScreenshot", format="png")
        return base64.b64decode(payload["data"])
