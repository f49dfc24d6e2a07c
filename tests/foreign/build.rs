//! Describes the messages of all calls, so that requests can be written as text.

use std::path::PathBuf;

const PROTOS: &str = "../../proto/rpc/proto";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed={PROTOS}");
    let mut names = Vec::new();
    for entry in std::fs::read_dir(PROTOS)? {
        names.push(PathBuf::from(entry?.file_name()));
    }
    names.retain(|name| name.extension().is_some_and(|ending| ending == "proto"));
    names.sort();

    let mut compiler = protox::Compiler::new([PROTOS])?;
    let descriptors =
        compiler.include_imports(true).open_files(names)?.encode_file_descriptor_set();
    let file = PathBuf::from(std::env::var("OUT_DIR")?).join("descriptors");
    Ok(std::fs::write(file, descriptors)?)
}
