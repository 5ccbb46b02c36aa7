//! Generates the message types of the replication transport. The gRPC client and server are in
//! `src/transport`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let proto = std::env::var("CARGO_MANIFEST_DIR")? + "/../protocol/proto";
    println!("cargo::rerun-if-changed={proto}/raft.proto");
    // `Bytes`: payloads are not copied into the message that is sent.
    tonic_prost_build::configure()
        .bytes(".")
        .build_client(false)
        .build_server(false)
        .compile_protos(&[format!("{proto}/raft.proto")], &[proto])?;
    Ok(())
}
