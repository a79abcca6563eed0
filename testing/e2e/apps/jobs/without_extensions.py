"""A pytest plugin that keeps SQLAlchemy's tests from creating citext and hstore before the first test.

The compliance suite uses neither extension, but would not start on a server that lacks them.
"""

import pytest


@pytest.hookimpl(tryfirst=True)
def pytest_sessionstart():
    # SQLAlchemy's own conftest.py must import the package first.
    from sqlalchemy.dialects.postgresql import provision

    provision._extensions.clear()
