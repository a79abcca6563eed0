//! The permission that each RPC and each HTTP path needs. docs/guides/security.md lists the same rules, and a test
//! compares the two.

use flotilla_system::auth::Privileges;

use super::denial::Missing;

/// What a request needs before its handler runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Permission {
    /// No credentials.
    Open,
    /// The credentials of any user.
    User,
    /// The credentials of any user, for a change to that user's own account. The request is audited.
    OwnAccount,
    /// A grant on some key. The keys of each operation are checked later, once they have been decoded.
    Grant,
    /// The role `monitor`. Such a request may return keys, but returns no values and changes nothing.
    Monitor,
    /// The role `admin`. The request is audited.
    Admin,
    /// The certificate of `root`. The request is audited.
    RootCertificate,
}

impl Permission {
    /// Returns whether a request that has this permission is written to the audit log.
    pub(super) const fn is_audited(self) -> bool {
        matches!(self, Self::OwnAccount | Self::Admin | Self::RootCertificate)
    }

    /// Checks an authenticated user. `is_root_certificate` says whether the request came with that certificate.
    pub(super) fn check(self, privileges: &Privileges, is_root_certificate: bool) -> Result<(), Missing> {
        let (permitted, missing) = match self {
            Self::Open | Self::User | Self::OwnAccount => return Ok(()),
            Self::Grant => (privileges.may_access_any_key(), Missing::AnyGrant),
            Self::Monitor => (privileges.is_monitor(), Missing::Monitor),
            Self::Admin => (privileges.is_admin(), Missing::Admin),
            Self::RootCertificate => (is_root_certificate, Missing::RootCertificate),
        };
        if permitted { Ok(()) } else { Err(missing) }
    }
}

/// The permission that one path needs.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rule {
    pub(super) path: &'static str,
    pub(super) permission: Permission,
}

macro_rules! rules {
    ($function:ident, $paths:ident: $($path:literal => $permission:ident,)*) => {
        /// Returns the rule of `path`, or `None` if requests for it must be rejected.
        pub(super) fn $function(path: &str) -> Option<Rule> {
            match path {
                $($path => Some(Rule { path: $path, permission: Permission::$permission }),)*
                _ => None,
            }
        }

        #[cfg(test)]
        const $paths: &[&str] = &[$($path),*];
    };
}

rules! {
    rule, PATHS:
    "/flotilla.v1.Kv/Get" => Grant,
    "/flotilla.v1.Kv/Put" => Grant,
    "/flotilla.v1.Kv/Delete" => Grant,
    "/flotilla.v1.Kv/DeleteRange" => Grant,
    "/flotilla.v1.Kv/Scan" => Grant,
    "/flotilla.v1.Kv/CompareAndSwap" => Grant,
    "/flotilla.v1.Kv/Batch" => Grant,
    "/flotilla.v1.Kv/Increment" => Grant,
    "/flotilla.v1.Kv/Transact" => Grant,
    "/flotilla.v1.Kv/Stream" => Grant,
    "/flotilla.v1.Kv/Txn" => Grant,
    "/flotilla.v1.Kv/Outcome" => Grant,

    "/flotilla.v1.Watches/Watch" => Grant,
    // The handler checks the SQL privileges.
    "/flotilla.v1.Watches/WatchTable" => User,

    "/flotilla.v1.Sessions/Create" => Grant,
    "/flotilla.v1.Sessions/KeepAlive" => Grant,
    "/flotilla.v1.Sessions/Close" => Grant,

    "/flotilla.v1.Locks/Acquire" => Grant,
    "/flotilla.v1.Locks/Release" => Grant,
    "/flotilla.v1.Locks/Proclaim" => Grant,
    "/flotilla.v1.Locks/Get" => Grant,
    "/flotilla.v1.Locks/Observe" => Grant,

    "/flotilla.v1.Groups/Join" => Grant,
    "/flotilla.v1.Groups/Leave" => Grant,
    "/flotilla.v1.Groups/Get" => Grant,
    "/flotilla.v1.Groups/Observe" => Grant,

    "/flotilla.v1.Barriers/Raise" => Grant,
    "/flotilla.v1.Barriers/Lower" => Grant,
    "/flotilla.v1.Barriers/Wait" => Grant,
    "/flotilla.v1.Barriers/Enter" => Grant,
    "/flotilla.v1.Barriers/Leave" => Grant,

    "/flotilla.v1.Queues/Enqueue" => Grant,
    "/flotilla.v1.Queues/Claim" => Grant,
    "/flotilla.v1.Queues/Complete" => Grant,
    "/flotilla.v1.Queues/Fail" => Grant,
    "/flotilla.v1.Queues/Extend" => Grant,
    "/flotilla.v1.Queues/Stats" => Grant,
    "/flotilla.v1.Queues/DeadLetters" => Grant,
    "/flotilla.v1.Queues/RequeueDeadLetters" => Grant,
    "/flotilla.v1.Queues/DeleteDeadLetters" => Grant,

    "/flotilla.v1.Topics/Publish" => Grant,
    "/flotilla.v1.Topics/Subscribe" => Grant,
    "/flotilla.v1.Topics/Unsubscribe" => Grant,
    "/flotilla.v1.Topics/Pull" => Grant,
    "/flotilla.v1.Topics/Acknowledge" => Grant,
    "/flotilla.v1.Topics/Get" => Grant,

    "/flotilla.v1.Admin/Init" => RootCertificate,
    // Every client needs these two: for the cluster's time, and for the addresses of the nodes.
    "/flotilla.v1.Admin/Status" => User,
    "/flotilla.v1.Admin/Nodes" => User,
    "/flotilla.v1.Admin/Ranges" => Monitor,
    "/flotilla.v1.Admin/Protections" => Monitor,
    "/flotilla.v1.Admin/DescribeKeys" => Monitor,
    // Polling the locks of open transactions would reveal most of the keys that applications write.
    "/flotilla.v1.Admin/Transactions" => Admin,
    // It writes to the Raft log of each range, and reads all data.
    "/flotilla.v1.Admin/Checksum" => Admin,
    "/flotilla.v1.Admin/Split" => Admin,
    "/flotilla.v1.Admin/Unsplit" => Admin,
    "/flotilla.v1.Admin/Merge" => Admin,
    "/flotilla.v1.Admin/TransferLeader" => Admin,
    "/flotilla.v1.Admin/ChangeReplicas" => Admin,
    "/flotilla.v1.Admin/Protect" => Admin,
    "/flotilla.v1.Admin/RenewProtection" => Admin,
    "/flotilla.v1.Admin/Unprotect" => Admin,

    "/flotilla.v1.Auth/Login" => Open,
    "/flotilla.v1.Auth/Logout" => OwnAccount,
    "/flotilla.v1.Auth/WhoAmI" => User,
    "/flotilla.v1.Auth/ChangePassword" => OwnAccount,
    "/flotilla.v1.Auth/ListRoles" => Admin,
    "/flotilla.v1.Auth/CreateRole" => Admin,
    "/flotilla.v1.Auth/DropRole" => Admin,
    "/flotilla.v1.Auth/SetPassword" => Admin,
    "/flotilla.v1.Auth/GrantRole" => Admin,
    "/flotilla.v1.Auth/RevokeRole" => Admin,
    "/flotilla.v1.Auth/Grant" => Admin,
    "/flotilla.v1.Auth/Revoke" => Admin,
    "/flotilla.v1.Auth/RotateTokenKey" => Admin,

    "/flotilla.v1.Backups/Schedules" => Monitor,
    "/flotilla.v1.Backups/GetStandby" => Monitor,
    // It makes the node access any URL, with the node's credentials.
    "/flotilla.v1.Backups/List" => Admin,
    "/flotilla.v1.Backups/Create" => Admin,
    "/flotilla.v1.Backups/Verify" => Admin,
    "/flotilla.v1.Backups/Restore" => Admin,
    "/flotilla.v1.Backups/SetSchedule" => Admin,
    "/flotilla.v1.Backups/DeleteSchedule" => Admin,
    "/flotilla.v1.Backups/Promote" => Admin,
    "/flotilla.v1.Backups/Demote" => Admin,

    "/flotilla.v1.Diagnostics/Collect" => Admin,

    "/flotilla.v1.EtcdKeyspaces/List" => Monitor,
    "/flotilla.v1.EtcdKeyspaces/Delete" => Admin,
    "/flotilla.v1.EtcdKeyspaces/PrepareImport" => Admin,
    "/flotilla.v1.EtcdKeyspaces/ImportBatch" => Admin,
    "/flotilla.v1.EtcdKeyspaces/FinishImport" => Admin,

    "/flotilla.v1.Nodes/CanStop" => Monitor,
    "/flotilla.v1.Nodes/Remaining" => Monitor,
    "/flotilla.v1.Nodes/Drain" => Admin,
    "/flotilla.v1.Nodes/Decommission" => Admin,
    "/flotilla.v1.Nodes/Recommission" => Admin,

    "/flotilla.v1.Placement/Status" => Monitor,
    "/flotilla.v1.Placement/HotRanges" => Monitor,
    "/flotilla.v1.Placement/Policies" => Monitor,
    "/flotilla.v1.Placement/WhatIf" => Monitor,
    "/flotilla.v1.Placement/Scatter" => Admin,
    "/flotilla.v1.Placement/SetPolicy" => Admin,
    "/flotilla.v1.Placement/DeletePolicy" => Admin,

    "/flotilla.v1.Recovery/Plan" => Admin,
    "/flotilla.v1.Recovery/Apply" => Admin,
    "/flotilla.v1.Recovery/Verify" => Admin,

    "/flotilla.v1.System/Settings" => Monitor,
    "/flotilla.v1.System/SettingsHistory" => Monitor,
    "/flotilla.v1.System/Events" => Monitor,
    "/flotilla.v1.System/Jobs" => Monitor,
    "/flotilla.v1.System/GetJob" => Monitor,
    "/flotilla.v1.System/VersionStatus" => Monitor,
    "/flotilla.v1.System/FinalizeVersion" => Admin,
    "/flotilla.v1.System/SetSetting" => Admin,
    "/flotilla.v1.System/ControlJob" => Admin,

    "/grpc.health.v1.Health/Check" => Open,
    "/grpc.health.v1.Health/Watch" => Open,
    // The schema is public, and a generic client such as grpcurl needs it to call `Login`.
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo" => Open,
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo" => Open,

    "/healthz" => Open,
    "/readyz" => Open,
    "/metrics" => Monitor,
    "/debug/pprof/profile" => Admin,

    // The console's static files contain no data. http.rs maps their paths to the second rule.
    "/" => Open,
    "/assets/*" => Open,
    "/api/login" => Open,
    "/api/logout" => OwnAccount,
    "/api/cluster" => Monitor,
    "/api/charts" => Monitor,
    "/api/ranges" => Monitor,
    "/api/placement" => Monitor,
    "/api/whatif" => Monitor,
    "/api/tables" => Monitor,
    "/api/jobs" => Monitor,
    "/api/backups" => Monitor,
    "/api/events" => Monitor,
    "/api/settings" => Monitor,
    "/api/transactions" => Admin,
    // As in `pg_stat_activity`, only administrators see the statements of other users.
    "/api/statements" => Admin,
}

// The etcd port serves only these paths, and the other ports serve none of etcd's.
rules! {
    etcd_rule, ETCD_PATHS:
    "/etcdserverpb.KV/Range" => Grant,
    "/etcdserverpb.KV/Put" => Grant,
    "/etcdserverpb.KV/DeleteRange" => Grant,
    "/etcdserverpb.KV/Txn" => Grant,
    "/etcdserverpb.KV/Compact" => Grant,
    "/etcdserverpb.Watch/Watch" => Grant,
    "/etcdserverpb.Lease/LeaseGrant" => Grant,
    "/etcdserverpb.Lease/LeaseRevoke" => Grant,
    "/etcdserverpb.Lease/LeaseKeepAlive" => Grant,
    "/etcdserverpb.Lease/LeaseTimeToLive" => Grant,
    "/etcdserverpb.Lease/LeaseLeases" => Grant,
    "/v3lockpb.Lock/Lock" => Grant,
    "/v3lockpb.Lock/Unlock" => Grant,
    "/v3electionpb.Election/Campaign" => Grant,
    "/v3electionpb.Election/Proclaim" => Grant,
    "/v3electionpb.Election/Leader" => Grant,
    "/v3electionpb.Election/Observe" => Grant,
    "/v3electionpb.Election/Resign" => Grant,

    "/etcdserverpb.Maintenance/Alarm" => User,
    "/etcdserverpb.Maintenance/Defragment" => User,

    // As in etcd 3.5. Clients such as Patroni look for members before they log in. No response has keys.
    "/etcdserverpb.Cluster/MemberList" => Open,
    "/etcdserverpb.Maintenance/Status" => Open,
    "/etcdserverpb.Auth/AuthStatus" => Open,
    "/etcdserverpb.Auth/Authenticate" => Open,
    "/grpc.health.v1.Health/Check" => Open,
    "/grpc.health.v1.Health/Watch" => Open,
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use prost::Message;
    use prost_types::FileDescriptorSet;

    use super::*;

    #[test]
    fn rules_and_rpcs_correspond() {
        let sets = [
            flotilla_proto::v1::DESCRIPTOR_SET,
            tonic_health::pb::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
        ];
        assert_correspond(PATHS, &sets);
        assert_correspond(
            ETCD_PATHS,
            &[flotilla_etcd::protocol::DESCRIPTOR_SET, tonic_health::pb::FILE_DESCRIPTOR_SET],
        );
    }

    fn assert_correspond(paths: &[&str], sets: &[&[u8]]) {
        let mut rpcs = BTreeSet::new();
        for file in sets.iter().flat_map(|set| FileDescriptorSet::decode(*set).unwrap().file) {
            for service in &file.service {
                let prefix = format!("/{}.{}", file.package(), service.name());
                rpcs.extend(service.method.iter().map(|method| format!("{prefix}/{}", method.name())));
            }
        }
        let ruled: BTreeSet<_> = paths.iter().filter(|path| path.contains('.')).map(ToString::to_string).collect();
        let differences: Vec<_> = rpcs.symmetric_difference(&ruled).collect();
        assert!(differences.is_empty(), "RPCs without a rule, or rules without an RPC: {differences:?}");
    }

    #[test]
    fn only_the_exact_path_has_a_rule() {
        for path in
            ["", "/api/", "/flotilla.v1.Kv/", "/flotilla.v1.Kv/get", "/metrics/", "//metrics", "/healthz/../metrics"]
        {
            assert!(rule(path).is_none(), "{path}");
        }
    }

    #[test]
    fn guide_lists_every_rule() {
        let guide = include_str!("../../../docs/guides/security.md");
        for path in PATHS.iter().chain(ETCD_PATHS) {
            let needs = match rule(path).or_else(|| etcd_rule(path)).unwrap().permission {
                Permission::Open => "nothing",
                Permission::User | Permission::OwnAccount => "any user",
                Permission::Grant => "grants",
                Permission::Monitor => "`monitor`",
                Permission::Admin => "`admin`",
                Permission::RootCertificate => "the certificate of `root`",
            };
            // "/flotilla.v1.Kv/Get" is listed as `Get` in a row that names `Kv`.
            let names = match path.rsplit_once('.') {
                Some((_, rpc)) => rpc.split('/').collect(),
                None => vec![*path],
            };
            let mut rows = guide.lines().filter(|line| line.starts_with(&format!("| {needs} |")));
            let listed = rows.any(|row| names.iter().all(|name| row.contains(&format!("`{name}`"))));
            assert!(listed, "the guide does not say that {path} needs {needs}");
        }
    }
}
