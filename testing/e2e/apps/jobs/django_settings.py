"""The settings of Django's test suite. $DJANGO_DSN names a database, beside which Django creates those of the tests."""

import os

from psycopg.conninfo import conninfo_to_dict

_parts = conninfo_to_dict(os.environ["DJANGO_DSN"])
DATABASES = {
    alias: {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": _parts["dbname"],
        "USER": _parts["user"],
        "HOST": _parts["host"],
        "PORT": _parts.get("port", ""),
        "TEST": {"NAME": f"{_parts['dbname']}_{alias}"},
    }
    for alias in ("default", "other")
}
TEST_RUNNER = "django_runner.Runner"

# The rest is as in tests/test_sqlite.py, the settings that come with the suite.
SECRET_KEY = "django_tests_secret_key"
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
USE_TZ = False
