"""The browser flow for the values that a site sends to its hub."""
from agent_site import Site
from browser import Browser, until
from fleet_flows import SLOW_S, assert_fits_phone
from fleet_sites import Sites
from plots import PLOT_NAMES

FLEET = """
assignment "freezers" {
  check {
    id       = "freezer"
    args     = ["measure"]
    interval = "1s"
  }
  values "freezers" {
    metrics  = ["air_*"]
    interval = "1s"
  }
}
"""


def sees_only_plot(browser: Browser, description: str) -> None:
    expected = f"Plot of air_celsius: {description}"
    until(lambda: [name.startswith(expected) for name in browser.js(PLOT_NAMES)] == [True], SLOW_S)


def the_values_of_a_site_are_plotted_at_the_hub(hub: Site, browser: Browser) -> None:
    reading = hub.folder / "reading"
    reading.write_text("OK | air=-18.5C volts=230")
    with Sites(hub) as sites:
        sites.start("shop-1", sites.invite(), {"fleet": {"commands": {"measure": ["cat", str(reading)]}}})
        sites.wait_for(1)
        sites.apply(FLEET)
        browser.open(hub.ui + "#/fleet/shop-1")
        sees_only_plot(browser, "now -18.5 °C, steady")
        browser.sees("freezer on harbour", "[aria-label=Values]")
        reading.write_text("OK | air=-4C volts=230")
        sees_only_plot(browser, "now -4 °C, -18.5 °C to -4 °C")
        assert_fits_phone(browser)
        reading.write_text("OK | volts=230")
        sees_only_plot(browser, "now no value, -18.5 °C to -4 °C")
