"""Runs the same watch stream on etcd and on Flotilla, and compares what each watcher receives."""

import collections
import contextlib
import json
import queue
import socket
import time

import server_pb2 as pb

from cluster import Failed, in_background, require
from pair import JSON_PATHS, TIMEOUT_SECONDS, abbreviate, grpc_responses, json_responses, normalize, to_dict, to_json

NO_WATCHER = -1
# The id of a watcher that every stream has, because a stream without watchers ignores progress requests.
ANCHOR = 1000
# etcd ignores a progress request while a watcher is catching up, so it is repeated at this interval.
PROGRESS_INTERVAL_SECONDS = 0.05
# The largest fragment, 2 MiB, in JSON.
FRAGMENT_CHARACTERS_MAX = 3 << 20


class Stream:
    """The responses of a streaming call, in `protocol`. In JSON, `request` is the only one."""

    def __init__(self, client, name, protocol, request=None, body=None):
        self.description, self._responses = f"{name} in {protocol} on {client.address}", queue.SimpleQueue()
        if protocol == "json":
            response = client.open("POST", f"/v3/{JSON_PATHS[name]}", body, TIMEOUT_SECONDS * 10)
            self._socket = socket.fromfd(response.fileno(), socket.AF_INET, socket.SOCK_STREAM)
            self._call, responses = None, json_responses(response)
        else:
            self._requests = queue.SimpleQueue()
            self._call, responses = grpc_responses(client, name, iter(self._requests.get, None), timeout=None)
            if request is not None:
                self.send(request)
                self.send(None)
        in_background(lambda: [self._responses.put(normalize(response)) for response in responses])

    def send(self, request):
        self._requests.put(request)

    def poll(self, seconds):
        with contextlib.suppress(queue.Empty):
            return self._responses.get(timeout=seconds)
        return None

    def receive(self):
        response = self.poll(TIMEOUT_SECONDS)
        require(response is not None, f"{self.description} has sent no response for {TIMEOUT_SECONDS} s")
        return response

    def close(self):
        if self._call:
            self._call.cancel()
            self.send(None)
        else:
            with self._socket, contextlib.suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)


class Transcript:
    """What the watchers of a stream have received, with one item for each event and for each other response.

    How revisions are grouped into responses depends on timing, and so does the revision in their headers. `add` checks
    the rules for both instead.
    """

    def __init__(self, stream):
        self.stream, self.items, self.fragments = stream, collections.defaultdict(list), 0
        self._completed = collections.Counter()

    def add(self, response):
        require(not {"code", "error"} & response.keys(), f"{self.stream.description} has failed: {response}")
        watcher, events = int(response.get("watch_id", 0)), response.pop("events", [])
        if not events:
            if response.get("created") or response.get("canceled"):
                self.items[watcher].append(response)
                self._completed[watcher] = 0
            return
        first, last = (int(events[index]["kv"]["mod_revision"]) for index in (0, -1))
        require(first > self._completed[watcher], f"{self.stream.description} has divided or repeated revision {first}")
        require(int(response["header"].pop("revision")) >= last, f"{self.stream.description} has an old header")
        if response.pop("fragment", False):
            self.fragments += 1
            require(len(json.dumps(events)) < FRAGMENT_CHARACTERS_MAX, f"{self.stream.description} has a huge fragment")
        else:
            self._completed[watcher] = last
        self.items[watcher] += ({**response, "event": event} for event in events)

    def read_until(self, condition):
        """Returns the first response that meets a condition."""
        while True:
            self.add(response := self.stream.receive())
            if condition(response):
                return response

    def read_until_progress(self, revision):
        """Requests progress until it has reached a revision, and returns that response."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while time.monotonic() < deadline:
            self.stream.send(pb.WatchRequest(progress_request={}))
            while response := self.stream.poll(PROGRESS_INTERVAL_SECONDS):
                self.add(response)
                if int(response.get("watch_id", 0)) == NO_WATCHER and int(response["header"]["revision"]) >= revision:
                    return response
        raise Failed(f"{self.stream.description} has not reported progress to revision {revision}")


def ignore_repeated_changes(expected, actual):
    """Removes `prev_kv` from the second change of a key in one revision, which etcd fails to reject in some cases.

    etcd then reports the version before the revision once more, and Flotilla the version that the change replaces.
    """
    for items in zip(expected, actual):
        events = [item.get("event", {}) for item in items]
        if "prev_kv" in events[1] and events[1]["prev_kv"]["mod_revision"] == events[1]["kv"]["mod_revision"]:
            for event in events:
                event.pop("prev_kv", None)
    return expected, actual


class WatchPair:
    """A gRPC stream on each side. A watcher may also have a JSON stream of its own on each side."""

    def __init__(self, pair):
        self.pair, self.requests, self._json, self._last_start = pair, {}, {}, 0
        self.sides = [Transcript(Stream(client, "Watch", "grpc")) for client in pair.clients()]
        self.create(pb.WatchCreateRequest(key=b"anchor", watch_id=ANCHOR), with_json=False)

    def _exchange(self, request, flag):
        for side in self.sides:
            side.stream.send(request)
        return [side.read_until(lambda response: response.get(flag)) for side in self.sides]

    def create(self, create, with_json):
        request = pb.WatchRequest(create_request=create)
        expected, actual = self._exchange(request, "created")
        self.pair.compare("Watch", "grpc", request, expected, actual)
        watcher = int(expected.get("watch_id", 0))
        self.requests[watcher] = request
        self._last_start = max(self._last_start, create.start_revision, self.pair.revision + 1)
        if with_json:
            body = to_json(request, self.pair.rng)
            streams = [Stream(client, "Watch", "json", body=body) for client in self.pair.clients()]
            self._json[watcher] = list(map(Transcript, streams))
            for side in self._json[watcher]:
                side.read_until(lambda response: response.get("created"))
        if watcher == NO_WATCHER:
            self._finish(watcher)
        elif 0 < create.start_revision < self.pair.compact_revision:
            for side in self.sides:
                side.read_until(lambda response: response.get("canceled"))
            self._finish(watcher)
            # etcd keeps a compacted watcher, and ignores progress requests, until its client cancels it too.
            self.sides[0].stream.send(pb.WatchRequest(cancel_request={"watch_id": watcher}))
            self.sides[0].read_until(lambda response: response.get("canceled"))
            self.sides[0].items.pop(watcher)

    def cancel(self, watcher):
        """Cancels a watcher. If it does not exist, there must be no response."""
        request = pb.WatchRequest(cancel_request={"watch_id": watcher})
        if watcher not in self.requests:
            for side in self.sides:
                side.stream.send(request)
            return
        self.settle()
        self._close_json(watcher)
        self._exchange(request, "canceled")
        self._finish(watcher)

    def settle(self):
        """Waits until all watchers have received all events, and compares them."""
        # There is no progress while a watcher starts in the future. For etcd, so does one that starts "now". A new
        # revision also tells the response apart from a late one to a request from before the last watcher.
        while self.pair.revision < self._last_start:
            self.pair.call("Put", key=b"b")
        try:
            expected, actual = (side.read_until_progress(self.pair.revision) for side in self.sides)
        except Failed as error:
            watchers = {watcher: to_dict(request) for watcher, request in self.requests.items()}
            raise Failed("\n".join([f"{error}; its watchers are:", *abbreviate(watchers)])) from None
        self.pair.compare("Watch", "grpc", "a progress request", expected, actual)
        for watcher in {*self.sides[0].items, *self.sides[1].items}:
            self._compare(watcher)

    def _compare(self, watcher):
        request = self.requests.get(watcher, f"none for the watcher {watcher}")
        expected, actual = (side.items.pop(watcher, []) for side in self.sides)
        self.pair.counts["events"] += sum("event" in item for item in expected)
        self.pair.compare("Watch", "grpc", request, *ignore_repeated_changes(expected, actual))
        if watcher in self._json:
            # A JSON stream cannot request progress, so the gRPC stream tells how much there is to read.
            transcripts = []
            for side, length in zip(self._json[watcher], (len(expected), len(actual))):
                while sum(map(len, side.items.values())) < length:
                    side.add(side.stream.receive())
                transcripts.append([item for items in side.items.values() for item in items])
                side.items.clear()
            self.pair.compare("Watch", "json", request, *ignore_repeated_changes(*transcripts))

    def _finish(self, watcher):
        self._compare(watcher)
        self._close_json(watcher)
        del self.requests[watcher]

    def _close_json(self, watcher):
        for side in self._json.pop(watcher, []):
            side.stream.close()

    def close(self):
        self.settle()
        for watcher in list(self._json):
            self._close_json(watcher)
        for side in self.sides:
            side.stream.close()
