//! Compiles the messages of `proto/` to Rust without protoc.
//!
//! The pure-Rust parser of `protobuf-parse` reads the files into descriptors. The tonic generator
//! needs prost's descriptor types instead, so the descriptors are converted by encoding and
//! decoding them.

use prost::Message;
use protobuf::Message as _;

fn main() {
    // Read the path at run time, because several checkouts may share one target directory.
    let package =
        std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo names the package directory");
    let dir = std::path::PathBuf::from(package).join("proto");
    println!("cargo:rerun-if-changed=proto");
    let mut files: Vec<_> = std::fs::read_dir(&dir)
        .expect("the .proto directory can be read")
        .map(|entry| entry.expect("a directory entry can be read").path())
        .filter(|path| path.extension().is_some_and(|ending| ending == "proto"))
        .collect();
    files.sort();
    let parsed = protobuf_parse::Parser::new()
        .pure()
        .include(&dir)
        .inputs(&files)
        .file_descriptor_set()
        .expect("the .proto files are well-formed");
    let bytes = parsed.write_to_bytes().expect("descriptors encode");
    let descriptors =
        prost_types::FileDescriptorSet::decode(&bytes[..]).expect("descriptors decode");
    let has_grpc = cfg!(feature = "grpc");
    tonic_prost_build::configure()
        .build_client(has_grpc)
        .build_server(has_grpc)
        .bytes(".")
        .btree_map(".stratapb")
        .type_attribute("stratapb.UsageScope", "#[derive(PartialOrd, Ord)]")
        .type_attribute("errorpb.WriteStamp", "#[derive(PartialOrd, Ord)]")
        .codec_path("crate::codec::BoundedCodec")
        // Generate default stubs, because servers in tests implement only a few calls.
        .generate_default_stubs(true)
        // Box these fields, because they are large and rarely set. Unboxed, they would inflate
        // every heartbeat and append, and those messages are constantly moved between queues.
        .boxed("eraftpb.Message.snapshot")
        .boxed("raft_serverpb.RaftMessage.merge_target")
        .boxed("raft_serverpb.RaftMessage.strata_read_round")
        .boxed("pdpb.RegionHeartbeatRequest.strata_merge")
        .boxed("raft_cmdpb.AdminRequest.strata_merge")
        // Box the error of a key-value pair too, to keep pairs small. A scan response has thousands
        // of them.
        .boxed("kvrpcpb.KvPair.error")
        .boxed("kvrpcpb.RawScanRequest.strata_whole_range")
        .boxed("kvrpcpb.ScanRequest.strata_whole_range")
        .compile_fds(descriptors)
        .expect("the messages generate Rust code");
    if has_grpc {
        share_unary_calls();
    }
}

/// Makes the generated clients use `src/unary.rs`. The generator has no option for that.
fn share_unary_calls() {
    const GENERATED: &str = "self.inner.unary(";
    const SHARED: &str = "crate::unary::call(&mut self.inner, ";
    let dir = std::env::var_os("OUT_DIR").expect("cargo names the output directory");
    let mut is_replaced = false;
    for entry in std::fs::read_dir(dir).expect("the output directory can be read") {
        let path = entry.expect("a directory entry can be read").path();
        let code = std::fs::read_to_string(&path).expect("generated code can be read");
        is_replaced |= code.contains(GENERATED);
        std::fs::write(path, code.replace(GENERATED, SHARED)).expect("the code can be written");
    }
    if !is_replaced {
        println!("cargo::warning=tonic's clients have changed, and will compile more slowly");
    }
}
