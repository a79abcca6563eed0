"""Checks that the nodes continue the traces of an application that uses the OpenTelemetry libraries.

Usage: traces.py plain|instrumented. The second turns on OpenTelemetry's instrumentation of gRPC. This process is also
the nodes' collector. It prints the name of each check that has passed.
"""

import asyncio
import gc
import http.server
import os
import sys
import threading
from collections.abc import Iterator
from typing import Any

from opentelemetry import trace
from opentelemetry.instrumentation.grpc import GrpcAioInstrumentorClient
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import flotilla
from support import ADDRESSES, FORM, connect, equal, eventually

MODE = sys.argv[1]
# Part of every key, value and name, so that a search of the exports finds any of them.
SECRET = f"confidential/{FORM}/{MODE}"
exports: list[bytes] = []
own_spans = InMemorySpanExporter()
provider = TracerProvider()
provider.add_span_processor(SimpleSpanProcessor(own_spans))
trace.set_tracer_provider(provider)
tracer = trace.get_tracer("application")


class Collector(http.server.BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        exports.append(self.rfile.read(int(self.headers["content-length"])))
        self.send_response(200)
        self.send_header("content-length", "0")
        self.end_headers()

    def log_message(self, *_: Any, **__: Any) -> None:
        pass


def node_spans() -> Iterator[Any]:
    for export in exports[:]:
        for resource in ExportTraceServiceRequest.FromString(export).resource_spans:
            for scope in resource.scope_spans:
                yield from scope.spans


def requests_below(span: trace.Span) -> set[str]:
    """Returns the names of the nodes' spans whose parent is `span`, or a span of an RPC below it that has ended."""
    own = span.get_span_context().span_id
    rpcs = {rpc.context.span_id for rpc in own_spans.get_finished_spans() if rpc.parent and rpc.parent.span_id == own}
    return {found.name for found in node_spans() if int.from_bytes(found.parent_span_id, "big") in {own, *rpcs}}


async def expect(span: trace.Span, *names: str) -> None:
    async def have_arrived() -> bool:
        return requests_below(span) >= set(names)

    await eventually(f"the spans {names}", have_arrived)
    equal(requests_below(span), set(names))


async def requests(client: flotilla.aio.Client) -> None:
    with tracer.start_as_current_span("write") as write:
        await client.put(SECRET, SECRET)
    with tracer.start_as_current_span("read") as read:
        await client.get(SECRET)
    with tracer.start_as_current_span("scan") as scanning:
        scan = client.scan(prefix=SECRET)
        equal(len([row async for row in scan]), 1)
    await expect(write, "put")
    await expect(read, "get")
    await expect(scanning, "scan")


async def transactions(client: flotilla.aio.Client) -> None:
    with tracer.start_as_current_span("commit") as commit:
        async with client.transaction() as committed:
            await committed.get(SECRET)
    with tracer.start_as_current_span("rollback") as rollback:
        async with client.transaction() as rolled_back:
            await rolled_back.put(SECRET, SECRET)
            rolled_back.rollback()
    await expect(commit, "txn.begin", "txn.get", "txn.commit")
    await expect(rollback, "txn.begin", "txn.put")
    # A task that a stream has left behind makes asyncio log an error when it is collected.
    for _ in range(20):
        await client.run(lambda txn: txn.get(SECRET))
    gc.collect()


async def keepalives(client: flotilla.aio.Client) -> None:
    with tracer.start_as_current_span("lock") as locking:
        async with client.session(ttl=3) as session, session.lock(SECRET):
            assert not await session.wait_unconfirmed(timeout=4), "keepalives have not renewed the session"
    # The client has one node, which exports the spans of the keepalives before that of the close.
    await expect(locking, "session.create", "lock.acquire", "lock.release", "session.close")


async def sampling(client: flotilla.aio.Client) -> None:
    unsampled = trace.SpanContext(trace_id=1, span_id=1, is_remote=True)
    # Its identifiers have leading zeros.
    sampled = trace.SpanContext(2, 2, is_remote=True, trace_flags=trace.TraceFlags(trace.TraceFlags.SAMPLED))
    for context in (unsampled, sampled):
        with trace.use_span(trace.NonRecordingSpan(context)):
            await client.get(SECRET)
    await expect(trace.NonRecordingSpan(sampled), "get")
    equal([span.name for span in node_spans() if int.from_bytes(span.trace_id, "big") == unsampled.trace_id], [])


async def main() -> None:
    host, port = os.environ["SDK_COLLECTOR"].split(":")
    threading.Thread(target=http.server.HTTPServer((host, int(port)), Collector).serve_forever, daemon=True).start()
    if MODE == "instrumented":
        GrpcAioInstrumentorClient().instrument()  # type: ignore[no-untyped-call]
    async with connect(ADDRESSES[:1], discovery="never") as client:
        for function in (requests, transactions, keepalives, sampling):
            await function(client)
            assert not any(SECRET.encode() in export for export in exports), "a span has a key, a value or a name"
            print(function.__name__, flush=True)


asyncio.run(main())
