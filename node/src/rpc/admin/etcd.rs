//! The `flotilla.v1.EtcdKeyspaces` service, and the checks for grants, policies and splits on etcd keyspaces.

use flotilla_etcd::KeyspaceName;
use flotilla_etcd::admin::{self, DeletionStep, ImportBatch, ImportSource, KeyspaceAdmin, KeyspaceStatus};
use flotilla_etcd::protocol::KeyValue;
use flotilla_proto::reason::Reason;
use flotilla_proto::v1::{self, etcd_keyspaces_server::EtcdKeyspaces};
use flotilla_system::events::Event;
use flotilla_types::{Key, KeySpan, Keyspace, NodeId, keys};
use tonic::{Request, Response, Status};

use crate::auth::audit;
use crate::rpc::admission::{Admission, Admitted};
use crate::rpc::status::{error_status, system_status};

type RpcResult<T> = Result<Response<T>, Status>;

/// Implements `flotilla.v1.EtcdKeyspaces`.
pub(crate) struct EtcdKeyspacesService {
    pub(crate) admission: Admission,
}

impl EtcdKeyspacesService {
    /// Admits a request for the keyspace `name` with the id `id`, and describes it in the audit log. The description
    /// omits the rest of the message, which may have keys and values.
    fn admit<M>(&self, request: &Request<M>, name: &str, id: u64) -> Result<(Admitted, KeyspaceAdmin), Status> {
        let name = parse_name(name)?;
        audit::describe(request, format_args!("keyspace={name} id={id:x}"));
        let admitted = self.admission.admit_admin(request)?;
        let admin = KeyspaceAdmin::new(admitted.router.clone(), name, id);
        Ok((admitted, admin))
    }

    fn record(&self, admitted: &Admitted, kind: &str, message: String) {
        if let Some(system) = self.admission.context.system() {
            system.events.for_user(admitted.principal.authenticated_user()).record(Event::new(kind, message));
        }
    }
}

#[tonic::async_trait]
impl EtcdKeyspaces for EtcdKeyspacesService {
    async fn list(&self, request: Request<v1::ListEtcdKeyspacesRequest>) -> RpcResult<v1::ListEtcdKeyspacesResponse> {
        let admitted = self.admission.admit_admin(&request)?;
        let found = admin::list(&admitted.router, admitted.deadline).await.map_err(|error| system_status(&error))?;
        Ok(Response::new(v1::ListEtcdKeyspacesResponse { keyspaces: found.iter().map(keyspace_message).collect() }))
    }

    async fn delete(&self, request: Request<v1::DeleteEtcdKeyspaceRequest>) -> RpcResult<v1::EtcdDeletionStep> {
        let v1::DeleteEtcdKeyspaceRequest { keyspace, id, resume } = request.get_ref();
        let (admitted, admin) = self.admit(&request, keyspace, *id)?;
        let step = admin.drop_step(resume.clone().map(Key::new), admitted.deadline).await;
        let step = step.map_err(|error| system_status(&error))?;
        if step.has_completed {
            self.record(&admitted, "etcd.dropped", format!("etcd keyspace {keyspace} was dropped"));
        }
        Ok(step_response(step))
    }

    async fn prepare_import(&self, request: Request<v1::PrepareEtcdImportRequest>) -> RpcResult<v1::EtcdDeletionStep> {
        let v1::PrepareEtcdImportRequest { keyspace, id, revision, raft_term, resume } = request.get_ref();
        let (admitted, admin) = self.admit(&request, keyspace, *id)?;
        let source = ImportSource { revision: *revision, raft_term: *raft_term };
        let step = admin.prepare_import(source, resume.clone().map(Key::new), admitted.deadline).await;
        let step = step.map_err(|error| system_status(&error))?;
        if step.has_completed {
            let message = format!("an import of revision {revision} into etcd keyspace {keyspace} has started");
            self.record(&admitted, "etcd.importing", message);
        }
        Ok(step_response(step))
    }

    async fn import_batch(
        &self,
        request: Request<v1::EtcdImportBatchRequest>,
    ) -> RpcResult<v1::EtcdImportBatchResponse> {
        let (admitted, admin) = self.admit(&request, &request.get_ref().keyspace, request.get_ref().id)?;
        let v1::EtcdImportBatchRequest { leases, keys, .. } = request.into_inner();
        let key_value = |v1::EtcdKey { key, value, create_revision, mod_revision, version, lease }| KeyValue {
            key,
            create_revision,
            mod_revision,
            version,
            value,
            lease,
        };
        let leases = leases.iter().map(|lease| (lease.id, lease.ttl_seconds)).collect();
        let batch = ImportBatch { leases, keys: keys.into_iter().map(key_value).collect() };
        admin.import_batch(&batch, admitted.deadline).await.map_err(|error| system_status(&error))?;
        Ok(Response::new(v1::EtcdImportBatchResponse {}))
    }

    async fn finish_import(
        &self,
        request: Request<v1::FinishEtcdImportRequest>,
    ) -> RpcResult<v1::FinishEtcdImportResponse> {
        let v1::FinishEtcdImportRequest { keyspace, id } = request.get_ref();
        let (admitted, admin) = self.admit(&request, keyspace, *id)?;
        let finished = admin.finish_import(admitted.deadline).await.map_err(|error| system_status(&error))?;
        if let Some(revision) = finished {
            let message = format!("etcd keyspace {keyspace} was imported at revision {revision}");
            self.record(&admitted, "etcd.imported", message);
        }
        Ok(Response::new(v1::FinishEtcdImportResponse {}))
    }
}

/// Checks that a grant names a valid keyspace, if it is on etcd keys.
pub(in crate::rpc) fn check_grant_span(span: &KeySpan) -> Result<(), Status> {
    if span.start.keyspace() != Keyspace::Etcd {
        return Ok(());
    }
    parse_name(keys::etcd_parts(&span.start).map_or("", |(name, _)| name)).map(drop)
}

/// Checks that a policy neither starts nor ends inside a keyspace. Its boundary could otherwise separate the head from
/// the newest entries, or give the keys and the values different GC TTLs.
pub(in crate::rpc) fn check_policy_span(span: &KeySpan) -> Result<(), Status> {
    if *span == keys::etcd_span("") {
        return parse_name("").map(drop);
    }
    for (name, rest) in [&span.start, &span.end].into_iter().filter_map(keys::etcd_parts) {
        let name = parse_name(name)?;
        if !rest.is_empty() {
            let message = format!("a policy must cover all of the etcd keyspace {name}, or none of it");
            return Err(error_status(Reason::Invalid, &message));
        }
    }
    Ok(())
}

/// Checks that a manual split is not inside the log of a keyspace. It could otherwise separate the head from the leases
/// or from future entries, so that an append would no longer write to one range.
pub(super) fn check_split_key(key: &Key) -> Result<(), Status> {
    let Some((name, row)) = keys::etcd_parts(key) else { return Ok(()) };
    let name = parse_name(name)?;
    if row > keys::ETCD_LOG {
        let message = format!("the log of the etcd keyspace {name} cannot be split by hand: split its data/ rows");
        return Err(error_status(Reason::Invalid, &message));
    }
    Ok(())
}

fn parse_name(name: &str) -> Result<KeyspaceName, Status> {
    name.parse().map_err(|message: String| error_status(Reason::Invalid, &message))
}

fn keyspace_message(status: &KeyspaceStatus) -> v1::EtcdKeyspace {
    v1::EtcdKeyspace {
        name: status.name.to_string(),
        id: status.id,
        state: status.state.to_owned(),
        revision: status.revision,
        compact_revision: status.compact_revision,
        epoch: status.epoch,
        sequencer_node_id: status.sequencer.map(|store| NodeId::from(store).0),
    }
}

fn step_response(step: DeletionStep) -> Response<v1::EtcdDeletionStep> {
    Response::new(v1::EtcdDeletionStep { rows: step.rows, resume: step.resume.map(Key::into_bytes) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_policy_cannot_divide_a_keyspace() {
        let name = KeyspaceName::default();
        assert!(check_policy_span(&name.span()).is_ok() && check_policy_span(&keys::user_span()).is_ok());
        assert!(check_policy_span(&name.log_span()).is_err() && check_policy_span(&name.data_span()).is_err());
        assert!(["Upper", ""].iter().all(|name| check_policy_span(&keys::etcd_span(name)).is_err()));
    }
}
