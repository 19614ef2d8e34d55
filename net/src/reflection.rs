//! gRPC server reflection, with which tools such as grpcurl list and call services without their `.proto` files.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock, Weak};

use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::Response;
use axum::routing::post;
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use tonic::Status;
use tonic::service::Routes;
use tonic_reflection::server::Builder;
use tower::ServiceExt as _;

use crate::access_table::REFLECTION_PATHS;
use crate::admission::attach_guard;
use crate::peer::Peer;

/// A request holds only the name of a file or a symbol.
const REQUEST_BYTES_MAX: usize = 4 << 10;
/// The most open reflection streams of a port. This bounds their memory, since admission does not know their messages.
const STREAMS_MAX: usize = 64;
/// The most streams from one address, so that a single client cannot take them all.
const STREAMS_PER_ADDRESS_MAX: usize = 16;

struct Reflection {
    service_names: &'static [&'static str],
    /// Built on first use, because indexing the descriptors would slow down every start.
    routes: OnceLock<Routes>,
    streams: OpenStreams,
}

/// The client's address and the permit of each stream.
#[derive(Default)]
struct OpenStreams(Mutex<Vec<(Option<IpAddr>, Weak<()>)>>);

impl OpenStreams {
    /// Returns a permit that counts as a stream until it is dropped, or `None` if a limit is reached.
    fn admit(&self, address: Option<IpAddr>) -> Option<Arc<()>> {
        let mut streams = self.0.lock();
        streams.retain(|(_, permit)| permit.strong_count() > 0);

        let from_address = streams.iter().filter(|(other, _)| *other == address).count();
        if streams.len() >= STREAMS_MAX || from_address >= STREAMS_PER_ADDRESS_MAX {
            return None;
        }

        let permit = Arc::new(());
        streams.push((address, Arc::downgrade(&permit)));
        Some(permit)
    }
}

/// Adds both versions of the reflection service to `routes`. They list `service_names` as the services of the port.
pub fn with_reflection(routes: Routes, service_names: &'static [&'static str]) -> Routes {
    let streams = OpenStreams::default();
    let reflection = Arc::new(Reflection { service_names, routes: OnceLock::new(), streams });

    let mut router = routes.into_axum_router();
    for path in REFLECTION_PATHS {
        router = router.route(path, post(serve).with_state(reflection.clone()));
    }
    Routes::from(router)
}

async fn serve(State(reflection): State<Arc<Reflection>>, request: Request) -> Response {
    let address = request.extensions().get::<Peer>().map(Peer::ip);
    let Some(permit) = reflection.streams.admit(address) else {
        return Status::resource_exhausted("too many reflection streams are open").into_http();
    };

    let routes = reflection.routes.get_or_init(|| build_routes(reflection.service_names)).clone();
    let Ok(response) = routes.oneshot(request).await;

    // The stream counts until its last frame is sent.
    response.map(|body| {
        Body::new(
            body.map_frame(move |frame| {
                frame.map_data(|bytes| attach_guard(bytes, permit.clone()))
            }),
        )
    })
}

fn build_routes(service_names: &[&str]) -> Routes {
    let configure = || {
        let mut builder = Builder::configure()
            .register_encoded_file_descriptor_set(skerry_proto::FILE_DESCRIPTOR_SET);
        for name in service_names {
            builder = builder.with_service_name(*name);
        }
        builder
    };

    let v1 = configure().build_v1().expect("the build has checked the descriptors");
    let v1alpha = configure().build_v1alpha().expect("the build has checked the descriptors");
    Routes::new(v1.max_decoding_message_size(REQUEST_BYTES_MAX))
        .add_service(v1alpha.max_decoding_message_size(REQUEST_BYTES_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_address_gets_a_share_of_the_streams() {
        let streams = OpenStreams::default();
        let mut permits = Vec::new();
        for host in 1..=5u8 {
            while let Some(permit) = streams.admit(Some(IpAddr::from([10, 0, 0, host]))) {
                permits.push(permit);
            }
            assert_eq!(permits.len(), STREAMS_MAX.min(usize::from(host) * STREAMS_PER_ADDRESS_MAX));
        }
    }

    #[tokio::test]
    async fn unread_streams_are_limited() {
        let routes = with_reflection(Routes::default(), &[]);
        let open = || {
            let request = axum::http::Request::post(REFLECTION_PATHS[0]).body(Body::empty());
            routes.clone().oneshot(request.unwrap())
        };

        let mut unread = Vec::new();
        for _ in 0..STREAMS_PER_ADDRESS_MAX {
            unread.push(open().await.unwrap());
        }
        let refusal = Status::from_header_map(open().await.unwrap().headers());
        assert_eq!(refusal.unwrap().code(), tonic::Code::ResourceExhausted);

        unread.pop();
        assert!(Status::from_header_map(open().await.unwrap().headers()).is_none());
    }
}
