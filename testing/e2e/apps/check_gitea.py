"""Gitea (Go, XORM): creates its schema, then serves repositories, concurrent issues, a pull request and a search."""

import base64
import concurrent.futures
import json
import urllib.error
import urllib.request

from cluster import Failed, reserve_address
from harness import expect

USER, PASSWORD = "ann", "only-for-this-test"
ISSUES = 20

CONFIG = """\
WORK_PATH = {folder}
I_AM_BEING_UNSAFE_RUNNING_AS_ROOT = true
[database]
DB_TYPE = postgres
HOST = {database.host}:{database.port}
NAME = {database.name}
USER = {database.user}
[server]
HTTP_ADDR = {host}
HTTP_PORT = {port}
DISABLE_SSH = true
OFFLINE_MODE = true
[security]
INSTALL_LOCK = true
[indexer]
ISSUE_INDEXER_TYPE = db
[cron.update_checker]
ENABLED = false
"""


class Api:
    def __init__(self, address):
        self.base = f"http://{address}/api/v1"

    def __call__(self, method, path, **body):
        credentials = base64.b64encode(f"{USER}:{PASSWORD}".encode()).decode()
        headers = {"Authorization": f"Basic {credentials}", "Content-Type": "application/json"}
        request = urllib.request.Request(self.base + path, json.dumps(body).encode(), headers, method=method)
        try:
            with urllib.request.urlopen(request, timeout=120) as response:
                return json.loads(response.read() or "null")
        except urllib.error.HTTPError as error:
            raise Failed(f"{method} {path} returned {error.code}: {error.read().decode()}") from None


def work(api):
    repository = f"/repos/{USER}/notes"
    api("POST", "/user/repos", name="notes", auto_init=True, default_branch="main")
    label = api("POST", f"{repository}/labels", name="bug", color="#ff0000")["id"]

    def open_issue(number):
        index = api("POST", f"{repository}/issues", title=f"Überprüfung {number}", labels=[label])["number"]
        api("POST", f"{repository}/issues/{index}/comments", body="Seen here too.")
        return index

    with concurrent.futures.ThreadPoolExecutor(4) as clients:
        expect("issue numbers", sorted(clients.map(open_issue, range(ISSUES))), list(range(1, ISSUES + 1)))
    api("PATCH", f"{repository}/issues/1", state="closed")
    content = base64.b64encode(b"text\n").decode()
    api("POST", f"{repository}/contents/new.txt", content=content, branch="main", new_branch="topic")
    pull = api("POST", f"{repository}/pulls", title="Add a file", base="main", head="topic")["number"]
    found = api("GET", f"{repository}/issues?state=open&type=issues&labels=bug&q=fung&limit=50")
    api("DELETE", repository)
    return f"pull request {pull}, {len(found)} open issues"


def run(database, workspace):
    # Gitea does not retry a transaction, and concurrent issues increment the same counter.
    database.use_read_committed()
    address = reserve_address()
    host, port = address.split(":")
    config = workspace.write("app.ini", CONFIG.format(folder=workspace.folder, database=database, host=host, port=port))
    gitea = ["gitea", "--config", config]
    workspace.run(*gitea, "migrate")
    account = ["--username", USER, "--password", PASSWORD, "--email", "ann@example.com", "--must-change-password=false"]
    workspace.run(*gitea, "admin", "user", "create", "--admin", *account)
    with workspace.server(*gitea, "web") as server:
        api = Api(address)
        server.wait_for("Gitea to serve", lambda: api("GET", "/version"))
        return work(api)
