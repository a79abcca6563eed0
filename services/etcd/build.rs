//! Generates the messages of etcd's protocol, and their descriptor set for the JSON gateway.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let out = std::path::PathBuf::from(std::env::var("OUT_DIR")?);
    println!("cargo::rerun-if-changed=proto");
    prost_build::Config::new()
        .bytes(["."])
        .skip_debug([".etcdserverpb.AuthenticateRequest", ".etcdserverpb.AuthenticateResponse"])
        .file_descriptor_set_path(out.join("etcd_descriptor.bin"))
        .compile_protos(&["proto/server.proto", "proto/lock.proto", "proto/election.proto"], &["proto"])?;
    Ok(())
}
