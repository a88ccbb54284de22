"""Browser flows for unsaved changes in the KV editor. An unexpected dialog fails the next browser command."""
from agent_site import MASTER, Site
from browser import Browser, until
from fleet_flows import sign_in

DRAFT = "return [location.hash, document.querySelector('textarea')?.value]"
# WebDriver accepts the dialog of a real reload by itself.
ASKS_BEFORE_UNLOAD = "return !dispatchEvent(new Event('beforeunload', { cancelable: true }))"


def an_edited_key_is_not_discarded_silently(site: Site, browser: Browser) -> None:
    site.api("PUT", "/v1/kv/other", b"unrelated")
    sign_in(site, browser, "#/keys", MASTER)
    for width, _ in browser.each_size():
        is_desktop = width > 800
        site.api("PUT", "/v1/kv/greeting", b"hello")
        browser.press("greeting")
        browser.sees("5 bytes")
        browser.press("Edit")
        assert not browser.js(ASKS_BEFORE_UNLOAD)
        browser.type("textarea", " world")
        assert browser.js(ASKS_BEFORE_UNLOAD), "a reload discards the changes"
        for way_out in ("Back", "other" if is_desktop else "Keys", "Nodes", "Cancel", "Sign out"):
            if way_out == "Back":
                browser.call("back", {})
            else:
                browser.press(way_out)
            browser.answer("dismiss")
            assert browser.js(DRAFT) == ["#/keys/greeting", "hello world"], way_out
        if is_desktop:
            browser.type("input[type=search]", "g")

        site.api("DELETE", "/v1/kv/greeting")
        browser.sees("Another client deleted this key")
        browser.assert_unclipped()
        browser.press("Keep mine")
        browser.press("Save")
        browser.sees("hello world", ".value > pre")
        assert site.api("GET", "/v1/kv/greeting?raw") == b"hello world"

        browser.click(".top a[href='#/keys']")
        browser.press("New key")
        browser.type("textarea", "draft")
        browser.press("Cancel")
        browser.answer("accept")
        until(lambda: browser.js(DRAFT) == ["#/keys", None])
        assert not browser.js(ASKS_BEFORE_UNLOAD)


def an_edited_key_outlasts_the_session(site: Site, browser: Browser) -> None:
    sign_in(site, browser, "#/keys?new=1", MASTER)
    browser.type("textarea", "draft")
    site.kill()
    site.start()
    browser.sees("could not be refreshed", ".lost", 45)
    browser.press("Cancel")
    browser.answer("accept")
    browser.sees("Sign in to")
