//! The `flotilla.v1.System` service: cluster settings, the cluster version, the event log and jobs.

use std::time::Duration;

use flotilla_proto::reason::Reason;
use flotilla_proto::v1::{self, system_server};
use flotilla_system::SystemError;
use flotilla_system::events::{self, Event, EventFilter};
use flotilla_system::jobs::{Control, Job, JobId, JobState};
use flotilla_system::settings::{self, Assignment, Change, Overrides, SETTINGS, Setting};
use flotilla_system::versions::{MemberVersions, VersionStatus};
use flotilla_types::{NodeId, RangeId};
use tonic::{Request, Response, Status};

use crate::auth::audit;
use crate::rpc::admission::Admission;
use crate::rpc::status::{error_status, system_status};
use crate::system::System;

/// Number of events listed if the client sets no limit.
const EVENTS_DEFAULT: usize = 100;
/// Maximum number of events or finished jobs in a response. Even the longest events then fit into one message.
const LIST_MAX: u32 = 5000;

type RpcResult<T> = Result<Response<T>, Status>;

/// Implements `flotilla.v1.System`.
#[derive(Clone)]
pub(crate) struct SystemService {
    pub(crate) admission: Admission,
}

impl SystemService {
    /// Admits `request` and runs `handler` with its message and deadline.
    async fn handle<M, T, F>(&self, request: Request<M>, handler: impl FnOnce(System, M, Duration) -> F) -> RpcResult<T>
    where
        F: Future<Output = Result<T, SystemError>>,
    {
        let admitted = self.admission.admit_admin(&request)?;
        let system = self.admission.context.system();
        let system = system.ok_or_else(|| error_status(Reason::NodeNotServing, "node is starting"))?;
        let system = system.for_user(admitted.principal.authenticated_user());
        let result = handler(system, request.into_inner(), admitted.deadline).await;
        result.map(Response::new).map_err(|error| system_status(&error))
    }
}

#[tonic::async_trait]
impl system_server::System for SystemService {
    async fn settings(&self, request: Request<v1::SettingsRequest>) -> RpcResult<v1::SettingsResponse> {
        self.handle(request, |system, request, deadline| async move {
            let selected = request.name.as_deref().map(Setting::named).transpose()?;
            let overrides = Overrides::read(&system.router, deadline).await?;
            let settings = selected.map_or(SETTINGS, std::slice::from_ref).iter();
            Ok(v1::SettingsResponse { settings: settings.map(|one| setting_message(one, &overrides)).collect() })
        })
        .await
    }

    async fn version_status(&self, request: Request<v1::VersionStatusRequest>) -> RpcResult<v1::VersionStatusResponse> {
        let versions = self.admission.versions()?;
        self.handle(request, |_, _, deadline| async move { versions.status(deadline).await.map(version_message) }).await
    }

    async fn finalize_version(
        &self,
        request: Request<v1::FinalizeVersionRequest>,
    ) -> RpcResult<v1::FinalizeVersionResponse> {
        let versions = self.admission.versions()?;
        self.handle(request, |system, _, deadline| async move {
            let (version, changed) = versions.finalize(&system.events, deadline).await?;
            Ok(v1::FinalizeVersionResponse { version: version.0, changed })
        })
        .await
    }

    async fn set_setting(&self, request: Request<v1::SetSettingRequest>) -> RpcResult<v1::Setting> {
        audit::describe_message(&request);
        self.handle(request, |system, request, deadline| async move {
            let assignment = match &request.value {
                Some(value) => Assignment::set(&request.name, value)?,
                None => Assignment::reset(&request.name)?,
            };
            let setting = assignment.setting();
            Ok(setting_message(setting, &system.set(assignment, deadline).await?))
        })
        .await
    }

    async fn settings_history(
        &self,
        request: Request<v1::SettingsHistoryRequest>,
    ) -> RpcResult<v1::SettingsHistoryResponse> {
        self.handle(request, |system, request, deadline| async move {
            let selected = request.name.as_deref().map(Setting::named).transpose()?;
            let mut changes = settings::history(&system.router, deadline).await?;
            changes.retain(|change| selected.is_none_or(|setting| setting.name == change.name));
            Ok(v1::SettingsHistoryResponse { changes: changes.into_iter().map(change_message).collect() })
        })
        .await
    }

    async fn events(&self, request: Request<v1::EventsRequest>) -> RpcResult<v1::EventsResponse> {
        self.handle(request, |system, request, deadline| async move {
            let limit = if request.events_max == 0 { EVENTS_DEFAULT } else { checked_limit(request.events_max)? };
            let filter = EventFilter {
                kind: request.kind,
                range: request.range_id.map(RangeId),
                node: request.node_id.map(NodeId),
                job: request.job_id,
                since: request.since_ms.map(Duration::from_millis),
            };
            let events = events::list(&system.router, &filter, limit, deadline).await?;
            Ok(v1::EventsResponse { events: events.into_iter().map(event_message).collect() })
        })
        .await
    }

    async fn jobs(&self, request: Request<v1::JobsRequest>) -> RpcResult<v1::JobsResponse> {
        self.handle(request, |system, request, deadline| async move {
            let jobs = system.jobs.list(checked_limit(request.finished_max)?, deadline).await?;
            Ok(v1::JobsResponse { jobs: jobs.into_iter().map(job_message).collect() })
        })
        .await
    }

    async fn get_job(&self, request: Request<v1::GetJobRequest>) -> RpcResult<v1::Job> {
        self.handle(request, |system, request, deadline| async move {
            system.jobs.get(JobId(request.job_id), deadline).await.map(job_message)
        })
        .await
    }

    async fn control_job(&self, request: Request<v1::ControlJobRequest>) -> RpcResult<v1::Job> {
        audit::describe_message(&request);
        self.handle(request, |system, request, deadline| async move {
            let control = match request.control() {
                v1::JobControl::Pause => Control::Pause,
                v1::JobControl::Resume => Control::Resume,
                v1::JobControl::Cancel => Control::Cancel,
                v1::JobControl::Unspecified => {
                    return Err(SystemError::Invalid("control must be PAUSE, RESUME or CANCEL".to_owned()));
                }
            };
            system.jobs.control(JobId(request.job_id), control, deadline).await.map(job_message)
        })
        .await
    }
}

fn checked_limit(limit: u32) -> Result<usize, SystemError> {
    if limit > LIST_MAX {
        return Err(SystemError::Invalid(format!("the limit {limit} is too high: it must be at most {LIST_MAX}")));
    }
    Ok(limit as usize)
}

fn version_message(status: VersionStatus) -> v1::VersionStatusResponse {
    let (state, target) = (status.state, status.target());
    let node = |MemberVersions { member, saved }| v1::NodeVersion {
        node_id: member.store.0,
        live: saved.is_ok(),
        release: member.contact.version,
        version_min: member.contact.versions.min.0,
        version_max: member.contact.versions.max.0,
    };
    v1::VersionStatusResponse {
        version: state.active.0,
        minimum: state.minimum.0,
        can_finalize_to: target.as_ref().ok().filter(|target| **target > state.active).map(|target| target.0),
        blocked: target.err(),
        nodes: status.members.into_iter().map(node).collect(),
    }
}

pub(crate) fn setting_message(setting: &Setting, overrides: &Overrides) -> v1::Setting {
    let value = overrides.get(setting);
    v1::Setting {
        name: setting.name.to_owned(),
        value: value.map_or_else(|| setting.default_value(), str::to_owned),
        default_value: setting.default_value(),
        overridden: value.is_some(),
        r#type: setting.type_name.to_owned(),
        bounds: setting.bounds().unwrap_or_default(),
        description: setting.description().to_owned(),
    }
}

fn change_message(change: Change) -> v1::SettingChange {
    let Change { time, node, name, old, new, reset } = change;
    v1::SettingChange { time, node_id: node.0, name, old_value: old, new_value: new, reset }
}

pub(crate) fn event_message(event: Event) -> v1::Event {
    v1::Event {
        time: event.time,
        kind: event.kind,
        node_id: event.node.0,
        range_id: event.range.map(|range| range.0),
        store_id: event.store.map(|store| store.0),
        job_id: event.job,
        message: event.message,
        user: event.user,
    }
}

pub(crate) fn job_message(job: Job) -> v1::Job {
    let state = match job.state {
        JobState::Pending => v1::JobState::Pending,
        JobState::Running => v1::JobState::Running,
        JobState::Paused => v1::JobState::Paused,
        JobState::Cancelling => v1::JobState::Cancelling,
        JobState::Succeeded => v1::JobState::Succeeded,
        JobState::Failed => v1::JobState::Failed,
        JobState::Cancelled => v1::JobState::Cancelled,
    };
    v1::Job {
        job_id: job.id.0,
        kind: job.kind,
        description: job.description,
        state: state.into(),
        fraction: job.progress.fraction,
        status: job.progress.status,
        node_id: job.lease.map(|lease| lease.node.0),
        created: job.created,
        started: job.started,
        finished: job.finished,
        error: job.error,
        payload: job.payload.to_string(),
    }
}
