"""Browser flows for the pages that show nodes and service instances."""
from agent_site import Site
from browser import Browser

LONG_TAG = "traefik.http.routers.web.rule=" + "||".join(f"Host(`shop{number}.example.com`)" for number in range(6))


def instances_show_their_id_and_long_tags(site: Site, browser: Browser) -> None:
    ids = ["web-blue", "web_" + "0123456789" * 6]
    for one in ids:
        site.api("PUT", "/v1/agent/service/register", {"Name": "web", "ID": one, "Port": 80, "Tags": [LONG_TAG, "v2"]})
    for _ in browser.each_size():
        browser.open(site.ui)
        browser.sees("web", ".rows")
        browser.assert_unclipped()
        browser.press("web")
        for text in (*ids, LONG_TAG):
            browser.sees(text, ".instance")
        browser.assert_unclipped()
