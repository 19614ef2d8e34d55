//! The gRPC methods of all services, as enums that `build.rs` generates from the `.proto` files.
//!
//! A server converts the path of a request to a [`Method`] once, and then decides by matching on it. So the compiler
//! finds the places that must know about a new method, above all the table of calls in `net/src/calls.rs`.

use crate::shape::Shape;

// Defines `StoreMethod`, `EtcdMethod` and `ClusterMethod`, and the modules `requests` and `responses`.
include!(concat!(env!("OUT_DIR"), "/methods.rs"));

/// A method of any service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// A method of `tikvpb.Tikv`.
    Store(StoreMethod),
    /// A method of etcd's API.
    Etcd(EtcdMethod),
    /// A method of `pdpb.PD`, or of one of the small services. The latter begin with the name of their service.
    Cluster(ClusterMethod),
}

/// What the `.proto` files say about a method.
#[derive(Debug)]
pub struct Descriptor {
    /// The path of its requests, such as `/tikvpb.Tikv/RawGet`.
    pub path: &'static str,
    /// The last segment of the path, which labels the method in metrics and logs.
    pub name: &'static str,
    /// The full name of its request message, such as `.kvrpcpb.RawGetRequest`.
    pub input_type: &'static str,
    pub output_type: &'static str,
    /// The structure of its requests.
    pub shape: Shape,
    /// Whether the server sends a stream of responses.
    pub is_server_streaming: bool,
}

impl Method {
    /// Returns the method that a request for `path` calls, or `None` if no `.proto` file defines one.
    pub fn from_path(path: &str) -> Option<Method> {
        StoreMethod::from_path(path)
            .map(Method::Store)
            .or_else(|| ClusterMethod::from_path(path).map(Method::Cluster))
            .or_else(|| EtcdMethod::from_path(path).map(Method::Etcd))
    }

    pub fn descriptor(self) -> &'static Descriptor {
        match self {
            Method::Store(method) => method.descriptor(),
            Method::Etcd(method) => method.descriptor(),
            Method::Cluster(method) => method.descriptor(),
        }
    }
}
