"""Sends the same request to etcd and to Flotilla, and compares the responses.

A response becomes a dictionary: the parsed body for JSON, and the same mapping of the message for gRPC. The functions
`normalize` and `normalize_ties` remove all that the comparison ignores.
"""

import collections
import difflib
import itertools
import json

import grpc
from google.protobuf import json_format, message_factory

from cluster import Failed, require
from harness import SERVICES

TIMEOUT_SECONDS = 120
DIFFERENCES_MAX = 20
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
    "Alarm": "maintenance/alarm",
    "Defragment": "maintenance/defragment",
    "Lock": "lock/lock",
    "Unlock": "lock/unlock",
    "Campaign": "election/campaign",
    "Proclaim": "election/proclaim",
    "Leader": "election/leader",
    "Observe": "election/observe",
    "Resign": "election/resign",
}
METHODS = {method.name: method for service in SERVICES.values() for method in service.methods}
SORT_FIELDS = {1: "version", 2: "create_revision", 3: "mod_revision", 4: "value"}
# Go's sort is not stable, except that it uses insertion sort up to this length.
STABLE_SORT_MAX = 12


def to_dict(message):
    return json_format.MessageToDict(message, preserving_proto_field_name=True)


def to_json(request, rng):
    """Encodes a request in one of the spellings that etcd accepts."""
    options = {"preserving_proto_field_name": rng.random() < 0.7, "use_integers_for_enums": rng.random() < 0.3}
    return json.dumps(json_format.MessageToDict(request, **options))


def grpc_responses(client, name, requests, timeout=TIMEOUT_SECONDS):
    """Starts a call of any kind. Returns the call, and an iterator of its responses that ends with its error if any."""
    method = METHODS[name]
    response = message_factory.GetMessageClass(method.output_type)
    path = f"/{method.containing_service.full_name}/{name}"
    start = client.channel.stream_stream(path, lambda request: request.SerializeToString(), response.FromString)
    call = start(requests, timeout=timeout)

    def responses():
        try:
            yield from map(to_dict, call)
        except grpc.RpcError as error:
            yield {"code": error.code().name, "message": error.details()}

    return call, responses()


def json_responses(response):
    """Yields the messages of an HTTP response. That of a stream is unwrapped, and gets the field `is_streamed`."""
    with response:
        for line in filter(bytes.strip, response):
            try:
                body = json.loads(line)
            except ValueError:
                body = {"text": line.decode(errors="replace")}
            if body.keys() == {"result"}:
                body = body["result"] | {"is_streamed": True}
            yield body | {"http": [response.status, response.getheader("Content-Type")]}


def normalize(response):
    """Removes the ids and the term, the remaining TTL, and the order of what etcd keeps in hash maps."""
    # etcd 3.5's own releases repeat the message as `error`. Debian's has the newer JSON gateway of 3.6, which does not.
    if "message" in response and response.get("error") == response["message"]:
        del response["error"]
    header = response.get("header", {})
    header.update((field, "any") for field in ("cluster_id", "member_id", "raft_term") if field in header)
    if "grantedTTL" in response and 0 < int(response.get("TTL", 0)) <= int(response["grantedTTL"]):
        response["TTL"] = "any"
    response.get("keys", []).sort()
    response.get("leases", []).sort(key=lambda lease: lease["ID"])
    return response


def normalize_ties(request, response):
    """Removes the order of keys that are equal under the sort target, in a range or in those of a transaction."""
    if "responses" in response:
        branch = request.success if response.get("succeeded") else request.failure
        for operation, result in zip(branch, response["responses"]):
            for kind in ("range", "txn"):
                normalize_ties(getattr(operation, f"request_{kind}"), result.get(f"response_{kind}", {}))
    if "kvs" not in response or int(response["count"]) <= STABLE_SORT_MAX or request.sort_target not in SORT_FIELDS:
        return
    # `keys_only` hides the values, so that all keys then count as equal.
    target = lambda entry: entry.get(SORT_FIELDS[request.sort_target])
    groups = [sorted(group, key=lambda entry: entry["key"]) for _, group in itertools.groupby(response["kvs"], target)]
    if response.get("more"):
        # The limit may have cut the last group anywhere.
        groups[-1] = [target(entry) for entry in groups[-1]]
    response["kvs"] = groups


def abbreviate(value):
    """Returns the lines of a value's JSON, with long strings shortened."""
    lines = json.dumps(value, indent=1, sort_keys=True).splitlines()
    return [line if len(line) < 160 else f"{line[:100]}...({len(line)} characters)...{line[-20:]}" for line in lines]


class Pair:
    """etcd and Flotilla, in the same state. `subjects` are clients of all of Flotilla's ports.

    `revision`, `compact_revision` and `seen` describe the state, for the generator.
    """

    def __init__(self, reference, subjects, rng):
        self.reference, self.subjects, self.rng = reference, subjects, rng
        self.revision, self.compact_revision, self.seen = 1, 0, {}
        self.counts, self.errors, self.differences = collections.Counter(), set(), 0

    def clients(self):
        return self.reference, self.rng.choice(self.subjects)

    def prepare(self, name, request, protocol=None):
        """Chooses a protocol, and returns it with a function that sends the request and returns the response."""
        protocol = protocol or self.rng.choice(["grpc", "json"])
        body = to_json(request, self.rng) if protocol == "json" else None

        def send(client):
            if protocol == "json":
                path, headers = f"/v3/{JSON_PATHS[name]}", {"Grpc-Timeout": f"{TIMEOUT_SECONDS}S"}
                responses = json_responses(client.open("POST", path, body, TIMEOUT_SECONDS, headers))
            else:
                _, responses = grpc_responses(client, name, iter([request]))
            responses = list(responses)
            require(len(responses) == 1, f"{name} in {protocol} on {client.address} returned {str(responses)[:1000]}")
            if name == "Campaign":
                # etcd returns the revision at which the candidate has joined, and Flotilla one at which it leads.
                responses[0].get("header", {}).pop("revision", None)
            return normalize(responses[0])

        return protocol, send

    def call(self, name, /, request=None, protocol=None, **fields):
        """Compares the responses to a request, which is a message or its fields. Returns etcd's response."""
        if request is None:
            request = message_factory.GetMessageClass(METHODS[name].input_type)(**fields)
        protocol, send = self.prepare(name, request, protocol)
        reference, subject = self.clients()
        if name in ("Range", "Txn") and "serializable: true" in str(request):
            # A stale read is comparable only on a port that has seen the last write.
            subject.kv.Range(TIMEOUT_SECONDS, key=b"a", count_only=True)
        expected, actual = send(reference), send(subject)
        self.revision = max(self.revision, int(expected.get("header", {}).get("revision", 0)))
        if name == "Compact" and "code" not in expected:
            self.compact_revision = request.revision
        if expected != actual and name in ("Range", "Txn"):
            normalize_ties(request, expected)
            normalize_ties(request, actual)
        self.compare(name, protocol, request, expected, actual)
        return expected

    def compare(self, name, protocol, request, expected, actual):
        """Reports a difference. Raises `Failed` if there are too many, or if later responses would differ too."""
        self.counts[protocol] += 1
        if "code" in expected:
            self.counts["errors"] += 1
            self.errors.add(expected["message"])
        if expected == actual:
            return
        self.differences += 1
        shown = request if isinstance(request, str) else "".join(map(str.strip, abbreviate(to_dict(request))))
        print(f"DIFFERENCE in {name} ({protocol}) at revision {self.revision}, compacted at {self.compact_revision}")
        print(f"request: {shown[:3000]}")
        lines = difflib.unified_diff(abbreviate(expected)[:5000], abbreviate(actual)[:5000], "etcd", "Flotilla", n=4)
        print(*(line.rstrip() for line in itertools.islice(lines, 60)), sep="\n", flush=True)
        revisions = [client.kv.Range(TIMEOUT_SECONDS, key=b"a").header.revision for client in self.clients()]
        require(revisions[0] == revisions[1], f"etcd is now at revision {revisions[0]}, Flotilla at {revisions[1]}")
        if self.differences >= DIFFERENCES_MAX:
            raise Failed(f"{self.differences} responses differ")

    def refresh(self):
        """Updates `seen` and `revision` from etcd."""
        response = self.reference.kv.Range(TIMEOUT_SECONDS, key=b"\0", range_end=b"\0", limit=100)
        self.revision, self.seen = response.header.revision, {entry.key: entry for entry in response.kvs}
