"""The fixtures that the page's tests share."""

import pytest
from browser import chromium, tab
from rig import Cluster


@pytest.fixture(scope="module")
def browser():
    with chromium() as browser:
        yield browser


@pytest.fixture
def page(browser):
    with tab(browser) as page:
        yield page


@pytest.fixture
def node():
    with Cluster("n1") as cluster:
        yield cluster.start()[0]


@pytest.fixture(scope="module")
def hub():
    """A member that the tests of a module share. Each test names its own sites and keys."""
    with Cluster("n1", "n2") as cluster:
        yield cluster.start()[0]
