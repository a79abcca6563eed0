//! The errors of the etcd port. Clients recognise etcd's errors by their code and their exact text.

use flotilla_etcd::EtcdError;
use flotilla_proto::reason::Reason;
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

/// Converts an error for the client, and counts it.
pub(super) fn etcd_status(error: EtcdError) -> Status {
    let code = Code::from_i32(error.code().into());
    metrics::counter!("flotilla_etcd_request_errors_total", "code" => format!("{code:?}")).increment(1);
    Status::new(code, error.to_string())
}

/// Converts the failure to receive a request, if etcd has an error for its cause.
pub(super) fn not_received(status: Status) -> Status {
    match status.get_details_error_info() {
        Some(info) if info.reason == Reason::Overloaded.as_str() => etcd_status(EtcdError::TOO_MANY_REQUESTS),
        Some(info) if info.reason == Reason::TxnTooLarge.as_str() => etcd_status(EtcdError::REQUEST_TOO_LARGE),
        _ => status,
    }
}

/// Converts the rejection of a single request by admission control.
pub(super) fn not_admitted(status: Status) -> Status {
    if status.code() == Code::ResourceExhausted {
        etcd_status(EtcdError::TOO_MANY_REQUESTS)
    } else {
        unavailable(status)
    }
}

/// Converts the rejection of a stream. With any other code, etcd's clients would give up their watches.
pub(super) fn unavailable(status: Status) -> Status {
    etcd_status(EtcdError::Unavailable(status.message().to_owned()))
}

/// Returns the error for a method that Flotilla does not have, which says what to use instead.
pub(super) fn unimplemented(path: &str) -> Status {
    let (service, method) = path.rsplit_once('/').unwrap_or_default();
    let advice = match (service.strip_prefix("/etcdserverpb.").unwrap_or_default(), method) {
        ("KV", "RangeStream") => "use Range with a limit",
        ("Cluster", "MemberRemove") => "use `flotilla node decommission`",
        ("Cluster", "MemberUpdate") => "restart the node with another `flotilla start --etcd-advertise`",
        ("Cluster", _) => "add a node with `flotilla start --join`",
        ("Maintenance", "Snapshot") => "use `flotilla backup create`",
        ("Maintenance", "Hash" | "HashKV") => "use `flotilla debug checksum`",
        ("Maintenance", "MoveLeader") => "use `flotilla node drain`, or `flotilla policy set --etcd`",
        ("Maintenance", "Downgrade") => "see `flotilla version status`",
        ("Maintenance", "Alarm") => "alarms cannot be raised; `flotilla status` shows the problems of a cluster",
        ("Auth", "AuthEnable" | "AuthDisable") => "authentication is on unless you use `flotilla start --insecure`",
        ("Auth", "RoleGrantPermission") => "use `flotilla grant --etcd`",
        ("Auth", "RoleRevokePermission") => "use `flotilla revoke --etcd`",
        ("Auth", _) if method.contains("Role") => "use `flotilla role`",
        ("Auth", _) => "use `flotilla user`",
        _ => return Status::unimplemented("this port serves only etcd's v3 API; `flotilla` connects to --listen"),
    };
    Status::unimplemented(format!("Flotilla does not implement etcd's {method:.64}: {advice}"))
}
