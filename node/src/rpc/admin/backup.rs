//! The `flotilla.v1.Backups` service.
//!
//! Requests run on the leader of the system range ([`DriverRouter`]), like the scheduler. A gateway therefore needs
//! neither credentials nor the directory of the backups.

use std::time::Duration;

use bytes::Bytes;
use flotilla_backup::{
    BackupId, BackupLocation, Backups, LogExtent, Manifest, PrefixRewrite, PromoteOptions, RestoreOptions,
    RestoreTarget, Schedule, ScheduleOptions, Standby, StandbyState, TableName,
};
use flotilla_proto::v1::backups_client::BackupsClient;
use flotilla_proto::v1::restore_backup_request::{Table, Target};
use flotilla_proto::v1::{self, backups_server};
use flotilla_system::{SystemError, records};
use flotilla_types::{RequestId, Timestamp, milliseconds};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::system::job_message;
use crate::auth::audit;
use crate::backup::Location;
use crate::rpc::admission::not_serving;
use crate::rpc::driver::{DriverRouter, OnDriver};
use crate::rpc::status::{internal, required, system_status};

type RpcResult<T> = Result<Response<T>, Status>;

/// Implements `flotilla.v1.Backups`.
pub(crate) struct BackupService {
    pub(crate) driver: DriverRouter,
}

impl BackupService {
    /// Runs `request` with `local` if this node leads the system range, and otherwise forwards it with `remote`.
    async fn run<M, T, L, R>(
        &self,
        request: Request<M>,
        local: impl Fn(Backups, M, OnDriver) -> L,
        remote: impl Fn(BackupsClient<Channel>, Request<M>) -> R,
    ) -> RpcResult<T>
    where
        M: Clone,
        T: Send + 'static,
        L: Future<Output = Result<T, SystemError>> + Send + 'static,
        R: Future<Output = RpcResult<T>>,
    {
        let (admission, local) = (&self.driver.admission, &local);
        let local = |on: OnDriver, message| async move {
            let backups = admission.context.backups().ok_or_else(|| not_serving("node is starting"))?;
            let service = backups.service.for_user(on.principal.authenticated_user());
            match backups.run(local(service, message, on)).await {
                Ok(result) => result.map_err(|error| system_status(&error)),
                Err(error) => Err(internal(&format!("the backup request did not finish: {error}"))),
            }
        };
        self.driver.run(request, local, |channel, request| remote(BackupsClient::new(channel), request)).await
    }

    /// Returns the id in the `field` of a request. A missing id is generated and stored there, because the request may
    /// be forwarded more than once.
    fn ensure_id<M>(
        &self,
        request: &mut Request<M>,
        field: fn(&mut M) -> &mut Option<Bytes>,
    ) -> Result<RequestId, Status> {
        let admitted = self.driver.admission.admit_admin(request)?;
        let field = field(request.get_mut());
        let id = admitted.unscoped_request_id(field.as_ref())?;
        *field = Some(Bytes::copy_from_slice(&id.0));
        Ok(id)
    }

    fn parse_target(&self, target: Option<Target>) -> Result<RestoreTarget, Status> {
        let admission = &self.driver.admission;
        let table_name = |Table { name, new_name }| TableName { name, new_name };
        Ok(match required(target, "target")? {
            Target::Cluster(_) => RestoreTarget::Cluster,
            Target::Table(table) => RestoreTarget::Table(table_name(table)),
            Target::Tables(list) => RestoreTarget::Tables(list.tables.into_iter().map(table_name).collect()),
            Target::Database(database) => RestoreTarget::Database { name: database.name, new_name: database.new_name },
            Target::Span(span) => RestoreTarget::Span(admission.user_span(&span.start, span.end.as_ref())?),
            Target::RenamedPrefix(renamed) => {
                let (from, to) = (admission.user_key(&renamed.prefix)?, admission.user_key(&renamed.new_prefix)?);
                RestoreTarget::RenamedPrefix(PrefixRewrite { from, to })
            }
            Target::EtcdKeyspace(keyspace) => {
                RestoreTarget::EtcdKeyspace { name: keyspace.name, new_name: keyspace.new_name }
            }
        })
    }
}

/// Describes a request in the audit log. Fails without doing so if `url` or `key_file` is invalid, as it may then hold
/// a secret.
fn check_and_audit<M: std::fmt::Debug>(request: &Request<M>, url: &str, key_file: Option<&str>) -> Result<(), Status> {
    let checked = Location::parse(url).and_then(|_| key_file.map_or(Ok(()), Location::check_key_file));
    checked.map_err(|error| system_status(&error.into()))?;
    audit::describe_message(request);
    Ok(())
}

#[tonic::async_trait]
impl backups_server::Backups for BackupService {
    async fn create(&self, mut request: Request<v1::CreateBackupRequest>) -> RpcResult<v1::Job> {
        check_and_audit(&request, &request.get_ref().url, request.get_ref().key_file.as_deref())?;
        let id = self.ensure_id(&mut request, |message| &mut message.request_id)?;
        let local = |backups: Backups, request: v1::CreateBackupRequest, on: OnDriver| async move {
            let location = BackupLocation { url: request.url, key_file: request.key_file };
            backups.create(id, location, request.incremental, on.deadline).await.map(job_message)
        };
        self.run(request, local, |mut stub, r| async move { stub.create(r).await }).await
    }

    async fn list(&self, request: Request<v1::ListBackupsRequest>) -> RpcResult<v1::ListBackupsResponse> {
        check_and_audit(&request, &request.get_ref().url, request.get_ref().key_file.as_deref())?;
        let local = |backups: Backups, request: v1::ListBackupsRequest, on: OnDriver| async move {
            let location = BackupLocation { url: request.url, key_file: request.key_file };
            let (listed, extents) = backups.list(location, on.deadline).await?;
            let backups = listed.into_iter().map(|(id, manifest)| backup_message(id, manifest)).collect();
            Ok(v1::ListBackupsResponse { backups, continuous: extents.into_iter().map(extent_message).collect() })
        };
        self.run(request, local, |mut stub, r| async move { stub.list(r).await }).await
    }

    async fn verify(&self, mut request: Request<v1::VerifyBackupsRequest>) -> RpcResult<v1::Job> {
        check_and_audit(&request, &request.get_ref().url, request.get_ref().key_file.as_deref())?;
        let id = self.ensure_id(&mut request, |message| &mut message.request_id)?;
        let local = |backups: Backups, request: v1::VerifyBackupsRequest, on: OnDriver| async move {
            let location = BackupLocation { url: request.url, key_file: request.key_file };
            backups.verify(id, location, request.as_of.map(Into::into), on.deadline).await.map(job_message)
        };
        self.run(request, local, |mut stub, r| async move { stub.verify(r).await }).await
    }

    async fn restore(&self, mut request: Request<v1::RestoreBackupRequest>) -> RpcResult<v1::Job> {
        check_and_audit(&request, &request.get_ref().url, request.get_ref().key_file.as_deref())?;
        let id = self.ensure_id(&mut request, |message| &mut message.request_id)?;
        let target = self.parse_target(request.get_ref().target.clone())?;
        let local = |backups: Backups, request: v1::RestoreBackupRequest, on: OnDriver| {
            let (target, as_of) = (target.clone(), request.as_of.map(Into::into));
            let follow = request.follow_delay_ms.map(Duration::from_millis);
            let options = RestoreOptions { as_of, without_localities: request.without_localities, follow };
            let location = BackupLocation { url: request.url, key_file: request.key_file };
            async move { backups.restore(id, location, target, options, on.deadline).await.map(job_message) }
        };
        self.run(request, local, |mut stub, r| async move { stub.restore(r).await }).await
    }

    async fn set_schedule(&self, request: Request<v1::SetScheduleRequest>) -> RpcResult<v1::BackupSchedule> {
        check_and_audit(&request, &request.get_ref().url, request.get_ref().key_file.as_deref())?;
        let local = |backups: Backups, request: v1::SetScheduleRequest, on: OnDriver| async move {
            let options = ScheduleOptions {
                url: request.url,
                key_file: request.key_file,
                interval: Duration::from_millis(request.interval_ms),
                full_interval: Duration::from_millis(request.full_interval_ms),
                retention: Duration::from_millis(request.retention_ms),
                continuous: request.continuous,
            };
            let schedule = backups.set_schedule(&request.name, options, on.deadline).await?;
            Ok(schedule_message(request.name, schedule, records::now(&on.router)))
        };
        self.run(request, local, |mut stub, r| async move { stub.set_schedule(r).await }).await
    }

    async fn delete_schedule(
        &self,
        request: Request<v1::DeleteScheduleRequest>,
    ) -> RpcResult<v1::DeleteScheduleResponse> {
        audit::describe_message(&request);
        let local = |backups: Backups, request: v1::DeleteScheduleRequest, on: OnDriver| async move {
            Ok(v1::DeleteScheduleResponse { deleted: backups.delete_schedule(&request.name, on.deadline).await? })
        };
        self.run(request, local, |mut stub, r| async move { stub.delete_schedule(r).await }).await
    }

    async fn schedules(&self, request: Request<v1::SchedulesRequest>) -> RpcResult<v1::SchedulesResponse> {
        let local = |backups: Backups, _, on: OnDriver| async move {
            let (schedules, now) = (backups.schedules(on.deadline).await?, records::now(&on.router));
            let schedules = schedules.into_iter().map(|(name, schedule)| schedule_message(name, schedule, now));
            Ok(v1::SchedulesResponse { schedules: schedules.collect() })
        };
        self.run(request, local, |mut stub, r| async move { stub.schedules(r).await }).await
    }

    async fn get_standby(&self, request: Request<v1::GetStandbyRequest>) -> RpcResult<v1::GetStandbyResponse> {
        let local = |backups: Backups, _, on: OnDriver| async move {
            let standby = backups.standby(on.deadline).await?;
            Ok(v1::GetStandbyResponse { standby: standby.map(|it| standby_message(it, records::now(&on.router))) })
        };
        self.run(request, local, |mut stub, r| async move { stub.get_standby(r).await }).await
    }

    async fn promote(&self, request: Request<v1::PromoteRequest>) -> RpcResult<v1::Standby> {
        audit::describe_message(&request);
        let local = |backups: Backups, v1::PromoteRequest { force, as_of, latest, cancel }, on: OnDriver| async move {
            let options = PromoteOptions { force, as_of: as_of.map(Into::into), latest, cancel };
            let standby = backups.promote(options, on.deadline).await?;
            Ok(standby_message(standby, records::now(&on.router)))
        };
        self.run(request, local, |mut stub, r| async move { stub.promote(r).await }).await
    }

    async fn demote(&self, request: Request<v1::DemoteRequest>) -> RpcResult<v1::Job> {
        audit::describe_message(&request);
        let local =
            |backups: Backups, _, on: OnDriver| async move { backups.demote(on.deadline).await.map(job_message) };
        self.run(request, local, |mut stub, r| async move { stub.demote(r).await }).await
    }
}

fn extent_message(LogExtent { start, end, files, versions, bytes, damage }: LogExtent) -> v1::Backup {
    let (start, end) = (Some(start.into()), Some(end.into()));
    v1::Backup { start, end, incremental: true, files, versions, bytes, damage, ..v1::Backup::default() }
}

pub(crate) fn standby_message(standby: Standby, now: u64) -> v1::Standby {
    let state = match standby.state {
        StandbyState::Loading => v1::standby::State::Loading,
        StandbyState::Following => v1::standby::State::Following,
        StandbyState::Promoting => v1::standby::State::Promoting,
        StandbyState::Promoted => v1::standby::State::Promoted,
    };
    v1::Standby {
        job_id: standby.job.0,
        state: state.into(),
        applied: Some(standby.applied.into()),
        delay_ms: milliseconds(standby.delay),
        lag_ms: milliseconds(standby.lag(Timestamp::from_wall(now))),
        promotion: standby.promotion.map(Into::into),
        url: standby.url,
    }
}

fn backup_message(id: BackupId, manifest: Result<Manifest, SystemError>) -> v1::Backup {
    let backup = v1::Backup { id: id.to_string(), end: Some(id.timestamp().into()), ..v1::Backup::default() };
    match manifest {
        Ok(manifest) => v1::Backup {
            start: Some(manifest.start.timestamp().into()),
            incremental: !manifest.is_full(),
            cluster_id: manifest.cluster,
            schedule: manifest.schedule,
            files: manifest.files,
            versions: manifest.versions,
            bytes: manifest.bytes,
            ..backup
        },
        Err(error) => v1::Backup { damage: Some(error.to_string()), ..backup },
    }
}

pub(crate) fn schedule_message(name: String, schedule: Schedule, now: u64) -> v1::BackupSchedule {
    v1::BackupSchedule {
        name,
        overdue: schedule.is_overdue(now),
        lag_ms: schedule.lag(now).map(milliseconds),
        continuous_job_id: schedule.log_job.map(|(job, _)| job.0),
        url: schedule.options.url,
        key_file: schedule.options.key_file,
        interval_ms: milliseconds(schedule.options.interval),
        full_interval_ms: milliseconds(schedule.options.full_interval),
        retention_ms: milliseconds(schedule.options.retention),
        next_run: schedule.next_run,
        last_job_id: schedule.last_job.map(|job| job.0),
        last_backup: schedule.last_backup.map(|backup| backup.timestamp().into()),
    }
}
