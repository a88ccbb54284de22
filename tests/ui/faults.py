"""Delays or fails the requests of the open page."""
from browser import Browser, until

INSTALL = """
const [pattern, real] = [new RegExp(arguments[0]), window.fetch];
const gate = new Promise(open => (window.endFault = fails => ((window.fetch = real), open(fails))));
window.held = 0;
window.fetch = async (url, options) => {
  if (pattern.test(`${options.method} ${url}`) && (++window.held, await gate)) throw new TypeError('network error');
  return real(url, options);
};
"""


def hold_requests(browser: Browser, pattern: str = "^(PUT|DELETE) ") -> None:
    """Holds the requests whose method and URL match, until `release_requests`."""
    browser.js(INSTALL, pattern)


def release_requests(browser: Browser, fail: bool = False) -> None:
    until(lambda: browser.js("return window.held"))
    browser.js("window.endFault(arguments[0])", fail)
