"""A browser that is told what to do: Chromium by chromedriver's plain HTTP."""
import json
import os
import shutil
import socket
import subprocess
import time
import urllib.error
import urllib.request

# What would otherwise ask hosts elsewhere, at each start.
FLAGS = ["--headless=new", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking", "--disable-component-update",
         "--disable-sync", *(["--no-sandbox"] if os.geteuid() == 0 else [])]
FIRST = "return document.querySelector(arguments[0])"
TOOLS = os.environ.get("LICTOR_TOOLS") or os.path.expanduser("~/.cache/lictor/tools")
PATH = os.pathsep.join([f"{TOOLS}/bin", *os.get_exec_path()])
CHROMEDRIVER = shutil.which("chromedriver", path=PATH) or "chromedriver"
CHROMIUM = os.environ.get("CHROMIUM") or shutil.which("chromium", path=PATH) or shutil.which("google-chrome")


def request(method, url, body=None, headers=None, timeout=20):
    """The answer: JSON if it is that, else bytes."""
    data = body if isinstance(body, (bytes, type(None))) else json.dumps(body).encode()
    try:
        with urllib.request.urlopen(urllib.request.Request(url, method=method, data=data, headers=headers or {}), timeout=timeout) as answer:
            text = answer.read()
    except urllib.error.HTTPError as error:
        raise AssertionError(f"{method} {url}: {error.code} {error.read().decode()[:300]}") from error
    return json.loads(text) if text[:1] in (b"{", b"[", b'"') else text


def free_ports(count):
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports = [one.getsockname()[1] for one in sockets]
    for one in sockets:
        one.close()
    return ports


def until(what, seconds=15):
    """The first true answer of `what`."""
    end = time.monotonic() + seconds
    while not (answer := what()):
        assert time.monotonic() < end, f"waited {seconds} s in vain"
        time.sleep(0.02)
    return answer


class Browser:
    def __init__(self, folder):
        [port] = free_ports(1)
        self.process = subprocess.Popen([CHROMEDRIVER, f"--port={port}", "--log-level=SEVERE"], stdout=subprocess.DEVNULL)
        self.driver = f"http://127.0.0.1:{port}"
        until(self.listens)
        options = {"binary": CHROMIUM, "args": [*FLAGS, f"--user-data-dir={folder}/profile"]}
        wanted = {"browserName": "chrome", "goog:loggingPrefs": {"browser": "ALL"}, "goog:chromeOptions": options}
        answer = request("POST", f"{self.driver}/session", {"capabilities": {"alwaysMatch": wanted}})
        self.session = f"{self.driver}/session/{answer['value']['sessionId']}"
        self.size(1280, 800)

    def listens(self):
        try:
            return request("GET", f"{self.driver}/status")["value"]["ready"]
        except OSError:
            return False

    def end(self):
        try:
            request("DELETE", self.session)
        finally:
            self.process.terminate()
            self.process.wait()

    def call(self, path, body):
        return request("POST", f"{self.session}/{path}", body)["value"]

    def open(self, url):
        """Shows a page from its beginning, whatever was shown before."""
        self.call("url", {"url": "about:blank"})
        self.call("url", {"url": url})

    def js(self, script, *arguments):
        return self.call("execute/sync", {"script": script, "args": list(arguments)})

    def text(self, css="body"):
        return self.js("return [...document.querySelectorAll(arguments[0])].map(one => one.innerText).join('\\n')", css)

    def sees(self, text, css="body", seconds=15):
        try:
            return until(lambda: text in self.text(css), seconds)
        except AssertionError as error:
            raise AssertionError(f"{text!r} never appeared in {css}") from error

    def element(self, find, *arguments):
        """The element that a script returns, once it does, in the middle of the window."""
        found = until(lambda: self.js(find, *arguments))
        self.js("arguments[0].scrollIntoView({ block: 'center' })", found)
        return next(iter(found.values()))

    def click(self, css):
        self.call(f"element/{self.element(FIRST, css)}/click", {})

    def press(self, label):
        """Clicks the last button or link that begins with this line: what was asked stands behind what asked."""
        find = "return [...document.querySelectorAll('button, a')].findLast(one => one.innerText.trim().split('\\n')[0] === arguments[0])"
        self.call(f"element/{self.element(find, label)}/click", {})

    def clear(self, css):
        self.js("arguments[0].value = ''", {"element-6066-11e4-a52e-4f735466cecf": self.element(FIRST, css)})

    def type(self, css, text):
        self.call(f"element/{self.element(FIRST, css)}/value", {"text": text})

    def keys(self, *keys):
        actions = [{"type": kind, "value": key} for key in keys for kind in ("keyDown", "keyUp")]
        self.call("actions", {"actions": [{"type": "key", "id": "keys", "actions": actions}]})

    def size(self, width, height, scale=1):
        screen = {"width": width, "height": height, "deviceScaleFactor": scale, "mobile": width < 800}
        self.call("goog/cdp/execute", {"cmd": "Emulation.setDeviceMetricsOverride", "params": screen})

    def answer(self, choice):
        """Waits for a confirmation dialog. The choice is `accept` or `dismiss`."""
        def is_open():
            try:
                return request("GET", f"{self.session}/alert/text")
            except AssertionError:
                return False

        until(is_open)
        self.call(f"alert/{choice}", {})

    def each_size(self):
        """Runs the body of a loop at the size of a phone, and then of a desktop."""
        for size in ((320, 640), (1280, 800)):
            self.size(*size)
            yield size

    def assert_unclipped(self):
        """Fails if the page scrolls sideways, or an element cuts off its content."""
        clipped = self.js("""return [...document.querySelectorAll('html, main :not(.unseen, input)')]
            .filter(one => one.matches('html') || getComputedStyle(one).overflowX === 'hidden')
            .filter(one => one.scrollWidth > one.clientWidth).map(one => `${one.tagName}.${one.className}`)""")
        assert not clipped, f"too wide at {self.js('return location.hash')}: {clipped}"

    def complaints(self):
        """What the console holds, apart from answers that flows provoke."""
        return [line["message"] for line in self.call("se/log", {"type": "browser"}) if "Failed to load resource" not in line["message"]]
