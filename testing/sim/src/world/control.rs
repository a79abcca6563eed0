//! Connects the nodes' system services to the world: starts them, carries and serves their RPCs, and traces what the
//! placement driver does.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use flotilla_placement::{Notice, NoticeKind, Reason};
use flotilla_system::nodes::Remaining;
use flotilla_types::{RangeId, StoreId, StoreReport, Term};
use futures::future::select;
use rand::RngExt;

use super::{SimEvent, World};
use crate::runtime::control::{Call, Message, Responder, Response};
use crate::runtime::network::Delivery;
use crate::runtime::transport::TaskOutput;
use crate::services::{Peers, Services};

/// How often a node checks whether it should run the expiry of sessions.
const LEADERSHIP_POLL_INTERVAL: Duration = Duration::from_millis(500);

impl World {
    pub(super) fn start_services(&mut self, store: StoreId) {
        let Some(host) = self.hosts.get_mut(&store).filter(|host| host.runs_services) else { return };
        let Some(node) = &mut host.node else { return };
        let peers = Peers::new(store, self.outbox.clone(), Arc::clone(&node.clock) as _, Arc::clone(&self.directory));
        let (services, tasks) = Services::new(node.router.clone(), peers, host.disk.boot, self.random.random());
        let engine = services.sql.clone();
        node.services = Some(services);
        self.set_sql_engine(store, engine);
        tasks.into_iter().for_each(|task| self.executor.spawn(store, task));
    }

    /// Spawns the task that expires sessions whenever `store` leads the system range.
    pub(super) fn start_session_expiry(&mut self, store: StoreId) {
        let Some(node) = self.node(store).filter(|_| self.hosts[&store].expires_sessions) else { return };
        let (coordinator, outbox, time) = (node.coordinator.clone(), self.outbox.clone(), Arc::clone(&self.time));
        self.executor.spawn(store, async move {
            let (outbox, time) = (&outbox, &time);
            let until_leadership_is = |wanted: bool| async move {
                while matches!(outbox.control(store, store, Call::Leadership).await, Ok(Some(_))) != wanted {
                    time.sleep(LEADERSHIP_POLL_INTERVAL).await;
                }
            };
            loop {
                until_leadership_is(true).await;
                select(pin!(coordinator.run_session_expiry()), pin!(until_leadership_is(false))).await;
            }
        });
    }

    pub(crate) fn services(&self, store: StoreId) -> Option<&Services> {
        self.node(store)?.services.as_ref()
    }

    /// Returns the store that leads the system range in the highest term, and so runs the current driver.
    pub(crate) fn driver(&self) -> Option<StoreId> {
        let leaders = self.hosts.keys().filter_map(|store| Some((self.system_term(*store)?, *store)));
        leaders.max().map(|(_, store)| store)
    }

    fn system_term(&self, store: StoreId) -> Option<Term> {
        let status = self.node(store)?.raftstore.status_of(RangeId::SYSTEM)?;
        status.leads.then_some(status.term)
    }

    pub(super) fn send_control(&mut self, from: StoreId, to: StoreId, message: Message) {
        // A response does not say to which kind of call it belongs, so it is counted with its call.
        if let Message::Call(call) = &message {
            self.traffic.add(from, to, matches!(call, Call::Ping(_)), 2);
        }
        match self.delivery(from, to, false) {
            Delivery::Arrives(delay, _) => self.schedule(delay, SimEvent::Control { from, to, message }),
            Delivery::Lost => self.trace.count("control messages lost"),
        }
    }

    pub(super) fn receive_control(&mut self, from: StoreId, to: StoreId, message: Message) {
        let Some(host) = self.hosts.get(&to) else { return };
        if host.paused_until > self.now() {
            return self.schedule_at(host.paused_until, SimEvent::Control { from, to, message });
        }
        let response = match message {
            Message::Response(response) => return response.deliver(),
            Message::Call(call) if host.node.is_some() => self.serve(from, to, call),
            // A machine that is down either refuses the connection or is silent.
            Message::Call(call) => self.random.random_bool(0.7).then(|| call.refuse()),
        };
        if let Some(response) = response {
            self.send_control(to, from, Message::Response(response));
        }
    }

    /// Serves a call on a running store. Returns `None` if the response is sent later.
    fn serve(&mut self, caller: StoreId, store: StoreId, call: Call) -> Option<Response> {
        Some(match call {
            Call::Ping(responder) => responder.respond(Ok(())),
            Call::Leadership(responder) => {
                let term = self.system_term(store);
                if term > self.driver_term {
                    self.note(&format!("{store} runs the driver"));
                    self.trace.add("driver failovers", u64::from(self.driver_term.is_some()));
                    self.driver_term = term;
                }
                responder.respond(Ok(term))
            }
            Call::Report(cursor, responder) => {
                let (now, peers) = (self.now(), self.services(store)?.peers.statuses());
                let host = self.hosts.get_mut(&store)?;
                let changes = host.node.as_mut()?.raftstore.range_changes(cursor, now);
                responder.respond(Ok(StoreReport { store, health: host.health(), peers, changes }))
            }
            Call::RelayReport(to, cursor, responder) => {
                self.trace.count("relayed polls");
                let outbox = self.outbox.clone();
                self.executor.spawn(store, async move {
                    let report = outbox.control(store, to, |responder| Call::Report(cursor, responder)).await;
                    let message = Message::Response(responder.respond(report));
                    outbox.push(TaskOutput::Control { from: store, to: caller, message });
                });
                return None;
            }
            Call::Remaining(subject, responder) => {
                self.ask_driver(caller, store, subject, responder);
                return None;
            }
            Call::Activity(query, responder) => {
                let (node, name) = (self.node(store)?, format!("node {}", store.0));
                let report = node.sql.as_ref().map(|engine| engine.report_activity(query, store.into(), &name));
                let mut report = report.unwrap_or_default();
                report.waits = node.raftstore.lock_waits(self.now());
                responder.respond(serde_json::to_vec(&report).map(Into::into).map_err(|error| error.to_string()))
            }
            Call::Etcd(request, responder) => {
                self.serve_etcd(caller, store, request, responder);
                return None;
            }
        })
    }

    fn ask_driver(&mut self, caller: StoreId, store: StoreId, subject: StoreId, responder: Responder<Remaining>) {
        let Some(services) = self.services(store).cloned() else { return };
        let outbox = self.outbox.clone();
        self.executor.spawn(store, async move {
            let status = services.placement.status(services.deadline()).await.map_err(|error| error.to_string());
            let remaining = status.and_then(|status| Remaining::on(&status, subject).ok_or("not ready".to_owned()));
            let message = Message::Response(responder.respond(remaining));
            outbox.push(TaskOutput::Control { from: store, to: caller, message });
        });
    }

    /// Stops a node that has learned of its removal from the cluster, for good.
    pub(super) fn exit_removed(&mut self, store: StoreId) {
        self.trace.count("removed nodes that exited");
        self.note(&format!("{store} was removed from the cluster"));
        self.crash(store);
        if let Some(host) = self.hosts.get_mut(&store) {
            host.is_removed = true;
        }
    }

    pub(super) fn trace_notice(&mut self, driver: StoreId, notice: &Notice) {
        let range = notice.range.map(|range| format!("{range}: ")).unwrap_or_default();
        self.note(&format!("driver on {driver}: {range}{}", notice.message));
        let (kind, reason) = match notice.kind {
            NoticeKind::Split(reason) => ("driver splits", Some(reason)),
            NoticeKind::Merged => ("driver merges", Some(Reason::Merge)),
            NoticeKind::ReplicasChanged(reason) => ("driver replica changes", Some(reason)),
            NoticeKind::LeaderTransferred(reason) => ("driver leader transfers", Some(reason)),
            NoticeKind::SuccessorsChanged => ("driver successor changes", None),
            NoticeKind::HoldersChanged => ("driver read lease changes", None),
            NoticeKind::OperatorFailed(_) => ("driver operators failed", None),
            NoticeKind::StoreState => ("driver store state changes", None),
            NoticeKind::Unsplittable => ("driver unsplittable ranges", None),
            NoticeKind::PolicySatisfiability => ("driver policy satisfiability changes", None),
        };
        self.trace.count(kind);
        if let Some(reason) = reason.map(Reason::name) {
            *self.trace.operators.entry(reason).or_default() += 1;
        }
    }

    /// Returns whether two stores are in different regions or, if there are no regions, in different datacenters.
    pub(crate) fn crosses_wan(&self, from: StoreId, to: StoreId) -> bool {
        let site = |store| self.hosts.get(&store).and_then(|host| host.locality.tiers.first());
        site(from) != site(to)
    }

    /// Returns whether and when a message from one store arrives at another.
    pub(super) fn delivery(&mut self, from: StoreId, to: StoreId, may_duplicate: bool) -> Delivery {
        let wan = self.wan.filter(|_| self.crosses_wan(from, to)).unwrap_or(Duration::ZERO);
        match self.network.delivery(from, to, may_duplicate, &mut self.random) {
            Delivery::Arrives(delay, duplicate) => Delivery::Arrives(delay + wan, duplicate.map(|delay| delay + wan)),
            Delivery::Lost => Delivery::Lost,
        }
    }
}
