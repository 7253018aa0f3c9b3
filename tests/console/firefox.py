"""Drives a headless Firefox through WebDriver BiDi, which it serves without a separate driver."""

import base64
import json
import os
from pathlib import Path
from typing import Any, override

from tests.console.browser import Browser, PageError

_PREFERENCES = {
    # No background networking. Without DNS, only loopback and literal addresses can be reached.
    "network.dns.disabled": True,
    "network.proxy.type": 0,
    "network.trr.mode": 5,
    "network.captive-portal-service.enabled": False,
    "network.connectivity-service.enabled": False,
    "app.normandy.enabled": False,
    "app.update.disabledForTesting": True,
    "browser.newtabpage.enabled": False,
    "browser.region.network.url": "",
    "browser.safebrowsing.blockedURIs.enabled": False,
    "browser.safebrowsing.downloads.enabled": False,
    "browser.safebrowsing.malware.enabled": False,
    "browser.safebrowsing.phishing.enabled": False,
    "browser.safebrowsing.update.enabled": False,
    "browser.search.update": False,
    "browser.topsites.contile.enabled": False,
    "datareporting.healthreport.uploadEnabled": False,
    "datareporting.policy.dataSubmissionEnabled": False,
    "datareporting.usage.uploadEnabled": False,
    "dom.push.connection.enabled": False,
    "extensions.getAddons.cache.enabled": False,
    "extensions.systemAddon.update.enabled": False,
    "extensions.update.enabled": False,
    "media.gmp-manager.updateEnabled": False,
    "security.OCSP.enabled": 0,
    "services.settings.server": "data:,#remote-settings-dummy/v1",
    "telemetry.fog.test.localhost_port": -1,
    "toolkit.telemetry.unified": False,
}
_CAPABILITIES = {
    "acceptInsecureCerts": True,
    "unhandledPromptBehavior": {"default": "dismiss", "beforeUnload": "dismiss"},
}
_EVENTS = ("log.entryAdded", "network.beforeRequestSent", "browsingContext.userPromptOpened")
# WebDriver's code points for the named keys.
_CONTROL = "\ue009"
_KEYS = {
    "Backspace": "\ue003", "Tab": "\ue004", "Enter": "\ue006", "Escape": "\ue00c",
    "End": "\ue010", "Home": "\ue011",
    "ArrowLeft": "\ue012", "ArrowUp": "\ue013", "ArrowRight": "\ue014", "ArrowDown": "\ue015",
}  # fmt: skip


class Firefox(Browser):
    """Unlike Chromium, it does not log failed requests, so they are not among its ``errors``."""

    PROGRAMS = ("firefox", "firefox-esr")

    @override
    async def open(self, url: str) -> None:
        await self._call("browsingContext.navigate", context=self._tab, url=url, wait="complete")

    @override
    async def reload(self) -> None:
        await self._call("browsingContext.reload", context=self._tab, wait="complete")

    @override
    async def resize(self, width: int, height: int, scale: float = 1) -> None:
        await self._call(
            "browsingContext.setViewport",
            context=self._tab, viewport={"width": width, "height": height}, devicePixelRatio=scale,
        )  # fmt: skip

    @override
    async def press(self, key: str, *, control: bool = False) -> None:
        code = _KEYS.get(key, key)
        held = [_CONTROL, code] if control else [code]
        down = [{"type": "keyDown", "value": each} for each in held]
        up = [{"type": "keyUp", "value": each} for each in reversed(held)]
        await self._perform("key", down + up)

    @override
    async def type(self, text: str) -> None:
        # BiDi can only press keys, which would make a tab move the focus and a newline submit.
        await self.js(f"document.execCommand('insertText', false, {json.dumps(text)})")

    @override
    async def js(self, expression: str) -> Any:
        options = {"target": {"context": self._tab}, "awaitPromise": True}
        reply = await self._call(
            "script.evaluate", expression=expression, resultOwnership="root", **options
        )
        result = _script_result(reply, expression)
        if "handle" not in result:  # a primitive
            return result.get("value")
        reply = await self._call(
            "script.callFunction",
            functionDeclaration="(value) => JSON.stringify(value) ?? 'null'",
            arguments=[{"handle": result["handle"]}],
            **options,
        )
        return json.loads(_script_result(reply, expression)["value"])

    @override
    async def screenshot(self) -> bytes:
        payload = await self._call("browsingContext.captureScreenshot", context=self._tab)
        return base64.b64decode(payload["data"])

    @override
    async def _start(self, profile: Path) -> None:
        _write_preferences(profile)
        environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(profile),  # Firefox refuses to run as root in another user's home
            "MOZ_CRASHREPORTER_DISABLE": "1",
            "MOZ_REMOTE_SETTINGS_DEVTOOLS": "1",  # or a release ignores services.settings.server
        }
        await self._launch(
            "--headless", "--no-remote", "--remote-debugging-port=0", "--profile", str(profile),
            "about:blank", environment=environment,
        )  # fmt: skip
        server = await self._read_when_written(profile / "WebDriverBiDiServer.json", "}")
        await self._connect("ws://{ws_host}:{ws_port}/session".format_map(json.loads(server)))
        await self._call("session.new", capabilities={"alwaysMatch": _CAPABILITIES})
        # In the first tab, the address bar has the focus.
        self._tab = (await self._call("browsingContext.create", type="tab"))["context"]
        await self._call("session.subscribe", events=_EVENTS, contexts=[self._tab])

    @override
    async def _click_at(self, x: int, y: int, *, clicks: int) -> None:
        # Firefox counts the clicks within one list of actions.
        click = [{"type": "pointerDown", "button": 0}, {"type": "pointerUp", "button": 0}]
        await self._perform("pointer", [{"type": "pointerMove", "x": x, "y": y}, *click * clicks])

    async def _perform(self, device: str, actions: list[dict[str, Any]]) -> None:
        source = {"type": device, "id": device, "actions": actions}
        await self._call("input.performActions", context=self._tab, actions=[source])

    @override
    def _on_event(self, method: str, payload: dict[str, Any]) -> None:
        if method == "log.entryAdded" and payload["level"] in ("error", "warn"):
            self.errors.append(f"{payload['type']}: {payload['text']}")
        elif method == "network.beforeRequestSent":
            self.requested.append(payload["request"]["url"])
        elif method == "browsingContext.userPromptOpened":
            self.dialogs.append(payload["type"])


def _write_preferences(profile: Path) -> None:
    lines = (f'user_pref("{name}", {json.dumps(value)});\n' for name, value in _PREFERENCES.items())
    (profile / "user.js").write_text("".join(lines))


def _script_result(reply: dict[str, Any], expression: str) -> dict[str, Any]:
    if reply["type"] == "exception":
        raise PageError(f"{expression}: {reply['exceptionDetails']['text']}")
    return reply["result"]
