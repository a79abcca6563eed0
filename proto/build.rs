//! Generates Rust code from the .proto files, and the public API's descriptor set for gRPC reflection.

/// The messages that contain a password or a token. src/v1.rs gives them a `Debug` that omits their fields.
const SECRET_MESSAGES: [&str; 5] =
    ["LoginRequest", "LoginResponse", "ChangePasswordRequest", "CreateRoleRequest", "SetPasswordRequest"];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let out = std::path::PathBuf::from(std::env::var("OUT_DIR")?);
    tonic_prost_build::configure()
        .bytes(".")
        .codec_path("crate::codec::SmallBuffers")
        .skip_debug(SECRET_MESSAGES.map(|name| format!(".flotilla.v1.{name}")))
        .file_descriptor_set_path(out.join("flotilla_descriptor.bin"))
        .compile_protos(
            &[
                "proto/flotilla/v1/kv.proto",
                "proto/flotilla/v1/admin.proto",
                "proto/flotilla/v1/system.proto",
                "proto/flotilla/v1/placement.proto",
                "proto/flotilla/v1/nodes.proto",
                "proto/flotilla/v1/recovery.proto",
                "proto/flotilla/v1/backup.proto",
                "proto/flotilla/v1/diagnostics.proto",
                "proto/flotilla/v1/etcd.proto",
                "proto/flotilla/v1/auth.proto",
                "proto/flotilla/v1/watch.proto",
                "proto/flotilla/v1/coordination.proto",
                "proto/flotilla/v1/messaging.proto",
            ],
            &["proto"],
        )?;
    // Use a separate directory: code for imported files is generated again and would overwrite the public API's.
    let internal = out.join("internal");
    std::fs::create_dir_all(&internal)?;
    tonic_prost_build::configure()
        .bytes(".")
        .btree_map(".flotilla.internal.v1.LoadSample")
        .btree_map(".flotilla.internal.v1.DatacenterTraffic")
        .extern_path(".flotilla.v1", "crate::v1")
        .out_dir(internal)
        .compile_protos(
            &[
                "proto/flotilla/internal/v1/peer.proto",
                "proto/flotilla/internal/v1/activity.proto",
                "proto/flotilla/internal/v1/recovery.proto",
                "proto/flotilla/internal/v1/console.proto",
                "proto/flotilla/internal/v1/backup.proto",
                "proto/flotilla/internal/v1/etcd.proto",
            ],
            &["proto"],
        )?;
    Ok(())
}
