//! Cluster settings, the cluster version, the event log and jobs. All requests are idempotent, so they are retried
//! after any failure.

use std::time::Duration;

use flotilla_proto::v1::system_client::SystemClient;
use flotilla_proto::v1::{self, JobControl, JobState};
use tonic::{Request, Response, Status};

use crate::client::Client;
use crate::error::Error;
use crate::transport::progress::Channel;
use crate::transport::retry::RetrySafety;

/// Interval at which [`Client::wait_for_job`] reads the job.
const JOB_POLL_INTERVAL: Duration = Duration::from_millis(500);

impl Client {
    /// Lists the cluster settings, sorted by name.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn settings(&self) -> Result<Vec<v1::Setting>, Error> {
        let request = v1::SettingsRequest { name: None };
        Ok(self.system(request, |mut stub, r| async move { stub.settings(r).await }).await?.settings)
    }

    /// Returns the cluster version, and the versions that each node supports.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn version_status(&self) -> Result<v1::VersionStatusResponse, Error> {
        self.system(v1::VersionStatusRequest {}, |mut stub, r| async move { stub.version_status(r).await }).await
    }

    /// Activates the newest cluster version that all nodes support. The nodes cannot be rolled back afterwards.
    ///
    /// # Errors
    /// `WRONG_STATE` if a node does not respond or still runs an older binary. See also [`Error`].
    pub async fn finalize_version(&self) -> Result<v1::FinalizeVersionResponse, Error> {
        self.system(v1::FinalizeVersionRequest {}, |mut stub, r| async move { stub.finalize_version(r).await }).await
    }

    /// Returns one cluster setting.
    ///
    /// # Errors
    /// `INVALID` if the name is unknown. See also [`Error`].
    pub async fn setting(&self, name: &str) -> Result<v1::Setting, Error> {
        let request = v1::SettingsRequest { name: Some(name.to_owned()) };
        let mut response = self.system(request, |mut stub, r| async move { stub.settings(r).await }).await?;
        response.settings.pop().ok_or(Error::BadResponse { message: "the setting is missing" })
    }

    /// Changes a cluster setting, such as `gc.ttl` to `25h`. All nodes apply the change within a few seconds.
    ///
    /// # Errors
    /// `INVALID` if the name is unknown, or the value is malformed or out of bounds. See also [`Error`].
    pub async fn set_setting(&self, name: &str, value: &str) -> Result<v1::Setting, Error> {
        let request = v1::SetSettingRequest { name: name.to_owned(), value: Some(value.to_owned()) };
        self.system(request, |mut stub, r| async move { stub.set_setting(r).await }).await
    }

    /// Gives a cluster setting its default.
    ///
    /// # Errors
    /// `INVALID` if the name is unknown. See also [`Error`].
    pub async fn reset_setting(&self, name: &str) -> Result<v1::Setting, Error> {
        let request = v1::SetSettingRequest { name: name.to_owned(), value: None };
        self.system(request, |mut stub, r| async move { stub.set_setting(r).await }).await
    }

    /// Lists the recorded changes of one setting, or of all settings, oldest first.
    ///
    /// # Errors
    /// `INVALID` if the name is unknown. See also [`Error`].
    pub async fn settings_history(&self, name: Option<&str>) -> Result<Vec<v1::SettingChange>, Error> {
        let request = v1::SettingsHistoryRequest { name: name.map(str::to_owned) };
        Ok(self.system(request, |mut stub, r| async move { stub.settings_history(r).await }).await?.changes)
    }

    /// Lists the newest events that match `request`, oldest first. The default request selects the last 100.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn events(&self, request: v1::EventsRequest) -> Result<Vec<v1::Event>, Error> {
        Ok(self.system(request, |mut stub, r| async move { stub.events(r).await }).await?.events)
    }

    /// Lists all unfinished jobs and the newest `finished_max` finished ones, in order of id.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn jobs(&self, finished_max: u32) -> Result<Vec<v1::Job>, Error> {
        let request = v1::JobsRequest { finished_max };
        Ok(self.system(request, |mut stub, r| async move { stub.jobs(r).await }).await?.jobs)
    }

    /// Returns one job.
    ///
    /// # Errors
    /// `JOB_NOT_FOUND` if there is no such job. See also [`Error`].
    pub async fn job(&self, job_id: u64) -> Result<v1::Job, Error> {
        self.system(v1::GetJobRequest { job_id }, |mut stub, r| async move { stub.get_job(r).await }).await
    }

    /// Pauses, resumes or cancels a job. Does not wait for the job's node to react.
    ///
    /// # Errors
    /// `JOB_NOT_FOUND` if there is no such job, and `WRONG_STATE` if it has finished or is being cancelled. See also
    /// [`Error`].
    pub async fn control_job(&self, job_id: u64, control: JobControl) -> Result<v1::Job, Error> {
        let request = v1::ControlJobRequest { job_id, control: control.into() };
        self.system(request, |mut stub, r| async move { stub.control_job(r).await }).await
    }

    /// Waits until a job has succeeded, failed or been cancelled, and returns it. Calls `on_progress` twice a second
    /// until then.
    ///
    /// The client's timeout applies to each poll, not to the whole wait. Dropping the future leaves the job running.
    ///
    /// # Errors
    /// See [`Client::job`]. A failed job is not an error: check its state.
    pub async fn wait_for_job(&self, job_id: u64, mut on_progress: impl FnMut(&v1::Job)) -> Result<v1::Job, Error> {
        loop {
            let job = self.job(job_id).await?;
            if matches!(job.state(), JobState::Succeeded | JobState::Failed | JobState::Cancelled) {
                return Ok(job);
            }
            on_progress(&job);
            tokio::time::sleep(JOB_POLL_INTERVAL).await;
        }
    }

    /// Calls an RPC of the System service with retries.
    async fn system<M, T, F, Fut>(&self, message: M, method: F) -> Result<T, Error>
    where
        M: Clone + Sync,
        F: Fn(SystemClient<Channel>, Request<M>) -> Fut + Sync,
        Fut: Future<Output = Result<Response<T>, Status>> + Send,
        T: Send + 'static,
    {
        let bytes_max = self.shared.options.message_bytes_max;
        let stub = |channel| SystemClient::new(channel).max_decoding_message_size(bytes_max);
        self.administer(RetrySafety::Idempotent, message, |channel, request| method(stub(channel), request)).await
    }
}
