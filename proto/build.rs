//! Compiles `proto/**/*.proto` into Rust at build time: protox parses (no protoc binary is needed),
//! and prost-build generates one Rust file per package into `OUT_DIR`. [`Services`] adds the gRPC clients and servers.
//!
//! It also writes the protobuf descriptors of all files (`descriptors.bin`), which a test compares with the wire
//! definition that clients use, the table of `src/shape.rs` (`shapes.rs`), and the enums of `src/method.rs`
//! (`methods.rs`).

use std::collections::BTreeMap;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use heck::{ToSnakeCase as _, ToUpperCamelCase as _};
use prost_build::{Method, Service, ServiceGenerator};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FileDescriptorSet};

/// Directory of the sources, relative to the package.
const PROTO_DIRECTORY: &str = "proto";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={PROTO_DIRECTORY}");
    println!("cargo:rerun-if-changed=build.rs");
    let out_directory = env::var_os("OUT_DIR").ok_or("cargo sets OUT_DIR for build scripts")?;

    let mut files = Vec::new();
    find_proto_files(Path::new(PROTO_DIRECTORY), &mut files)?;
    // Directory order differs between machines; generated code must not.
    files.sort();

    let mut compiler = protox::Compiler::new([PROTO_DIRECTORY])?;
    compiler.include_imports(true).include_source_info(true).open_files(&files)?;
    let descriptors = compiler.file_descriptor_set();
    let mut messages = Vec::new();
    for file in &descriptors.file {
        collect_messages(&format!(".{}", file.package()), &file.message_type, &mut messages);
    }
    fs::write(Path::new(&out_directory).join("shapes.rs"), shapes(&messages))?;
    fs::write(Path::new(&out_directory).join("methods.rs"), methods(&descriptors, &messages))?;
    generate(descriptors)?;

    // Leave out the comments: the test compares only names, numbers and types.
    compiler.include_source_info(false);
    let target = Path::new(&out_directory).join("descriptors.bin");
    fs::write(target, compiler.encode_file_descriptor_set())?;
    Ok(())
}

fn find_proto_files(directory: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            find_proto_files(&path, files)?;
        } else if path.extension().is_some_and(|extension| extension == "proto") {
            files.push(path);
        }
    }
    Ok(())
}

/// Writes the Rust code of all messages and services to `OUT_DIR`.
fn generate(descriptors: FileDescriptorSet) -> io::Result<()> {
    prost_build::Config::new()
        // A value or a raft entry is passed on without being copied.
        .bytes(["."])
        // Encoding a map must not depend on a hash seed: equal messages are equal bytes.
        .btree_map(["."])
        // Scans return many pairs. The error is rarely set, and is ten times the size of the rest.
        .boxed(".kvrpcpb.KvPair.error")
        // A frame may hold a million commands of two bytes each; unboxed, each would take the space of the largest.
        .boxed(".tikvpb.BatchCommandsRequest.Request.cmd")
        // A response has space for large errors, and is moved through several futures and queues.
        .boxed(".tikvpb.BatchCommandsResponse.Response.cmd")
        // Every raft message has space for an extra message, and few are liveness heartbeats.
        .boxed(".raft_serverpb.ExtraMessage.liveness")
        // These are rare, but unboxed they would enlarge every raft message, which is moved many times on its way.
        .boxed(".raft_serverpb.ExtraMessage.merge")
        .type_attribute(".watchpb.Position", "#[derive(PartialOrd, Ord)]")
        .service_generator(Box::new(Services))
        .compile_fds(descriptors)
}

/// A message type with its fully qualified name.
type NamedMessage<'a> = (String, &'a DescriptorProto);

/// Appends `messages` and the types nested in them to `output`.
fn collect_messages<'a>(
    scope: &str,
    messages: &'a [DescriptorProto],
    output: &mut Vec<NamedMessage<'a>>,
) {
    for message in messages {
        let name = format!("{scope}.{}", message.name());
        collect_messages(&name, &message.nested_type, output);
        output.push((name, message));
    }
}

fn index_of(messages: &[NamedMessage<'_>], type_name: &str) -> usize {
    let index = messages.iter().position(|(name, _)| name == type_name);
    index.expect("protox has resolved all type names")
}

/// Generates the table of `src/shape.rs`: the repeated and nested fields of each message.
fn shapes(messages: &[NamedMessage<'_>]) -> String {
    let mut code = "static MESSAGES: &[&[(u32, Field)]] = &[\n".to_string();
    for (_, message) in messages {
        code += "&[";
        for field in &message.field {
            let nested = |cost| {
                format!(
                    "Message {{ index: {}, cost: {cost} }}",
                    index_of(messages, field.type_name())
                )
            };
            let kind = match (field.r#type(), field.label(), field.type_name()) {
                (_, _, ".tikvpb.BatchCommandsRequest.Request" | ".kvrpcpb.KeyError") => {
                    nested("COMMAND_BYTES")
                }
                (Type::Message, Label::Repeated, _) => nested("2 * KEY_BYTES"),
                (Type::Message, ..) => nested("0"),
                (Type::Bytes | Type::String, Label::Repeated, _) => "Keys".to_string(),
                (_, Label::Repeated, _) => "Numbers".to_string(),
                _ => continue,
            };
            code += &format!("({}, Field::{kind}), ", field.number());
        }
        code += "],\n";
    }
    code + "];\n"
}

/// Generates the enums of `src/method.rs`, and the aliases for the messages of a store's methods.
fn methods(descriptors: &FileDescriptorSet, messages: &[NamedMessage<'_>]) -> String {
    let mut enums: BTreeMap<&str, EnumCode> = BTreeMap::new();
    let mut requests = String::new();
    let mut responses = String::new();

    for file in &descriptors.file {
        for service in &file.service {
            let (enum_name, prefix) = match file.package() {
                "tikvpb" => ("StoreMethod", ""),
                "etcdserverpb" | "v3lockpb" | "v3electionpb" => ("EtcdMethod", ""),
                "pdpb" => ("ClusterMethod", ""),
                // The small services have methods of the same name.
                _ => ("ClusterMethod", service.name()),
            };

            for method in &service.method {
                let name = method.name();
                let variant = format!("{prefix}{}", name.to_upper_camel_case());
                let path = format!("/{}.{}/{name}", file.package(), service.name());
                let message = index_of(messages, method.input_type());

                let code = enums.entry(enum_name).or_default();
                code.variants += &format!("{variant},\n");
                code.paths += &format!("{path:?} => Self::{variant},\n");
                code.descriptors += &format!(
                    "Self::{variant} => &Descriptor {{ path: {path:?}, name: {name:?}, \
                     input_type: {:?}, output_type: {:?}, \
                     shape: Shape {{ message: {message}, is_stream: {} }}, is_server_streaming: {} }},\n",
                    method.input_type(),
                    method.output_type(),
                    method.client_streaming(),
                    method.server_streaming(),
                );
                if enum_name == "StoreMethod" {
                    requests += &type_alias(&variant, method.input_type());
                    responses += &type_alias(&variant, method.output_type());
                }
            }
        }
    }

    let mut code =
        format!("pub mod requests {{ {requests} }}\npub mod responses {{ {responses} }}\n");
    for (name, EnumCode { variants, paths, descriptors }) in enums {
        code += &format!(
            "#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
            pub enum {name} {{ {variants} }}

            impl {name} {{
                pub fn from_path(path: &str) -> Option<Self> {{ Some(match path {{ {paths} _ => return None }}) }}
                pub const fn descriptor(self) -> &'static Descriptor {{ match self {{ {descriptors} }} }}
            }}
"
        );
    }
    code
}

/// The generated code for one enum of methods: its variants, and the match arms of its two functions.
#[derive(Default)]
struct EnumCode {
    variants: String,
    paths: String,
    descriptors: String,
}

/// Declares `alias` for the Rust type of a message such as `.kvrpcpb.GCRequest`.
fn type_alias(alias: &str, type_name: &str) -> String {
    let (package, name) = type_name[1..].split_once('.').expect("every file has a package");
    format!("pub type {alias} = crate::{package}::{};\n", name.to_upper_camel_case())
}

/// Generates the trait, the server and the client of each service, behind the crate's feature `services`. They have
/// the names that tonic would give them; `src/grpc.rs` has their logic, and says why they are not tonic's.
struct Services;

impl ServiceGenerator for Services {
    fn generate(&mut self, service: Service, code: &mut String) {
        let Service { name, package, proto_name, methods, comments, .. } = service;
        let module = name.to_snake_case();
        let full_name = format!("{package}.{proto_name}");
        let mut documentation = String::new();
        comments.append_with_indent(0, &mut documentation);

        let mut handlers = String::new();
        let mut routes = String::new();
        let mut calls = String::new();
        for method in &methods {
            let path = format!("/{full_name}/{}", method.proto_name);
            let MethodCode { handler, route, call } = method_code(method, &path);
            method.comments.append_with_indent(0, &mut handlers);
            method.comments.append_with_indent(0, &mut calls);
            handlers.push_str(&handler);
            routes.push_str(&route);
            calls.push_str(&call);
        }

        code.push_str(&format!(
            r#"
#[cfg(feature = "services")]
pub mod {module}_server {{
    {documentation}
    #[tonic::async_trait]
    pub trait {name}: Send + Sync + 'static {{ {handlers} }}

    pub type {name}Server = crate::grpc::Server<dyn {name}>;

    impl {name}Server {{
        pub fn new(handler: impl {name}) -> Self {{ Self::from_arc(std::sync::Arc::new(handler)) }}
    }}

    impl crate::grpc::Methods for dyn {name} {{
        const NAME: &'static str = "{full_name}";

        fn route(self: std::sync::Arc<Self>, call: crate::grpc::Call) -> crate::grpc::Responding {{
            match call.path() {{ {routes} _ => call.unimplemented() }}
        }}
    }}
}}

#[cfg(feature = "services")]
pub mod {module}_client {{
    pub type {name}Client = crate::grpc::Client<dyn super::{module}_server::{name}>;

    impl {name}Client {{ {calls} }}
}}
"#
        ));
    }
}

/// The generated code for one gRPC method.
struct MethodCode {
    /// The default implementation in the service's trait.
    handler: String,
    /// The match arm in the server's router.
    route: String,
    /// The method of the client.
    call: String,
}

fn method_code(method: &Method, path: &str) -> MethodCode {
    let name = &method.name;
    let input = format!("super::{}", method.input_type);
    let output = format!("super::{}", method.output_type);
    let kind = match (method.client_streaming, method.server_streaming) {
        (false, false) => "unary",
        (true, false) => panic!("{path} streams only its requests, which is not supported"),
        (false, true) => "server_streaming",
        (true, true) => "streaming",
    };

    // A stream has different types in the server and in the client; a single message has the same in both.
    let (server_input, request_trait, client_input, conversion) = if method.client_streaming {
        (
            format!("tonic::Streaming<{input}>"),
            format!("IntoStreamingRequest<Message = {input}>"),
            format!("crate::grpc::Messages<{input}>"),
            "into_streaming_request().map(|messages| Box::pin(messages) as _)",
        )
    } else {
        (input.clone(), format!("IntoRequest<{input}>"), input, "into_request()")
    };
    let (server_output, client_output) = if method.server_streaming {
        (format!("tonic::codegen::BoxStream<{output}>"), format!("tonic::Streaming<{output}>"))
    } else {
        (output.clone(), output)
    };

    let handler = format!(
        r#"async fn {name}(&self, _request: tonic::Request<{server_input}>)
        -> tonic::Result<tonic::Response<{server_output}>> {{
            Err(tonic::Status::unimplemented("Not yet implemented"))
        }}
"#
    );
    let route =
        format!("{path:?} => call.{kind}(self, |handler, request| handler.{name}(request)),\n");
    // The inner function is not generic, so that it is compiled here and not in the caller's crate.
    let call = format!(
        "pub fn {name}(&mut self, request: impl tonic::{request_trait}) -> crate::grpc::Reply<'_, {client_output}> {{
            fn call(caller: &mut crate::grpc::Caller, request: tonic::Request<{client_input}>)
            -> crate::grpc::Reply<'_, {client_output}> {{
                caller.{kind}({path:?}, request)
            }}
            call(&mut self.caller, request.{conversion})
        }}
"
    );
    MethodCode { handler, route, call }
}
