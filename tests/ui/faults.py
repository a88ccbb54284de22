"""Delays or fails the requests of the open page."""
from browser import Browser, until

INSTALL = """
const [pattern, real] = [new RegExp(arguments[0]), window.fetch];
const gate = new Promise(open => (window.release = open));
window.endFault = () => void (window.fetch = real);
window.held = 0;
window.fetch = async (url, options) => {
  if (pattern.test(`${options.method} ${url}`) && (++window.held, await gate)) throw new TypeError('network error');
  return real(url, options);
};
"""


def hold_requests(browser: Browser, pattern: str = "^(PUT|DELETE) ") -> None:
    """Holds the requests whose method and URL match, until `release_requests`."""
    browser.js(INSTALL, pattern)


def release_requests(browser: Browser, fail: bool = False, lasts: bool = False) -> None:
    """With `lasts`, later requests get the same result until `end_fault`."""
    until(lambda: browser.js("return window.held"))
    browser.js("if (!arguments[1]) window.endFault(); window.release(arguments[0])", fail, lasts)


def end_fault(browser: Browser) -> None:
    browser.js("window.endFault()")
