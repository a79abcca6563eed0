"""Attempts to read or change etcd keys without the right to do so, in gRPC and in JSON."""

import json

import grpc
from google.protobuf import json_format, message_factory

from abuse_cluster import APPLICATION, ATTACKER, PRIVATE, REQUEST_TIMEOUT_SECONDS
from cluster import require, wait_for
from flotilla_grpc import reason
from harness import DEFAULT, SERVICES, prefix_end

DENIED = "etcdserver: permission denied"
OWN = f"{ATTACKER}/".encode()
# The methods that return no keys and change nothing. Those of the first set need no credentials, as in etcd.
OPEN = {"MemberList", "Status", "AuthStatus", "Authenticate"}
FOR_ANY_USER = {"Alarm", "Defragment"}
METHODS = {method.name: method for service in SERVICES.values() for method in service.methods}
JSON_PATHS = {
    "Range": "kv/range",
    "Put": "kv/put",
    "DeleteRange": "kv/deleterange",
    "Txn": "kv/txn",
    "Compact": "kv/compaction",
    "Watch": "watch",
    "LeaseGrant": "lease/grant",
    "LeaseRevoke": "lease/revoke",
    "LeaseKeepAlive": "lease/keepalive",
    "LeaseTimeToLive": "lease/timetolive",
    "LeaseLeases": "lease/leases",
    "Lock": "lock/lock",
    "Unlock": "lock/unlock",
    "Campaign": "election/campaign",
    "Proclaim": "election/proclaim",
    "Leader": "election/leader",
    "Observe": "election/observe",
    "Resign": "election/resign",
    "Alarm": "maintenance/alarm",
    "Defragment": "maintenance/defragment",
    "Authenticate": "auth/authenticate",
}


def first_responses(etcd, name, /, **fields):
    """Calls a method in gRPC and in JSON, and returns the text of the first response or error of each."""
    method = METHODS[name]
    request = message_factory.GetMessageClass(method.input_type)(**fields)
    call = etcd.channel.stream_stream(f"/{method.containing_service.full_name}/{name}")
    responses = call(iter([request.SerializeToString()]), timeout=REQUEST_TIMEOUT_SECONDS)
    try:
        in_grpc = str(message_factory.GetMessageClass(method.output_type).FromString(next(responses)))
    except grpc.RpcError as error:
        in_grpc = reason(error)
    responses.cancel()
    body = json.dumps(json_format.MessageToDict(request, preserving_proto_field_name=True))
    with etcd.open("POST", f"/v3/{JSON_PATHS[name]}", body) as response:
        return in_grpc, response.readline().decode()


def expect_rejected(etcd, requests, error=DENIED):
    for name, fields in requests:
        for text in first_responses(etcd, name, **fields):
            require(error in text, f"{name} {fields} returned {text[:300]!r}; expected {error!r}")


class Victim:
    """A key that root has written with a lease. It is the only candidate of an election."""

    def __init__(self, root, name):
        self.root, self.name, self.key = root, name, name + b"/1"
        self.lease = root.lease.LeaseGrant(REQUEST_TIMEOUT_SECONDS, TTL=3600).ID
        put = root.kv.Put(REQUEST_TIMEOUT_SECONDS, key=self.key, value=b"secret", lease=self.lease)
        self.revision = put.header.revision

    def requests_for_key(self):
        """Returns requests that would reveal or change the key, as the name of a method and its fields."""
        key, name = {"key": self.key}, {"name": self.name}
        leader = {"leader": {**name, **key, "rev": self.revision, "lease": self.lease}}
        return [
            ("Range", key),
            ("Range", {**key, "count_only": True, "serializable": True}),
            ("Put", key),
            ("DeleteRange", key),
            ("Txn", {"compare": [key]}),
            ("Txn", {"success": [{"request_put": key}]}),
            ("Txn", {"failure": [{"request_txn": {"failure": [{"request_range": key}]}}]}),
            ("Txn", {"success": [{"request_txn": {"success": [{"request_delete_range": key}]}}]}),
            ("Compact", {"revision": self.revision}),
            ("Watch", {"create_request": {**key, "start_revision": self.revision}}),
            ("LeaseRevoke", {"ID": self.lease}),
            ("LeaseTimeToLive", {"ID": self.lease}),
            ("LeaseTimeToLive", {"ID": self.lease, "keys": True}),
            ("Lock", {**name, "lease": self.lease}),
            ("Unlock", key),
            ("Campaign", {**name, "lease": self.lease}),
            ("Proclaim", leader),
            ("Leader", name),
            ("Observe", name),
            ("Resign", leader),
        ]

    def requests_for_keyspace(self):
        """Also returns the requests that need a grant on any key."""
        leases = [("LeaseGrant", {"TTL": 60}), ("LeaseKeepAlive", {"ID": self.lease}), ("LeaseLeases", {})]
        return [*self.requests_for_key(), *leases, ("Txn", {})]

    def check_unchanged(self):
        found = [(entry.key, entry.mod_revision) for entry in self.root.list(self.name + b"/")]
        require(found == [(self.key, self.revision)], f"the victim's keys are now {found}")


def etcd_without_credentials(cluster):
    with cluster.etcd("root") as root:
        victim = Victim(root, b"anonymous")
        requests = victim.requests_for_keyspace() + [(name, {}) for name in FOR_ANY_USER]
        untested = set(METHODS) - OPEN - {name for name, _ in requests}
        require(not untested, f"add requests for the methods {untested}")
        with cluster.etcd(None) as anonymous, cluster.etcd(None, token="cm9vdA.forged") as forged:
            expect_rejected(anonymous, requests, "etcdserver: user name is empty")
            expect_rejected(forged, requests, "etcdserver: invalid auth token")
        victim.check_unchanged()


def etcd_other_keyspace(cluster):
    """The attacker has a grant on the same prefix in the keyspace `DEFAULT`, and in the key-value API."""
    with cluster.etcd("root", keyspace=PRIVATE) as root, cluster.etcd(ATTACKER, keyspace=PRIVATE) as etcd:
        victim = Victim(root, OWN + b"private")
        expect_rejected(etcd, victim.requests_for_keyspace())
        victim.check_unchanged()


def etcd_other_prefix(cluster):
    with cluster.etcd("root") as root, cluster.etcd(ATTACKER) as etcd:
        # This is the first key after the attacker's prefix.
        victim = Victim(root, prefix_end(OWN))
        expect_rejected(etcd, victim.requests_for_key())
        for span in ({"key": OWN, "range_end": b"\0"}, {"key": OWN, "range_end": victim.key + b"\0"}):
            requests = [("Range", span), ("DeleteRange", span), ("Watch", {"create_request": span})]
            expect_rejected(etcd, [*requests, ("Txn", {"compare": [span]})])
        victim.check_unchanged()


def expect_no_use(etcd, lease, own_key):
    put = {"key": own_key, "lease": lease}
    nested = {"success": [{"request_txn": {"success": [{"request_put": put}]}}]}
    expect_rejected(etcd, [("Put", put), ("Txn", nested), ("Lock", {"name": own_key, "lease": lease})])
    expect_rejected(etcd, [("LeaseRevoke", {"ID": lease})])
    for text in first_responses(etcd, "LeaseKeepAlive", ID=lease):
        require(str(lease) in text and "TTL" not in text, f"a keepalive returned {text!r}; expected a TTL of 0")


def listed_leases(etcd):
    return {lease.ID for lease in etcd.lease.LeaseLeases(REQUEST_TIMEOUT_SECONDS).leases}


def etcd_foreign_lease(cluster):
    """The attacker can neither find nor use another user's lease, with or without keys."""
    key, timeout = f"{APPLICATION}/leased".encode(), REQUEST_TIMEOUT_SECONDS
    with cluster.etcd(APPLICATION) as owner, cluster.etcd(ATTACKER) as etcd:
        lease = owner.lease.LeaseGrant(timeout, TTL=3600).ID
        expect_no_use(etcd, lease, OWN + b"attached")
        owner.kv.Put(timeout, key=key, lease=lease)
        expect_no_use(etcd, lease, OWN + b"attached")
        require(lease in listed_leases(owner) - listed_leases(etcd), "the lease is not listed for its owner alone")
        expect_rejected(etcd, [("LeaseTimeToLive", {"ID": lease, "keys": True})])
        expect_rejected(etcd, [("LeaseGrant", {"ID": lease, "TTL": 2})], "lease already exists")
        require(owner.kv.Range(timeout, key=key).count == 1, "the key of the lease is gone")
        owner.lease.LeaseRevoke(timeout, ID=lease)


def etcd_lease_of_former_user(cluster):
    """A lease passes neither to a later user of the same name, nor survives the grant on its key."""
    user, timeout = "former", REQUEST_TIMEOUT_SECONDS
    kept, lost = (("read,write", "--etcd", DEFAULT, "--prefix", prefix) for prefix in ("kept/", "lost/"))
    cluster.create_certificate(user)
    cluster.cli("user", "create", user)
    for grant in (kept, lost):
        cluster.cli("grant", *grant, "--to", user)
    with cluster.etcd(user) as etcd:
        empty, leader = (etcd.lease.LeaseGrant(timeout, TTL=3600).ID for _ in range(2))
        etcd.kv.Put(timeout, key=b"lost/leader", lease=leader)
        cluster.cli("revoke", *lost, "--from", user)
        wait_for("the revocation", lambda: DENIED in first_responses(etcd, "Range", key=b"lost/")[0], seconds=30)
        expect_no_use(etcd, leader, b"kept/key")
    cluster.cli("user", "drop", user)
    cluster.cli("user", "create", user)
    cluster.cli("grant", *kept, "--to", user)
    with cluster.etcd(user) as etcd:
        wait_for("the new user to have no leases", lambda: not listed_leases(etcd), seconds=30)
        for lease in (empty, leader):
            expect_no_use(etcd, lease, b"kept/key")


def etcd_watch_after_revocation(cluster):
    grant, key = ("read", "--etcd", DEFAULT, "--prefix", "shared/"), b"shared/key"
    cluster.cli("grant", *grant, "--to", ATTACKER)
    with cluster.etcd(ATTACKER) as etcd, etcd.watch.Watch(REQUEST_TIMEOUT_SECONDS) as watch:
        watch.send(create_request={"key": key})
        require(not watch.receive().canceled, "the watcher was rejected despite its grant")
        cluster.cli("revoke", *grant, "--from", ATTACKER)
        require(DENIED in watch.receive().cancel_reason, "the watcher was not cancelled")


def etcd_password_guessing(cluster):
    """Failures count together in gRPC and JSON, are audited, and soon delay all further attempts."""
    password, guesses = "correct horse battery", 15

    def failed_logins():
        return [record.get("user") for record in cluster.audit_records() if record["message"] == "audit: denied"]

    with cluster.session("root") as root:
        root.execute(f"CREATE USER guessed PASSWORD '{password}'")
    with cluster.etcd(None) as etcd:

        def failures_are_logged():
            before = len(failed_logins())
            first_responses(etcd, "Range", key=b"key")
            return len(failed_logins()) > before

        # Earlier attacks may have used up the audit log's limit on failures, which is renewed every ten seconds.
        wait_for("the audit log to record failures again", failures_are_logged, seconds=30)
        for text in first_responses(etcd, "Authenticate", name="guessed", password=password):
            require("token" in text, f"the correct password got {text}")
        attempts = (first_responses(etcd, "Authenticate", name="guessed", password=f"{n}") for n in range(guesses))
        texts = [text for attempt in attempts for text in attempt]
    require(not any('token"' in text or "token:" in text for text in texts), "a wrong password got a token")
    checked = sum("invalid user ID or password" in text for text in texts)
    require(0 < checked < guesses, f"{checked} of {len(texts)} guesses were checked; the last got {texts[-1]}")
    wait_for(f"{checked} audit records", lambda: failed_logins().count("guessed") >= checked, seconds=30)


ATTACKS = [
    etcd_without_credentials,
    etcd_other_keyspace,
    etcd_other_prefix,
    etcd_foreign_lease,
    etcd_lease_of_former_user,
    etcd_watch_after_revocation,
    etcd_password_guessing,
]
