from functools import cache

import pytest
from projects import SUFFIXES, Project


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    """Gives each language its own process, because the tests mostly wait."""
    for item in items:
        parameters = item.callspec.params if hasattr(item, "callspec") else {}
        language = parameters.get("language") or parameters.get("project", "python")
        language = "cli" if item.path.name == "test_command_line.py" else language
        is_for_all = item.path.name == "test_together.py"
        item.add_marker(pytest.mark.xdist_group("all" if is_for_all else language))


@pytest.fixture(scope="session")
def project_for(tmp_path_factory):
    return cache(lambda language: Project(language, tmp_path_factory.mktemp(language)))


@pytest.fixture(params=SUFFIXES)
def project(request, project_for):
    return project_for(request.param)
