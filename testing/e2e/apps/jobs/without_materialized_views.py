"""A pytest plugin that tells SQLAlchemy's tests that the server has no materialized views.

The fixture that all tests of ComponentReflectionTest share then creates a plain view instead of a materialized one.
"""

import pytest


@pytest.hookimpl(tryfirst=True)
def pytest_collection():
    # SQLAlchemy's own conftest.py must load the requirements first.
    from sqlalchemy.testing import config, exclusions

    type(config.requirements).materialized_views = exclusions.closed()
