//! Compiles the `.proto` files with protox, so that no protoc is needed. Services become calls of
//! the macro in `src/stub.rs`.

use heck::ToSnakeCase;
use prost_build::{Method, Service, ServiceGenerator};

struct Stubs;

impl ServiceGenerator for Stubs {
    fn generate(&mut self, Service { name, package, methods, .. }: Service, code: &mut String) {
        let module = name.to_snake_case();
        *code += &format!("crate::stub::service! {{\n{module}, {module}_client::{name}Client;\n");

        for method in &methods {
            let Method { name: function, proto_name, input_type, output_type, .. } = method;
            assert!(
                !method.client_streaming,
                "src/stub.rs has no streams of requests: call={proto_name}"
            );
            let kind = if method.server_streaming { "streaming" } else { "unary" };
            *code += &format!(
                "{proto_name} = \"/{package}.{name}/{proto_name}\", \"{module}.{function}\": \
                 {kind} {function}({input_type}) -> {output_type};\n"
            );
        }
        *code += "}\n";
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let mut paths = std::fs::read_dir("proto")?
        .map(|entry| Ok(entry?.path()))
        .collect::<std::io::Result<Vec<_>>>()?;
    paths.retain(|path| path.extension().is_some_and(|ending| ending == "proto"));
    paths.sort();
    paths.extend(["proto/csi/csi.proto", "proto/csi/devices.proto"].map(Into::into));
    let files = protox::compile(paths, ["proto"])?;
    prost_build::Config::new().service_generator(Box::new(Stubs)).compile_fds(files)?;
    Ok(())
}
