"""Topics, whose subscriptions each receive every message in order."""

from collections.abc import Iterable, Mapping

from flotilla._convert import KeyT, from_timestamp, to_acknowledgement, to_batch, to_bytes_list
from flotilla._types import Data, Timestamp, TopicMessage, TopicStats
from flotilla.aio._connection import Rpc
from flotilla.aio._context import Context
from flotilla.aio._tasks import Deadline
from flotilla.v1 import messaging_pb2 as pb

_PUBLISH = Rpc("Topics/Publish", pb.CommitResponse)
_SUBSCRIBE = Rpc("Topics/Subscribe", pb.SubscribeResponse)
_UNSUBSCRIBE = Rpc("Topics/Unsubscribe", pb.UnsubscribeResponse)
_PULL = Rpc("Topics/Pull", pb.PullResponse)
_ACKNOWLEDGE = Rpc("Topics/Acknowledge", pb.CommitResponse)
_GET = Rpc("Topics/Get", pb.TopicState)


class Topic:
    """A topic, created by `Client.topic`. It stores each message until all its subscriptions have acknowledged it."""

    def __init__(self, context: Context, name: str) -> None:
        self._context, self._name = context, name

    async def publish(self, payload: Data) -> Timestamp:
        """Appends a message of up to 1 MiB, and returns the commit timestamp."""
        return await self.publish_many([payload])

    async def publish_many(self, payloads: Iterable[Data]) -> Timestamp:
        """Appends 1 to 1,024 messages atomically. Prefer it to `publish`: a topic commits one request at a time."""
        self._context.reject_views("publishing", "owned_by", "after")
        messages, fences = to_bytes_list(payloads), self._context.fences
        response = await self._context.write(
            _PUBLISH, lambda id: pb.PublishRequest(topic=self._name, payloads=messages, fences=fences, request_id=id)
        )
        return from_timestamp(response.timestamp)

    def subscription(self, name: str) -> "Subscription":
        """Returns a subscription, without creating it in the cluster. See `Subscription.create`."""
        return Subscription(self._context, self._name, name)

    async def stats(self) -> TopicStats:
        """Returns the offsets of the topic and of its subscriptions."""
        state = await self._context.read(_GET, pb.GetTopicRequest(topic=self._name))
        return TopicStats(state.next_offset, dict(state.cursors))


class Subscription:
    """A cursor in a topic, which the cluster stores. Created by `Topic.subscription`."""

    def __init__(self, context: Context, topic: str, name: str) -> None:
        self._context, self._topic, self._name = context, topic, name

    async def create(self) -> int:
        """Creates the subscription at the end of its topic unless it exists. Returns the offset of its next message."""
        self._context.reject_views("creating a subscription", "fenced", "owned_by", "after")
        return (await self._context.write(_SUBSCRIBE, self._request)).cursor

    async def remove(self) -> None:
        """Removes the subscription, if it exists."""
        self._context.reject_views("removing a subscription", "fenced", "after")
        await self._context.write(_UNSUBSCRIBE, self._request)

    def _request(self, request_id: bytes) -> pb.SubscriptionRequest:
        return pb.SubscriptionRequest(topic=self._topic, subscription=self._name, request_id=request_id)

    async def pull(self, *, max_messages: int = 100, timeout: float | None = None) -> list[TopicMessage]:
        """Returns up to `max_messages` (at most 1,024) from the cursor on, without moving the cursor.

        Waits for the first message, and returns an empty list after `timeout` seconds. None waits without a limit.
        Raises `FlotillaError` with the reason SUBSCRIPTION_NOT_FOUND if the subscription has not been created.

        During an outage, the client's timeout is added to `timeout`, and also ends a wait without a limit.
        """
        if max_messages < 1:
            raise ValueError(f"max_messages must be at least 1, but is {max_messages}")
        topic, name, wait = self._topic, self._name, Deadline.from_timeout(timeout)

        def request(wait_ms: int) -> pb.PullRequest:
            return pb.PullRequest(topic=topic, subscription=name, messages_max=max_messages, wait_ms=wait_ms)

        pulled = await self._context.read_until(_PULL, request, lambda response: response.messages, wait)
        return [TopicMessage(topic, name, m.offset, m.payload, from_timestamp(m.published_at)) for m in pulled.messages]

    async def acknowledge(self, *messages: TopicMessage, writes: Mapping[KeyT, Data | None] | None = None) -> Timestamp:
        """Moves the cursor past consecutive `messages` and applies `writes`, atomically. Returns the commit timestamp.

        Raises `FencedError` unless the cursor is at the first message, as when another consumer was faster.
        """
        self._context.reject_views("acknowledging", "after")
        offsets, ops = to_acknowledgement(messages), to_batch(writes or {})
        if (offsets.topic, offsets.subscription) != (self._topic, self._name):
            raise ValueError(f"the messages are not from the subscription {self._name!r} of {self._topic!r}")
        fences = self._context.fences_without_session()
        response = await self._context.write(
            _ACKNOWLEDGE,
            lambda id: pb.AcknowledgeRequest(acknowledgement=offsets, writes=ops, fences=fences, request_id=id),
        )
        return from_timestamp(response.timestamp)
