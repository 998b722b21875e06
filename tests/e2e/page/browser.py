"""Drives the page in headless Chromium, and watches for anything that must never happen."""

import re
import shutil
import sys
from contextlib import contextmanager
from pathlib import Path

from playwright.sync_api import expect, sync_playwright
from rig import PATIENCE, eventually

AXE = Path(sys.prefix, "node_modules/axe-core/axe.min.js")
# The headless shell needs half the CPU time of the whole browser.
PROGRAMS = ["chromium-headless-shell", "chromium", "chromium-browser", "google-chrome"]
# A toast disappears after a few seconds, so a slow test could miss it on the screen.
RECORD_TOASTS = """
window.toasts = [];
new MutationObserver((changes) => {
  for (const { target, addedNodes } of changes)
    if (target.id === 'toast') addedNodes.forEach((toast) => toasts.push(toast.textContent));
}).observe(document, { childList: true, subtree: true });
"""
expect.set_options(timeout=1000 * PATIENCE)


@contextmanager
def chromium(*arguments):
    path = next(filter(None, map(shutil.which, PROGRAMS)))
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=path, args=list(arguments))


@contextmanager
def tab(browser, **options):
    """Yields a page. Fails afterwards if a script threw, broke the policy or left the machine."""
    context = browser.new_context(**{"viewport": {"width": 1280, "height": 800}, **options})
    context.set_default_timeout(1000 * PATIENCE)
    context.add_init_script(RECORD_TOASTS)
    page = context.new_page()
    faults = []
    page.on("pageerror", lambda error: faults.append(error.stack))
    page.on("console", lambda line: "Security Policy" in line.text and faults.append(line.text))
    page.on(
        "dialog",
        lambda it: (
            it.accept() if it.type == "beforeunload" else (faults.append(it.message), it.dismiss())
        ),
    )
    # A token starts with `eyJ`.
    is_safe = lambda url: (
        url.startswith("data:") or re.match(r"https?://127\.0\.0\.1:", url) and "eyJ" not in url
    )
    page.on("request", lambda request: is_safe(request.url) or faults.append(request.url))
    try:
        yield page
    except Exception:
        print(*faults, page.locator("body").inner_text()[:3000], sep="\n")
        raise
    finally:
        context.close()
    assert not faults


def check_accessible(page):
    """Runs axe-core in both themes, and checks that nothing sticks out of the window."""
    if not page.evaluate("'axe' in window"):
        page.evaluate(AXE.read_text())
    for scheme in ["dark", "light"]:
        page.emulate_media(color_scheme=scheme)
        violations = page.evaluate(
            "axe.run({ preload: false }).then((result) => result.violations)"
        )
        assert not [
            (it["id"], [node["html"] + node["failureSummary"] for node in it["nodes"]])
            for it in violations
        ]
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")


def click(page, name, role="button"):
    page.get_by_role(role, name=name, exact=True).click()


def shows(page, text):
    expect(page.get_by_text(text).locator("visible=true").first).to_be_visible()


def announces(page, text):
    """Waits until a toast has had `text`. The next call sees only later toasts."""
    eventually(f"a toast says: {text}", lambda: text in page.evaluate("toasts.splice(0).join()"))


def value(page):
    return page.get_by_role("group", name="Value", exact=True)


def row(page, name):
    return page.get_by_role("treeitem", name=name, exact=True)


def save(page, text):
    page.get_by_role("textbox", name="Value").fill(text)
    click(page, "Save")


def sign_in(page, token):
    page.get_by_label("Token").fill(token)
    page.get_by_label("Token").press("Enter")
