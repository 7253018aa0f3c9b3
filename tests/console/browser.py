"""What a test can do in a browser tab. `chromium.py` and `firefox.py` implement the protocols."""

import asyncio
import json
import shutil
import tempfile
from abc import ABC, abstractmethod
from asyncio.subprocess import DEVNULL
from contextlib import AsyncExitStack, suppress
from itertools import count
from pathlib import Path
from time import monotonic
from typing import Any, ClassVar, Self

import aiohttp

REPLY_SECONDS = 30.0
_POLL_SECONDS = 0.02
_START_SECONDS = 60.0
_STOP_SECONDS = 10.0
_WAIT_SECONDS = 15.0

# Scrolls to an element. Returns its center as [x, y], or the reason why a user cannot click it.
_LOCATE = """(selector) => {
  const element = document.querySelector(selector);
  if (!element) return "does not exist";
  const isVisible = element.checkVisibility({ visibilityProperty: true });
  if (!isVisible || !element.getClientRects().length) return "is not visible";
  if (element.matches(":disabled")) return "is disabled";
  element.scrollIntoView({ block: "center", inline: "center", behavior: "instant" });
  const box = element.getClientRects()[0]; // the first line, if the element wraps
  const center = [box.x + box.width / 2, box.y + box.height / 2].map(Math.floor);
  const top = document.elementFromPoint(...center);
  if (!top) return "is outside the viewport";
  return element.contains(top) ? center : `is covered by ${top.cloneNode().outerHTML}`;
}"""

# Focuses a field and selects its text. Returns false if the field cannot take the focus.
_SELECT = """(selector) => {
  const field = document.querySelector(selector);
  if (!field.checkVisibility({ visibilityProperty: true })) return false;
  field.focus();
  field.select();
  return document.activeElement === field;
}"""


class PageError(AssertionError):
    """The page did not reach the expected state."""


class Browser(ABC):
    """One browser tab, as an async context manager. It accepts any TLS certificate."""

    #: The names under which the browser may be on PATH.
    PROGRAMS: ClassVar[tuple[str, ...]]

    def __init__(self, *, width: int = 1280, height: int = 900, scale: float = 1) -> None:
        #: Uncaught exceptions, and the errors and warnings that the page logs.
        self.errors: list[str] = []
        #: Parts of the errors that the test provokes.
        self.expected: list[str] = []
        self.requested: list[str] = []
        #: The types of the native dialogs that opened; each one was dismissed.
        self.dialogs: list[str] = []
        self._size = (width, height, scale)
        self._numbers = count(1)
        self._waiting: dict[int, asyncio.Future[dict[str, Any]]] = {}

    @classmethod
    def find_program(cls) -> str | None:
        return next(filter(None, map(shutil.which, cls.PROGRAMS)), None)

    async def __aenter__(self) -> Self:
        async with AsyncExitStack() as cleanup:
            self._cleanup = cleanup
            profile = tempfile.TemporaryDirectory(prefix="browser-", ignore_cleanup_errors=True)
            self._session = await cleanup.enter_async_context(aiohttp.ClientSession())
            async with asyncio.timeout(_START_SECONDS):
                await self._start(Path(cleanup.enter_context(profile)))
                await self.resize(*self._size)
            self._cleanup = cleanup.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._cleanup.aclose()

    @abstractmethod
    async def open(self, url: str) -> None:
        """Navigate, and wait for the new document, so that no later call races with it."""

    @abstractmethod
    async def reload(self) -> None:
        """Reload, and wait for the new document."""

    @abstractmethod
    async def resize(self, width: int, height: int, scale: float = 1) -> None:
        """Set the viewport's size in CSS pixels, and the device pixel ratio."""

    @abstractmethod
    async def press(self, key: str, *, control: bool = False) -> None:
        """Press a key, named as in KeyboardEvent.key."""

    @abstractmethod
    async def type(self, text: str) -> None:
        """Insert text at the caret, replacing the selection. This sends no key events."""

    @abstractmethod
    async def js(self, expression: str) -> Any:
        """Run an expression or statements, await the last value, and return it as JSON data."""

    @abstractmethod
    async def screenshot(self) -> bytes:
        """Return a PNG of the viewport."""

    async def click(self, selector: str, seconds: float = _WAIT_SECONDS) -> None:
        """Click with the mouse, as soon as a user could. Two calls are never a double click."""
        await self._click_at(*await self._locate(selector, seconds), clicks=1)

    async def double_click(self, selector: str, seconds: float = _WAIT_SECONDS) -> None:
        """Click twice at one position, whatever appears there after the first click."""
        await self._click_at(*await self._locate(selector, seconds), clicks=2)

    async def fill(self, selector: str, text: str) -> None:
        """Replace a field's text, as soon as the field is visible and takes the focus."""
        await self.wait(f"({_SELECT})({json.dumps(selector)})")
        if text:
            await self.type(text)
        else:
            await self.press("Backspace")

    async def text(self, selector: str) -> str:
        """Return an element's rendered text, or "" if it does not exist."""
        found = await self.js(f"document.querySelector({json.dumps(selector)})?.innerText ?? ''")
        assert isinstance(found, str)
        return found

    async def is_visible(self, selector: str) -> bool:
        element = f"document.querySelector({json.dumps(selector)})"
        return await self.js(f"{element}?.checkVisibility() ?? false")

    async def wait(self, condition: str, seconds: float = _WAIT_SECONDS) -> float:
        """Wait until the expression is true, and return the elapsed seconds."""
        started = monotonic()
        # Elements may not exist yet.
        guarded = f"(() => {{ try {{ return Boolean({condition}) }} catch {{ return false }} }})()"
        while not await self.js(guarded):
            if monotonic() - started > seconds:
                raise await self._failure(f"not within {seconds} s: {condition}")
            await asyncio.sleep(_POLL_SECONDS)
        return monotonic() - started

    async def wait_text(self, selector: str, text: str, seconds: float = _WAIT_SECONDS) -> float:
        return await self.wait(
            f"document.querySelector({json.dumps(selector)})?.innerText"
            f".includes({json.dumps(text)})",
            seconds,
        )

    async def _locate(self, selector: str, seconds: float) -> list[int]:
        """Return an element's center, once it can be clicked and has stopped moving."""
        deadline = monotonic() + seconds
        previous = None
        while True:
            found = await self.js(f"({_LOCATE})({json.dumps(selector)})")
            if isinstance(found, list) and found == previous:
                return found
            if monotonic() > deadline:
                reason = found if isinstance(found, str) else "is moving"
                raise await self._failure(f"cannot click within {seconds} s: {selector} {reason}")
            previous = found
            await asyncio.sleep(_POLL_SECONDS)

    async def _failure(self, message: str) -> PageError:
        seen = await self.js("document.body.innerText")
        return PageError(f"{message}\n{seen}\n{self.errors}")

    @abstractmethod
    async def _start(self, profile: Path) -> None:
        """Launch the browser with this empty directory as its profile, and connect to a tab."""

    @abstractmethod
    async def _click_at(self, x: int, y: int, *, clicks: int) -> None:
        """Move the mouse, and click its left button, with `event.detail` counting from 1."""

    @abstractmethod
    def _on_event(self, method: str, payload: dict[str, Any]) -> None:
        """Record an event of the protocol."""

    async def _launch(self, *arguments: str, environment: dict[str, str] | None = None) -> None:
        program = self.find_program()
        assert program is not None, f"{self.PROGRAMS[0]} is not installed"
        self._process = await asyncio.create_subprocess_exec(
            program, *arguments, env=environment, stdin=DEVNULL, stdout=DEVNULL, stderr=DEVNULL
        )
        self._cleanup.push_async_callback(self._stop)

    async def _stop(self) -> None:
        if self._process.returncode is None:
            self._process.terminate()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._process.wait(), _STOP_SECONDS)
        if self._process.returncode is None:
            self._process.kill()
            await self._process.wait()

    async def _read_when_written(self, path: Path, end: str) -> str:
        """Return the text of a file that the browser writes, once it contains ``end``.

        Browsers also print their port, but their children would keep a pipe open after they exit.
        """
        while end not in (text := _text_or_empty(path)):
            assert self._process.returncode is None, "the browser ended before it listened"
            await asyncio.sleep(_POLL_SECONDS)
        return text

    async def _connect(self, address: str) -> None:
        self._socket = await self._session.ws_connect(address, max_msg_size=0)
        self._cleanup.callback(asyncio.create_task(self._read()).cancel)
        self._cleanup.push_async_callback(self._socket.close)

    async def _read(self) -> None:
        async for message in self._socket:
            payload = json.loads(message.data)
            if "id" not in payload:
                self._on_event(payload["method"], payload["params"])
            elif not (reply := self._waiting.pop(payload["id"])).cancelled():
                reply.set_result(payload)

    async def _call(self, method: str, **parameters: Any) -> dict[str, Any]:
        """Call a method and return its result. Both protocols frame their messages alike."""
        number = next(self._numbers)
        reply = self._waiting[number] = asyncio.get_running_loop().create_future()
        await self._socket.send_json({"id": number, "method": method, "params": parameters})
        async with asyncio.timeout(REPLY_SECONDS):
            payload = await reply
        if "error" in payload:
            raise PageError(f"{method}: {payload['error']} {payload.get('message', '')}")
        return payload["result"]


def _text_or_empty(path: Path) -> str:
    return path.read_text() if path.exists() else ""
