"""The workload for sessions and the keys that they own."""

from flotilla.v1 import coordination_pb2, kv_pb2

from client import Session, request_id
from cluster import require
from workload import Workload

PREFIX, SESSIONS = b"owned/", 10
LIVE, ABANDONED = PREFIX + b"live/", PREFIX + b"abandoned/"


class Sessions(Workload):
    """Sessions with keepalives must keep their keys through all faults. Sessions without must lose them."""

    def __init__(self, client, arguments):
        super().__init__(client, arguments)
        self.live, self.abandoned, self.creator = [], 0, None

    def start(self):
        for _ in range(SESSIONS):
            self.live.append(Session(self.client, self.arguments.ttl))
            require(self._put(LIVE, self.live[-1].id), "a new session with keepalives has expired")
        self.creator = self.spawn(self._abandon_sessions)

    def _put(self, prefix, session):
        put = kv_pb2.PutRequest(key=prefix + session, session=session, request_id=request_id())
        return self.client.call_unless("SESSION_EXPIRED", "Kv.Put", put) is not None

    def _abandon_sessions(self):
        while not self.stopping.wait(0.5):
            create = coordination_pb2.CreateSessionRequest(ttl_ms=self.arguments.ttl * 1000, request_id=request_id())
            self.abandoned += self._put(ABANDONED, self.client.call("Sessions.Create", create).session)
            expired = [session.id.hex() for session in self.live if session.keepalives.done()]
            require(not expired, f"the keepalives of live clients have failed: sessions {expired}")

    def progress(self):
        return self.abandoned

    def _keys(self, prefix):
        return len(self.client.scan(prefix)[0])

    def verify(self):
        self.wait("abandoned sessions to lose their keys", lambda: self.creator.done() and not self._keys(ABANDONED))
        lost = SESSIONS - self._keys(LIVE)
        for session in self.live:
            require(session.renew(), f"session {session.id.hex()} has expired although its client is alive")
            require(session.longest_gap > session.ttl, "no fault interrupted the keepalives for longer than the TTL")
            session.close()
        self.wait("closed sessions to lose their keys", lambda: not self._keys(LIVE))
        return {"sessions_survived": SESSIONS, "sessions_expired": self.abandoned, "lost": lost}
