"""JupyterHub (SQLAlchemy, Alembic): creates its schema, and manages users, groups and tokens through its API."""

import json
import urllib.request

from cluster import reserve_address

TOKEN = "only-for-this-test"

CONFIG = """\
from jupyterhub.proxy import Proxy


class NoProxy(Proxy):
    should_start = False

    async def get_all_routes(self):
        return {{}}

    async def add_route(self, *_):
        pass


c.JupyterHub.proxy_class = NoProxy
c.JupyterHub.authenticator_class = "null"
c.JupyterHub.db_url = "{url}"
c.JupyterHub.hub_bind_url = "http://{address}"
c.JupyterHub.services = [{{"name": "test", "api_token": "{token}"}}]
c.JupyterHub.load_roles = [{{"name": "admin", "services": ["test"]}}]
"""


def run(database, workspace):
    workspace.use_python("jupyterhub", "jupyterhub==6.1.1", "psycopg2-binary")
    address = reserve_address()
    url = database.url("postgresql+psycopg2")
    workspace.write("jupyterhub_config.py", CONFIG.format(url=url, address=address, token=TOKEN))

    def api(method, path, **body):
        data, headers = json.dumps(body).encode() if body else None, {"Authorization": f"token {TOKEN}"}
        request = urllib.request.Request(f"http://{address}/hub/api{path}", data, headers, method=method)
        with urllib.request.urlopen(request, timeout=120) as response:
            return json.loads(response.read() or "null")

    with workspace.server("jupyterhub") as hub:
        hub.wait_for("the hub to serve", lambda: api("GET", "/info"))
        names = [f"student{number}" for number in range(10)]
        api("POST", "/users", usernames=names)
        api("POST", "/groups/class", users=names[:6])
        api("POST", "/users/student1/tokens", note="laptop", expires_in=3600)
        api("DELETE", "/users/student0")
    workspace.run("jupyterhub", "upgrade-db")
    with workspace.server("jupyterhub") as hub:
        hub.wait_for("the hub to serve again", lambda: api("GET", "/info"))
        users, members = api("GET", "/users?name_filter=STUDENT"), api("GET", "/groups/class")["users"]
        tokens = api("GET", "/users/student1/tokens")["api_tokens"]
    return f"{len(users)} users, {len(members)} members, {len(tokens)} token"
