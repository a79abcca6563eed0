//! Groups, barriers, double barriers, proclaimed values and subscriptions, under retries and delayed duplicates.
//!
//! A participant sends one request at a time, and repeats it through random gateways until it has a response. It
//! therefore knows the state of its objects exactly. Now and then it sends an old request again, as a slow network or
//! a proxy would. That must change nothing (R1), and must return the original result if it returns one (R2).
//!
//! The participants compete for one member name, and meet at one double barrier (R3). Their other objects are named
//! after their sessions.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use flotilla_coordination::{Acquired, Candidate, CoordinationError, Member, Name, Result, SessionId};
use flotilla_kv::KvError;
use flotilla_types::{Key, RequestId, Timestamp, keys};

use super::{Client, name};

pub(super) const PARTICIPANTS: usize = 2;
/// The name of the group, of its only member, and of the double barrier.
const SHARED: &str = "shared";
const TTL: Duration = Duration::from_secs(8);
/// How long a request waits at the double barrier.
const WAIT: Duration = Duration::from_millis(700);
/// The number of old requests from which duplicates are drawn.
const HISTORY_MAX: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Object {
    Member,
    Barrier,
    DoubleBarrier,
    Subscription,
    LockValue,
}

const OBJECTS: [Object; 5] =
    [Object::Member, Object::Barrier, Object::DoubleBarrier, Object::Subscription, Object::LockValue];

#[derive(Debug, Clone, Copy)]
struct Request {
    id: RequestId,
    object: Object,
    /// Whether the request joins, raises, enters, subscribes or proclaims, rather than undoing that.
    sets: bool,
}

impl Request {
    /// Returns what `Participant::read` returns once the request has taken effect.
    fn state(self) -> Option<Bytes> {
        let has_value = matches!(self.object, Object::Member | Object::LockValue);
        self.sets.then(|| if has_value { Bytes::copy_from_slice(&self.id.0) } else { Bytes::new() })
    }
}

/// The part of a response that every attempt of a request must agree on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Response {
    Done,
    CommittedAt(Timestamp),
    Cursor(u64),
    /// The barrier was already raised, or the other participant has the member name.
    Unchanged,
}

/// What a participant keeps when it changes its gateway.
#[derive(Clone)]
struct Participant {
    session: SessionId,
    token: Timestamp,
    /// The expected state of each object. See `read`.
    expected: BTreeMap<Object, Option<Bytes>>,
    /// The request that has no response yet.
    pending: Option<Request>,
    history: Vec<(Request, Response)>,
}

/// The true times between which a session may have been at the double barrier.
struct Visit {
    from: Duration,
    /// `None` until a Leave has passed.
    until: Option<Duration>,
}

/// The state of all participants.
#[derive(Default)]
pub(super) struct Model {
    participants: [Option<Participant>; PARTICIPANTS],
    /// The last visit of each session.
    visits: BTreeMap<SessionId, Visit>,
}

/// Sends a few requests as participant `index`. If its session has ended, the next call starts with a new one.
pub(super) async fn participate(client: &Client, index: usize) -> Result<()> {
    let result = send_requests(client, index).await;
    let is_too_old = |request: Request| {
        client.router.clock().physical().wall / 1_000_000 > request.id.issued_ms() + 2 * TTL.as_millis() as u64
    };
    let has_ended =
        matches!(result, Err(CoordinationError::SessionExpired(_) | CoordinationError::Kv(KvError::Fenced(_))));
    client.shared().recipes.participants[index].take_if(|it| has_ended || it.pending.is_some_and(is_too_old));
    result
}

async fn send_requests(client: &Client, index: usize) -> Result<()> {
    let save = |participant: &Participant| client.shared().recipes.participants[index] = Some(participant.clone());
    let saved = client.shared().recipes.participants[index].clone();
    let mut participant = match saved {
        Some(participant) => participant,
        None => Participant::start(client).await?,
    };
    save(&participant);
    client.coordinator.keep_alive(participant.session, client.deadline()).await?;
    for _ in 0..2 {
        client.pause(0..1000).await;
        if participant.pending.is_none() && !participant.history.is_empty() && client.chance(0.35) {
            participant.send_duplicate(client).await?;
            continue;
        }
        let object = OBJECTS[usize::from(client.draw(0..OBJECTS.len() as u8))];
        let is_set = participant.expected.get(&object).is_some_and(Option::is_some);
        // Mostly a change, and sometimes a request that finds nothing to do.
        let sets = object == Object::LockValue || is_set != client.chance(0.75);
        let id = client.router.request_id()?;
        let request = *participant.pending.get_or_insert(Request { id, object, sets });
        // The gateway may crash during the request.
        save(&participant);
        let response = participant.send(client, request).await?;
        participant.record(request, response);
        save(&participant);
        participant.check(client, request).await?;
    }
    Ok(())
}

impl Participant {
    async fn start(client: &Client) -> Result<Self> {
        let coordinator = &client.coordinator;
        let session = coordinator.create_session(client.router.request_id()?, TTL, client.deadline()).await?.session;
        let (lock, candidate) = (name(&session.to_string()), Candidate { session, id: None });
        match coordinator.acquire(&lock, candidate, Bytes::new(), None, client.deadline()).await? {
            Acquired::Held(token) => {
                Ok(Self { session, token, expected: BTreeMap::new(), pending: None, history: Vec::new() })
            }
            Acquired::Waiting | Acquired::Busy => Err(CoordinationError::SessionExpired(session)),
        }
    }

    fn own_name(&self) -> Name {
        name(&self.session.to_string())
    }

    fn record(&mut self, request: Request, response: Response) {
        self.pending = None;
        if response != Response::Unchanged {
            self.expected.insert(request.object, request.state());
        }
        if self.history.len() == HISTORY_MAX {
            self.history.remove(0);
        }
        self.history.push((request, response));
    }

    async fn send_duplicate(&self, client: &Client) -> Result<()> {
        let (mut request, original) = self.history[usize::from(client.draw(0..self.history.len() as u8))];
        if client.omits_request_ids {
            request.id = client.router.request_id()?;
        }
        let repeated = self.execute(client, request, Duration::ZERO).await;
        client.count("coordination requests duplicated", 1);
        self.check(client, request).await?;
        let (response, _) = repeated?;
        if response != original {
            client.fail(&format!("R2: {request:?} returned {original:?}, but its duplicate returned {response:?}"));
        }
        Ok(())
    }

    /// Sends the pending request, and checks that it does not pass the double barrier alone.
    async fn send(&self, client: &Client, request: Request) -> Result<Response> {
        let (sent, is_visit) = (client.now(), request.object == Object::DoubleBarrier);
        if is_visit && request.sets {
            let mut shared = client.shared();
            let visit = shared.recipes.visits.entry(self.session).or_insert(Visit { from: sent, until: None });
            if visit.until.take().is_some() {
                visit.from = sent;
            }
        }
        let (response, has_passed) = self.execute(client, request, WAIT).await?;
        if has_passed && request.sets {
            client.count("double barriers passed", 1);
            if !self.may_have_partner(client, sent) && !client.is_skewed {
                client.fail(&format!("R3: session {} passed the double barrier alone", self.session));
            }
        } else if has_passed && let Some(visit) = client.shared().recipes.visits.get_mut(&self.session) {
            visit.until.get_or_insert(client.now());
        }
        Ok(response)
    }

    /// Returns whether another session can be in the round that an Enter sent at `sent` has found to be running. Its
    /// Leave cannot have passed before that, and its cleanup cannot have finished before this session came.
    fn may_have_partner(&self, client: &Client, sent: Duration) -> bool {
        let (shared, versions) = (client.shared(), client.versions.lock());
        let entered = shared.recipes.visits[&self.session].from;
        shared.recipes.visits.iter().any(|(other, visit)| {
            let removed = versions.deletion(&keys::coordination(&[b"session/lease/", &other.0]));
            *other != self.session
                && visit.until.is_none_or(|until| until >= sent)
                && removed.is_none_or(|(_, time)| time >= entered)
        })
    }

    /// Executes one attempt of a request. Also returns whether it passed the double barrier within `wait`.
    async fn execute(&self, client: &Client, request: Request, wait: Duration) -> Result<(Response, bool)> {
        let (coordinator, session, Request { id, object, sets }) = (&client.coordinator, self.session, request);
        let (own, shared, value) = (self.own_name(), name(SHARED), request.state().unwrap_or_default());
        let (until, deadline, mut has_passed) = (client.now() + wait, client.deadline(), false);
        let response = match (object, sets) {
            (Object::Member, true) => {
                let member = Member { name: shared.clone(), session, value };
                match coordinator.join_group(id, &shared, &member, deadline).await {
                    Err(CoordinationError::MemberExists { .. }) => Response::Unchanged,
                    joined => Response::CommittedAt(joined?),
                }
            }
            (Object::Member, false) => {
                coordinator.leave_group(id, &shared, &shared, session, deadline).await.map(|()| Response::Done)?
            }
            (Object::Barrier, true) => {
                let has_raised = coordinator.raise_barrier(id, &own, Some(session), deadline).await?;
                if has_raised { Response::Done } else { Response::Unchanged }
            }
            (Object::Barrier, false) => coordinator.lower_barrier(id, &own, deadline).await.map(|()| Response::Done)?,
            (Object::DoubleBarrier, true) => {
                let size = PARTICIPANTS as u32;
                has_passed = coordinator.enter_barrier(id, &shared, session, size, until, deadline).await?;
                Response::Done
            }
            (Object::DoubleBarrier, false) => {
                has_passed = coordinator.leave_barrier(id, &shared, session, until, deadline).await?;
                Response::Done
            }
            (Object::Subscription, true) => Response::Cursor(coordinator.subscribe(id, &own, &own, deadline).await?),
            (Object::Subscription, false) => {
                coordinator.unsubscribe(id, &own, &own, deadline).await.map(|()| Response::Done)?
            }
            (Object::LockValue, _) => {
                Response::CommittedAt(coordinator.proclaim(id, &own, self.token, &value, deadline).await?)
            }
        };
        Ok((response, has_passed))
    }

    /// Checks that the object of a request that was just sent has its expected state, unless the session has ended.
    async fn check(&self, client: &Client, request: Request) -> Result<()> {
        let expected = self.expected.get(&request.object).cloned().flatten();
        let found = self.read(client, request.object).await?;
        // A read may be stale if the clocks are further apart than the maximum offset.
        if found != expected && !client.is_skewed {
            client.coordinator.keep_alive(self.session, client.deadline()).await?;
            client.fail(&format!("R1: after {request:?}, session {} has {found:?} and not {expected:?}", self.session));
        }
        client.count("coordination states checked", 1);
        Ok(())
    }

    /// Returns the value that this participant has given to an object, or `None` if the object is not set.
    async fn read(&self, client: &Client, object: Object) -> Result<Option<Bytes>> {
        let (coordinator, own, deadline) = (&client.coordinator, self.own_name(), client.deadline());
        let key: Key = match object {
            Object::Member => {
                let (members, _) = coordinator.observe_group(&name(SHARED), deadline).await?.members()?;
                return Ok(members
                    .into_iter()
                    .find(|member| member.session == self.session)
                    .map(|member| member.value));
            }
            Object::Subscription => {
                let state = coordinator.topic_state(&own, deadline).await?;
                return Ok(state.cursors.contains_key(own.as_str()).then(Bytes::new));
            }
            Object::LockValue => keys::coordination(&[b"lock/", own.as_str().as_bytes(), b"\0value"]),
            Object::Barrier => keys::coordination(&[b"barrier/", own.as_str().as_bytes(), b"\0"]),
            Object::DoubleBarrier => {
                keys::coordination(&[b"session/owns/", &self.session.0, b"\x03", SHARED.as_bytes()])
            }
        };
        Ok(client.router.get(key, deadline).await?.row.map(|row| row.value))
    }
}
