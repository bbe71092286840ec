"""Checks that apply to every page: browser errors, injected markup, accessibility and layout."""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Final, Literal

from playwright.sync_api import BrowserContext, ConsoleMessage, Page, Request, ViewportSize

from hatch_build import read_package_file

__all__ = [
    "DESKTOP",
    "HOSTILE",
    "HOSTILE_STRINGS",
    "PHONE",
    "PageMonitor",
    "assert_accessible",
    "assert_fits_phone",
    "check_page",
    "find_low_contrast",
    "save_screenshots",
]

DESKTOP: Final[ViewportSize] = {"width": 1280, "height": 800}
PHONE: Final[ViewportSize] = {"width": 390, "height": 844}

HOSTILE: Final = "\"'><img data-injected src=x onerror=alert(1)>"
"""Breaks out of text and attributes. `PageMonitor` reports any element with a `data-injected` attribute."""

HOSTILE_STRINGS: Final = (
    HOSTILE,
    "</script></textarea></title></pre><script data-injected>alert(1)</script>",
    '" data-injected="',
    "' data-injected='",
    '<a data-injected hx-post="/" hx-trigger="load">x</a>',
    "javascript:alert(1)",
    "{{ 7 * 7 }} {% raw %} ${7*7} &amp; ../%2F?#",
    "\u202eright-to-left \x1b[31m \U0001f4a5",
    "W" * 300,
)

_SCHEMES: Final[tuple[Literal["light", "dark"], ...]] = ("light", "dark")
_ROOT: Final = Path(__file__).parents[2]

_REPORT_PROBLEMS: Final = """
addEventListener("securitypolicyviolation", (event) => {
  console.error(`CSP violation: ${event.violatedDirective} ${event.blockedURI} ${event.sample}`);
});
new MutationObserver(() => {
  const element = document.querySelector("[data-injected]");
  if (element) console.error(`Injected markup: ${element.outerHTML.slice(0, 200)}`);
}).observe(document, {childList: true, subtree: true, attributeFilter: ["data-injected"]});
"""
# Colors are only final once transitions have ended.
_RUN_AXE: Final = """async (options) => {
  const transitions = document.getAnimations().filter((animation) => animation instanceof CSSTransition);
  transitions.forEach((transition) => transition.finish());
  return (await axe.run(document, {preload: false, resultTypes: ["violations"], ...options})).violations;
}"""
# Charts are resized by an observer, which runs after the next layout.
_NEXT_PAINT: Final = "new Promise((resolve) => requestAnimationFrame(() => requestAnimationFrame(resolve)))"
_FIND_OVERFLOW: Final = """() => {
  const {clientWidth, scrollWidth} = document.documentElement;
  const table = [...document.querySelectorAll(".table-scroll")].find((e) => e.scrollWidth > e.clientWidth);
  if (table) return [table.scrollWidth, [table.cloneNode().outerHTML]];
  if (scrollWidth <= clientWidth) return null;
  const outside = [...document.querySelectorAll("body *")].filter((e) => e.getBoundingClientRect().right > clientWidth);
  return [scrollWidth, outside.slice(0, 8).map((element) => element.cloneNode().outerHTML.slice(0, 120))];
}"""


class PageMonitor:
    """Collects console errors, uncaught exceptions, CSP violations, injected markup and requests to other origins."""

    def __init__(self) -> None:
        self.origins: set[str] = set()
        self.problems: list[str] = []
        self._allowed: list[str] = []

    def watch(self, context: BrowserContext) -> None:
        context.add_init_script(_REPORT_PROBLEMS)
        context.on("console", self._on_console)
        context.on("weberror", lambda error: self.problems.append(f"Uncaught exception: {error.error}"))
        context.on("request", self._on_request)

    def allow(self, *patterns: str) -> None:
        """Ignore problems that match a regular expression. Chromium logs every 4xx and 5xx response as an error."""
        self._allowed += patterns

    def assert_no_problems(self) -> None:
        unexpected = [text for text in self.problems if not any(re.search(p, text) for p in self._allowed)]
        assert not unexpected, "the browser reported:\n" + "\n".join(dict.fromkeys(unexpected))

    def _on_console(self, message: ConsoleMessage) -> None:
        if message.type == "error":
            self.problems.append(f"Console error: {message.text} ({message.location['url']})")

    def _on_request(self, request: Request) -> None:
        if not request.url.startswith(("data:", "blob:", *(f"{origin}/" for origin in self.origins))):
            self.problems.append(f"Request to another origin: {request.url}")


def check_page(page: Page, name: str = "") -> None:
    """Assert that the page is accessible and fits a phone. `name` distinguishes the screenshots of one test."""
    save_screenshots(page, name)
    assert_accessible(page)
    assert_fits_phone(page)


def assert_accessible(page: Page) -> None:
    """Assert that axe-core finds no serious or critical violation, in the light and the dark color scheme."""
    if not page.evaluate("'axe' in window"):
        page.evaluate(_axe_source())  # Unlike a script element, this is not subject to the content security policy.
    problems = []
    for scheme in _SCHEMES:
        with _emulating(page, scheme=scheme):
            problems += [
                f"{scheme}: {violation['id']}: {node['html'][:200]}\n{node['failureSummary']}"
                for violation in page.evaluate(_RUN_AXE)
                if violation["impact"] in ("serious", "critical")
                for node in violation["nodes"][:5]
            ]
    assert not problems, f"accessibility violations at {page.url}:\n" + "\n".join(problems)


def find_low_contrast(page: Page) -> list[str]:
    """Return the text that fails axe-core's check of contrast in the current color scheme."""
    page.evaluate(_axe_source())
    violations = page.evaluate(_RUN_AXE, {"runOnly": ["color-contrast"]})
    return [f"{node['html'][:200]}: {node['failureSummary']}" for each in violations for node in each["nodes"]]


def assert_fits_phone(page: Page) -> None:
    """Assert that neither the page nor one of its tables scrolls sideways at a width of 390 pixels."""
    with _emulating(page, viewport=PHONE):
        overflow = page.evaluate(_FIND_OVERFLOW)
    assert overflow is None, f"{page.url} is {overflow[0]} pixels wide on a phone:\n" + "\n".join(overflow[1])


def save_screenshots(page: Page, name: str = "") -> None:
    """Save the page in light, in dark and at phone width, if ECHOMQ_TEST_SCREENSHOTS names a directory."""
    if not (directory := os.environ.get("ECHOMQ_TEST_SCREENSHOTS")):
        return
    test = os.environ["PYTEST_CURRENT_TEST"].rpartition("::")[2].removesuffix(" (call)")
    stem = re.sub(r"\W+", "-", f"{test} {name}").strip("-")[:200]
    for scheme in _SCHEMES:
        with _emulating(page, scheme=scheme):
            page.screenshot(path=Path(directory, f"{stem}-{scheme}.png"), full_page=True, caret="initial")
    with _emulating(page, viewport=PHONE):
        page.screenshot(path=Path(directory, f"{stem}-phone.png"), full_page=True, caret="initial")


@contextmanager
def _emulating(
    page: Page, *, scheme: Literal["light", "dark"] | None = None, viewport: ViewportSize | None = None
) -> Iterator[None]:
    was_dark, previous_viewport = (
        page.evaluate("matchMedia('(prefers-color-scheme: dark)').matches"),
        page.viewport_size,
    )
    page.emulate_media(color_scheme=scheme)
    if viewport:
        page.set_viewport_size(viewport)
    page.evaluate(_NEXT_PAINT)
    try:
        yield
    finally:
        page.emulate_media(color_scheme="dark" if was_dark else "light")
        if viewport:
            page.set_viewport_size(previous_viewport or DESKTOP)


@cache
def _axe_source() -> str:
    return read_package_file(_ROOT, "axe-core", "axe.min.js").decode()
