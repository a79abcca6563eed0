"""Tests the web console in headless Chromium, against a secure cluster that loses and regains its quorum."""

import argparse
import re
import sys

from playwright.sync_api import expect, sync_playwright

from browser import PAGES, PHONE, Tab, launch
from cluster import in_background, layout, require, run_script
from console_cluster import DATACENTERS, PASSWORD, TIMEOUT_SECONDS, ConsoleCluster

MARKUP = "'><img src=x onerror=alert(1)>"
POSITIVE = r"[0.]*[1-9]"


def create_data(cluster):
    cluster.cli("range", "split", "--prefix", "orders/", "--count", "52", "--timeout", "2m")
    cluster.cli("settings", "set", "gc.ttl", "7h")
    with cluster.sql(cluster.nodes[0]) as sql:
        sql.execute("CREATE TABLE accounts (id int PRIMARY KEY, balance int)")
        sql.execute("INSERT INTO accounts SELECT n, 100 FROM generate_series(1, 100) AS n")
        sql.execute("CREATE INDEX CONCURRENTLY accounts_by_balance ON accounts (balance)")
    cluster.cli("backup", "schedule", "set", "nightly", f"file://{cluster.stores}/backups", "--every", "1d", "--retain", "7d")
    cluster.cli("backup", "schedule", "set", "dr", f"file://{cluster.stores}/changes", "--continuous", "--retain", "7d")
    cluster.settle()


def login_and_roles(cluster, new_tab):
    with new_tab(cluster.gateway) as tab:
        tab.submit_login("bob", "not the password")
        tab.shows("wrong user name or password")
        tab.screenshot("login")
        tab.submit_login("carol")
        tab.shows("needs the role monitor")
        tab.log_in("bob")
        tab.shows("Healthy")
        require(tab.page.evaluate("document.cookie") == "", "scripts can read the token")
        for name in ("transactions", "statements"):
            tab.open(name)
            tab.shows("needs the role admin")
        copied = tab.page.context.cookies()
        tab.page.get_by_role("button", name="Log out").click()
        tab.shows("Log in to Flotilla")
        require(not tab.page.context.cookies(), "the token outlasts the logout")
        tab.page.context.add_cookies(copied)
        status = 'fetch("api/cluster", { headers: { "x-flotilla-console": "1" } }).then((response) => response.status)'
        require(tab.page.evaluate(status) == 401, "a copy of the token outlasts the logout")


def ranges(cluster, new_tab):
    with new_tab(cluster.nodes[1]) as tab:
        tab.log_in("bob")
        listed = [f"r{row['range']}" for row in cluster.query("range", "ls")]
        ids = tab.page.locator("td:first-child")
        tab.open("ranges")
        expect(ids).to_have_text(listed[:50])
        tab.page.get_by_role("link", name="Next").click()
        expect(ids).to_have_text(listed[50:])
        tab.screenshot("ranges")
        tab.page.get_by_role("link", name=listed[-1], exact=True).click()
        expect(ids).to_have_text(listed[-1:])


def what_if(cluster, new_tab):
    with new_tab(cluster.nodes[1]) as tab:
        tab.log_in("bob")
        tab.open("whatif")
        cases = [("node 1 (frankfurt)", 1, "stay available"), ("datacenter oregon", 2, "stay available")]
        for failure, nodes, verdict in [*cases, ("region us", 4, "would be unavailable")]:
            tab.page.get_by_role("combobox").select_option(label=f"Lose {failure}")
            expect(tab.page.locator(".topology .member.lost")).to_have_count(nodes)
            tab.shows(verdict)
            tab.screenshot(f"whatif-{failure.split()[0]}")


def lock_wait_across_processes(cluster, new_tab):
    update = "UPDATE accounts SET balance = 0 WHERE id = 1"
    with cluster.sql(cluster.nodes[3]) as waiter, cluster.sql(cluster.gateway) as holder:
        holder.execute("BEGIN; SELECT * FROM accounts WHERE id = 1 FOR UPDATE")
        waiting = in_background(waiter.execute, f"BEGIN; {update}; COMMIT")
        with new_tab(cluster.nodes[1]) as tab:
            tab.log_in("alice")
            tab.open("transactions")
            blocker = f"pid {holder.info.backend_pid}, alice"
            tab.shows(blocker, "on gateway", "FOR UPDATE", "accounts@accounts_pkey/1", within="tr:has-text('blocking 1')")
            tab.shows("on node 4", update, within="tr:has-text('waiting'):has-text('priority')")
            tab.screenshot("transactions")
            tab.open("statements")
            tab.shows(update, "idle in transaction", re.compile(r"SELECT balance FROM accounts WHERE id = \D", re.I))
            tab.screenshot("statements")
        holder.execute("ROLLBACK")
        waiting.result(TIMEOUT_SECONDS)


def keyboard_and_refresh(cluster, new_tab):
    with new_tab(cluster.nodes[0]) as tab:
        page = tab.page
        for label, text in (("User", "bob"), ("Password", f"{PASSWORD}\n")):
            tab.tab_to(page.get_by_label(label))
            page.keyboard.type(text)
        for name in [*reversed(PAGES), "ranges"]:
            tab.tab_to(page.locator(f"aside a[href='#/{name}']"), "Tab" if name == PAGES[-1] else "Shift+Tab")
            page.keyboard.press("Enter")
            expect(page.locator("h1")).to_be_focused()
        tab.tab_to(page.get_by_label("Key prefix"))
        page.keyboard.type("/sys")
        page.evaluate("scrollTo(0, 100)")
        tab.wait_for_refresh()
        require(page.evaluate("scrollY") == 100, "a refresh has scrolled the page")
        page.keyboard.type("tem/\n")
        expect(page.locator("td:nth-child(3)")).to_have_text(["/system/"])
        tab.open("charts")
        tab.tab_to(page.locator(".plot svg").first)
        page.keyboard.press("ArrowLeft")
        expect(page.locator(".cursor")).to_have_count(4)


def other_pages(cluster, new_tab):
    lines = ["KV requests", "SQL statements", "KV p99", "SQL p50", "(?<!→ )virginia", "frankfurt → oregon"]
    expected = {
        "hot": ["/sql/"],
        "tables": [re.compile(r"flotilla\.public\.accounts.*healthy.*KiB"), "eu, us", "application keys"],
        "backups": ["nightly", "up to date", "succeeded", "not continuous", re.compile(r"/changes.*\d s")],
        "placement": [*DATACENTERS, "unevenly spread"],
        "jobs": ["accounts_by_balance", "succeeded"],
        "events?subject=schema": ["schema.created", "alice"],
        "settings": ["gc.ttl7h"],
        "charts": ["latest point: 7", *(re.compile(line + POSITIVE) for line in lines)],
        "overview": ["Healthy", "6 of 6 nodes", "Every range is available"],
    }
    with new_tab(cluster.nodes[1]) as tab:
        tab.log_in("alice")
        for target, texts in expected.items():
            tab.open(target)
            tab.shows(*texts)
            tab.screenshot(target.split("?")[0])
        tab.shows("Node 2", "Node 5", within=".region:has-text('Region us') .datacenter:has-text('oregon')")
        tab.page.emulate_media(color_scheme="dark")
        tab.screenshot("overview-dark")


def round_trips(cluster, new_tab):
    with new_tab(cluster.gateway) as tab:
        tab.log_in("bob")
        table = tab.page.get_by_role("region", name="Round trips between regions")
        expect(table.locator("th")).to_have_text(["Region", "eu", "us"])
        measured = re.compile(POSITIVE)
        expect(table.locator("td")).to_have_text(["eu", measured, measured, "us", measured, measured])


def markup_on_a_phone(cluster, new_tab):
    cluster.add(*layout([f'region={MARKUP},dc="{MARKUP}'], sql=True))
    cluster.cli("range", "split", "--hex", (MARKUP.encode() + b"\x00\xff" + b"w" * 100).hex())
    with cluster.sql(cluster.nodes[0]) as sql:
        sql.execute(f'CREATE TABLE "{MARKUP}" (id int PRIMARY KEY, n int)')
        # The index of an empty table would be built without a job.
        sql.execute(f'INSERT INTO "{MARKUP}" VALUES (1, 1)')
        sql.execute(f'CREATE INDEX CONCURRENTLY ON "{MARKUP}" (n)')
    with new_tab(cluster.nodes[0], viewport=PHONE) as tab:
        tab.log_in("alice")
        for name in PAGES:
            tab.open("whatif?lose=node%3D7" if name == "whatif" else name)
            if name not in ("hot", "transactions", "backups", "settings"):
                tab.shows(f"/user/{MARKUP}\\x00\\xffw" if name == "ranges" else MARKUP)
            expect(tab.page.locator("main img")).to_have_count(0)
            tab.check_width()
            tab.screenshot(f"phone-{name}")
        tab.expected_errors.append("TrustedHTML")
        assign = "() => { try { document.body.innerHTML = '<p>' } catch (error) { return error.name } }"
        require(tab.page.evaluate(assign) == "TypeError", "the browser accepts strings as HTML")


def lost_datacenter(cluster, new_tab):
    cluster.settle()
    with new_tab(cluster.nodes[0]) as tab:
        tab.log_in("bob")
        tab.expected_errors.append("net::ERR_")
        cluster.nodes[0].kill()
        cluster.nodes[3].kill()
        tab.shows("Disconnected", "Region eu")
    with new_tab(cluster.nodes[1]) as tab:
        tab.log_in("bob")
        tab.shows("Degraded", "5 of 7 nodes", "No response for")
        tab.shows("under-replicated", within=".card:has-text('need attention') tbody")
        tab.screenshot("degraded-overview")
        tab.open("charts")
        # Node 1 was the collector. The charts must continue without it, and keep the past of its datacenter.
        tab.shows("latest point: 6", re.compile("Leaders per datacenter.*frankfurt0.*Bytes between"))
        tab.screenshot("degraded-charts")


def lost_quorum(cluster, new_tab):
    cluster.load.close()
    # No browser has opened the console of this node before.
    survivor = cluster.nodes[2]
    for node in cluster.nodes:
        if node.locality != survivor.locality:
            node.kill()
    expected = {
        "overview": ["2 of 7 nodes", "unreachable", "last known"],
        "charts": ["latest point: 3", "frankfurt"],
        "tables": ["with a replica on this node", "flotilla.public.accounts", "need attention"],
        "backups": ["last known", "nightly"],
        "ranges": ["with a replica on this node", "/user/orders/"],
        "hot": ["last known", "/sql/"],
        "placement": ["last known", DATACENTERS[0]],
        "whatif": ["Cannot make a prediction"],
        "transactions": ["incomplete", "Node 2"],
        "statements": ["incomplete", "accounts"],
        "jobs": ["last known", "accounts_by_balance"],
        "events": ["last known", "range."],
        "settings": ["last known", "gc.ttl7h"],
    }
    with new_tab(survivor) as tab:
        tab.log_in("alice")
        for name in PAGES:
            tab.open(name)
            tab.shows("Quorum lost", "flotilla recover", *expected[name])
            tab.screenshot(f"no-quorum-{name}")


def restart(cluster, new_tab):
    for node in cluster.nodes:
        if node.has_exited():
            node.start()
    cluster.nodes[0].wait_until_serving()
    with new_tab(cluster.nodes[2]) as survivor, new_tab(cluster.nodes[0]) as restarted:
        for tab in (survivor, restarted):
            tab.log_in("bob")
            tab.open("charts?seconds=3600")
            tab.shows("Healthy")
        first_times = [tab.page.locator(".x-axis span").first for tab in (survivor, restarted)]
        expect(first_times[1], "a restarted node must copy the history").to_have_text(first_times[0].inner_text())


CHECKS = [
    login_and_roles,
    ranges,
    what_if,
    lock_wait_across_processes,
    keyboard_and_refresh,
    other_pages,
    round_trips,
    markup_on_a_phone,
    lost_datacenter,
    lost_quorum,
    restart,
]


def run(arguments, stores):
    expect.set_options(timeout=60_000)
    with ConsoleCluster(stores) as cluster, sync_playwright() as playwright:
        cluster.populate()
        create_data(cluster)
        cluster.start_load(arguments.rate)
        chromium = launch(playwright)
        for check in CHECKS:
            check(cluster, lambda server, **options: Tab(chromium, server, arguments.screenshots, **options))
            print(f"  ok  {check.__name__}", flush=True)
    print(f"result checks={len(CHECKS)} pages={len(PAGES)} failed=0")
    return 0


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--screenshots", metavar="DIR", help="save a picture of each page in this directory")
    parser.add_argument("--rate", type=int, default=30, help="KV requests per second (default: 30)")
    sys.exit(run_script(parser, run, "console"))
