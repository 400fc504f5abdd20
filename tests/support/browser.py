"""A minimal WebDriver client for headless Chromium."""

import base64
import contextlib
import re
import shutil
import subprocess
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx

WAIT_TIMEOUT_S = 60.0
_FLAGS = (
    "--headless=new",
    "--no-sandbox",
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--no-first-run",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
)
KEYS = {"Tab": "\ue004", "Enter": "\ue007", "Escape": "\ue00c", "Backspace": "\ue003", "Space": " "}


def is_installed() -> bool:
    return all(shutil.which(name) for name in ("chromedriver", "chromium"))


@dataclass
class Browser:
    """One window."""

    _client: httpx.Client
    _session: str

    def _request(self, method: str, path: str, body: Any = None) -> Any:
        response = self._client.request(method, f"/session/{self._session}/{path}", json=body)
        found = response.json()["value"]
        assert response.status_code == 200, found
        return found

    def open(self, url: str) -> None:
        self._request("POST", "url", {"url": url})

    @contextlib.contextmanager
    def new_tab(self) -> Iterator[None]:
        """Work in a new tab, then close it and return to the present one."""
        previous = self._request("GET", "window")
        self._request("POST", "window", {"handle": self._request("POST", "window/new", {"type": "tab"})["handle"]})
        try:
            yield
        finally:
            self._request("DELETE", "window")
            self._request("POST", "window", {"handle": previous})

    def run(self, script: str, *arguments: Any) -> Any:
        """Run a script and return its result."""
        return self._request("POST", "execute/sync", {"script": script, "args": list(arguments)})

    def until(self, script: str, *arguments: Any) -> Any:
        """Run a script repeatedly until its result is truthy, and return that result."""
        pause, until = threading.Event(), time.monotonic() + WAIT_TIMEOUT_S
        while not (found := self.run(script, *arguments)):
            assert time.monotonic() < until, f"{script} stayed {found!r}; the page says: {self.text()}"
            pause.wait(0.05)
        return found

    def text(self) -> str:
        return str(self.run("return document.body.innerText"))

    def keys(self, *names: str) -> None:
        """Press the keys named in `KEYS`, and type any other string."""
        pressed = []
        for name in names:
            for key in KEYS.get(name) or name:
                pressed += [{"type": "keyDown", "value": key}, {"type": "keyUp", "value": key}]
        self._request("POST", "actions", {"actions": [{"type": "key", "id": "keyboard", "actions": pressed}]})

    def resize(self, width: int, height: int) -> None:
        """Set the viewport, which can be narrower than Chromium's smallest window."""
        self.devtools(
            "Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=False
        )

    def devtools(self, command: str, **parameters: Any) -> Any:
        return self._request("POST", "goog/cdp/execute", {"cmd": command, "params": parameters})

    def errors(self) -> list[str]:
        """Script errors and policy violations since the last call. Failed requests are not included."""
        entries = self._request("POST", "se/log", {"type": "browser"})
        return [each["message"] for each in entries if each["level"] == "SEVERE" and each["source"] != "network"]

    def picture(self, path: Path) -> None:
        path.write_bytes(base64.b64decode(self._request("GET", "screenshot")))


@contextlib.contextmanager
def _driver() -> Iterator[int]:
    """Start chromedriver and yield its port. Retry if it exits because its IPv4 port is taken on IPv6."""
    output = ""
    for _ in range(5):
        driver = subprocess.Popen(
            ["chromedriver", "--port=0"], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
        )
        assert driver.stdout is not None
        try:
            for line in driver.stdout:
                output += line
                if found := re.search(r"successfully on port (\d+)", line):
                    yield int(found[1])
                    return
        finally:
            driver.terminate()
            driver.wait()
            driver.stdout.close()
    raise AssertionError(f"chromedriver did not start: {output}")


@contextlib.contextmanager
def open_browser(profile: Path, width: int = 1200, height: int = 1400) -> Iterator[Browser]:
    with _driver() as port, httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=WAIT_TIMEOUT_S) as client:
        options = {"args": [*_FLAGS, f"--user-data-dir={profile}", f"--window-size={width},{height}"]}
        wanted = {
            "capabilities": {"alwaysMatch": {"goog:chromeOptions": options, "goog:loggingPrefs": {"browser": "ALL"}}}
        }
        response = client.post("/session", json=wanted).json()["value"]
        session = response["sessionId"]
        try:
            yield Browser(client, session)
        finally:
            client.delete(f"/session/{session}")
