"""Checks Django's migrations and ORM with the models of its auth, contenttypes and sessions applications."""

import io
import sys

import django
from django.apps import apps
from django.conf import settings
from django.contrib import auth
from django.contrib.sessions.backends.db import SessionStore
from django.core.management import call_command
from django.db import IntegrityError, connection, transaction
from django.db.models import Count, F, Q, Value
from django.db.models.functions import Concat, TruncDate
from django.utils import timezone
from psycopg.conninfo import conninfo_to_dict

from steps import expect, raises, run_steps

APPLICATIONS = ["auth", "contenttypes", "sessions"]


def configure(dsn):
    """Sets Django up, and returns the models of the auth application, which cannot be imported earlier."""
    options = conninfo_to_dict(dsn)
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}
    settings.configure(
        DATABASES={"default": database},
        INSTALLED_APPS=[f"django.contrib.{name}" for name in APPLICATIONS],
        PASSWORD_HASHERS=["django.contrib.auth.hashers.MD5PasswordHasher"],
        SECRET_KEY="test",
        TIME_ZONE="UTC",
        USE_TZ=True,
    )
    django.setup()
    return apps.get_app_config("auth").models_module


def migrate(models):
    call_command("migrate", verbosity=0)
    call_command("migrate", check_unapplied=True, verbosity=0)
    expect(models.Permission.objects.filter(content_type__app_label="auth").count(), 12)


def users_and_permissions(models):
    user = models.User.objects.create_user("ada", "Ada@example.com", "secret")
    group, created = models.Group.objects.get_or_create(name="editors")
    expect(created, True)
    group.permissions.set(models.Permission.objects.filter(codename__startswith="change_", content_type__model="user"))
    user.groups.add(group)
    expect(auth.authenticate(username="ada", password="secret").get_all_permissions(), {"auth.change_user"})


def queries(models):
    users = models.User.objects
    users.bulk_create(models.User(username=f"user{number:02}") for number in range(20))
    expect(users.filter(username__regex=r"^user0").update(last_name=Concat(F("username"), Value("!"))), 10)
    found = users.filter(Q(email__iexact="ADA@example.com") | Q(last_name__icontains="ER03!")).order_by("-username")
    expect([user.username for user in found], ["user03", "ada"])
    expect(users.annotate(memberships=Count("groups")).filter(memberships=0).count(), 20)
    expect(users.annotate(day=TruncDate("date_joined")).filter(day__lte=timezone.now().date()).count(), 21)
    expect([user.username for user in users.order_by("username")[1:3].iterator()], ["user00", "user01"])


def transactions(models):
    users = models.User.objects
    with transaction.atomic():
        users.select_for_update().get(username="ada").delete()
        with raises(IntegrityError), transaction.atomic():
            models.Group.objects.create(name="editors")
    expect(users.filter(groups__name="editors").exists(), False)
    # Django's foreign keys are deferred, so only the commit may fail.
    membership = None
    with raises(IntegrityError), transaction.atomic():
        membership = models.User.groups.through.objects.create(user_id=-1, group_id=-1)
    expect(membership is not None, True)


def sessions(_):
    session = SessionStore()
    session["cart"] = [1, 2]
    session.create()
    call_command("clearsessions")
    expect(SessionStore(session.session_key)["cart"], [1, 2])


def inspect_database(_):
    output = io.StringIO()
    call_command("inspectdb", "auth_permission", stdout=output)
    expected = ["codename = models.CharField(max_length=100)", "unique_together = (('content_type', 'codename'),)"]
    expect([line for line in expected if line not in output.getvalue()], [])


def migrate_backwards(_):
    call_command("flush", interactive=False, verbosity=0)
    for name in APPLICATIONS:
        call_command("migrate", name, "zero", verbosity=0)
    expect(connection.introspection.table_names(), ["django_migrations"])


if __name__ == "__main__":
    run_steps(
        configure(sys.argv[1]),
        migrate,
        users_and_permissions,
        queries,
        transactions,
        sessions,
        inspect_database,
        migrate_backwards,
    )
