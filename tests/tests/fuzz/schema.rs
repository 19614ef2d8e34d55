//! The calls, messages and enums of the `.proto` files. A new call is fuzzed without a change here.

use std::collections::BTreeMap;

use prost::Message as _;
use prost::encoding::{DecodeContext, decode_key, skip_field};
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet};
use skerry_base::random::Rng;
use skerry_net::calls::{self, Access};

pub(crate) struct Call {
    pub(crate) path: String,
    /// The full name of the request's type.
    pub(crate) request: String,
    /// The numbers of the response's fields for errors.
    errors: Vec<u32>,
}

impl Call {
    pub(crate) fn is_for_store(&self) -> bool {
        ["/tikvpb.", "/repairpb.", "/deadlock.", "/etcdpb.Etcd/", "/etcdpb.Backup/"]
            .iter()
            .any(|prefix| self.path.starts_with(prefix))
    }

    /// Whether this is a message without an error at its top level.
    pub(crate) fn is_success(&self, mut response: &[u8]) -> bool {
        while !response.is_empty() {
            let Ok((number, kind)) = decode_key(&mut response) else { return false };
            if self.errors.contains(&number) {
                return false;
            }
            skip_field(kind, number, &mut response, DecodeContext::default())
                .expect("a response is well-formed");
        }
        true
    }

    fn weight(&self) -> usize {
        let is_one_of = |names: &[&str]| names.iter().any(|name| self.path.contains(name));
        match skerry_proto::method::Method::from_path(&self.path).map(calls::access) {
            Some(Access::Node) => 1,
            _ if is_one_of(&["KV/Put", "KV/Txn", "KV/Range", "Watch/Watch"]) => 20,
            _ if is_one_of(&["Tikv/Watch"]) => 30,
            // These hold up the writes of their wave.
            _ if is_one_of(&["/Alarm", "/MoveLeader"]) => 1,
            // This reads a whole tenant twice.
            _ if is_one_of(&["Maintenance/Snapshot"]) => 1,
            // These outdate the routes of their wave, or never end.
            _ if is_one_of(&["Split", "Scatter", "Watch"]) => 1,
            // These make the states that other calls meet.
            _ if is_one_of(&["Prewrite", "PessimisticLock", "Commit", "BatchCommands"]) => 150,
            Some(Access::Client) if self.is_for_store() => 30,
            _ => 8,
        }
    }
}

/// Types are found by their full names, such as `.kvrpcpb.Context`.
#[derive(Default)]
pub(crate) struct Schema {
    pub(crate) messages: BTreeMap<String, Vec<FieldDescriptorProto>>,
    pub(crate) enums: BTreeMap<String, Vec<u64>>,
    calls: Vec<Call>,
    /// Has the index of each call as often as its weight says.
    lots: Vec<usize>,
}

impl Schema {
    pub(crate) fn read() -> Schema {
        let set = FileDescriptorSet::decode(skerry_proto::FILE_DESCRIPTOR_SET);
        let files = set.expect("the build has made it").file;

        let mut schema = Schema::default();
        for file in &files {
            schema.add_types(&format!(".{}", file.package()), &file.message_type, &file.enum_type);
        }

        let services =
            files.iter().flat_map(|file| file.service.iter().map(move |service| (file, service)));
        for (file, service) in services {
            for method in &service.method {
                let fields = schema.messages[method.output_type()].iter();
                let errors = fields.filter(|field| field.name().contains("error"));
                let call = Call {
                    path: format!("/{}.{}/{}", file.package(), service.name(), method.name()),
                    request: method.input_type().to_string(),
                    errors: errors.map(|field| field.number() as u32).collect(),
                };
                schema.lots.extend(std::iter::repeat_n(schema.calls.len(), call.weight()));
                schema.calls.push(call);
            }
        }

        schema
    }

    fn add_types(
        &mut self,
        scope: &str,
        messages: &[DescriptorProto],
        enums: &[EnumDescriptorProto],
    ) {
        for each in enums {
            let numbers = each.value.iter().map(|value| value.number() as u64);
            self.enums.insert(format!("{scope}.{}", each.name()), numbers.collect());
        }

        for message in messages {
            let name = format!("{scope}.{}", message.name());
            self.add_types(&name, &message.nested_type, &message.enum_type);
            self.messages.insert(name, message.field.clone());
        }
    }

    pub(crate) fn pick(&self, rng: &mut Rng) -> &Call {
        &self.calls[self.lots[rng.index(self.lots.len())]]
    }
}
