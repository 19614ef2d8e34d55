//! The methods that need a replica on this store, for `methods`: Watch, and the Lock and Election services.

use std::sync::{Arc, Mutex};

use bytes::{BufMut as _, Bytes};
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, StreamExt as _, TryFutureExt as _, TryStreamExt as _};
use prost::Message;
use skerry_etcd::Result;
use skerry_etcd::concurrency::Concurrency;
use skerry_etcd::watch::Allowances;
use skerry_proto::etcdserverpb::WatchResponse;
use skerry_security::admission::{Admitted, FREE_BYTES, HEADER_BYTES};

use super::call::{Call, Messages, decode, only};
use super::locked;

/// Responses that are ready together share a frame of HTTP/2, which costs more than a small response does.
const FRAME_BYTES: usize = 16 << 10;

type Responses = BoxStream<'static, Result<WatchResponse>>;

impl Call {
    pub(super) fn watch(self, requests: Messages) -> Messages {
        let requests = requests.map(|request| decode(request?)).boxed();
        let responses = self.service.watches.open(self.tenant, self.allowances(), requests);
        Box::pin(stream::try_unfold((self.admitted, responses), |(call, mut responses)| async {
            let framing = match responses.try_next().await? {
                // Boxed, so that an idle stream needs no space for it.
                Some(first) => Box::pin(frame(&call, first, &mut responses)),
                None => return Ok(None),
            };
            Ok(Some((framing.await, (call, responses))))
        }))
    }

    /// Serves a method of Lock or Election that has one response.
    pub(super) fn concurrent<Q, A, F>(
        self,
        requests: Messages,
        method: fn(Concurrency, Q) -> F,
    ) -> Messages
    where
        Q: Message + Default + 'static,
        A: Message + 'static,
        F: Future<Output = Result<A>> + Send + 'static,
    {
        Box::pin(stream::once(async move {
            let response = method(self.concurrency(), decode(only(requests).await?)?).await?;
            Ok(self.send(&response).await)
        }))
    }

    pub(super) fn observe(self, requests: Messages) -> Messages {
        let concurrency = self.concurrency();
        let leaders = only(requests).map(|request| Ok(concurrency.observe(decode(request?)?)));
        Box::pin(leaders.try_flatten_stream().and_then(move |leader| {
            let call = self.clone();
            async move { Ok(call.send(&leader).await) }
        }))
    }

    fn concurrency(&self) -> Concurrency {
        let (etcd, watches) = (self.service.etcd.clone(), self.service.watches.clone());
        Concurrency { etcd, watches, tenant: self.tenant, allowances: self.allowances() }
    }

    /// Unlike those of `memory` they also shrink, because a stream's watchers come and go.
    fn allowances(&self) -> Allowances {
        let call = self.admitted.clone();
        Arc::new(move || {
            let memory = Mutex::new(call.response_memory());
            Arc::new(move |bytes| {
                locked(&memory).try_resize(if bytes > FREE_BYTES { bytes } else { 0 })
            })
        })
    }
}

/// Encodes `first`, and the responses that are ready after it.
async fn frame(call: &Arc<Admitted>, first: WatchResponse, responses: &mut Responses) -> Bytes {
    let (mut bytes, mut memory) = (Vec::new(), call.response_memory());
    append(&mut bytes, first);
    // Reserved first: a response that is not ready may hold memory, and then this must not wait for any.
    while bytes.len() < FRAME_BYTES && memory.try_resize(FRAME_BYTES) {
        match responses.next().now_or_never().flatten() {
            Some(Ok(response)) => append(&mut bytes, response),
            Some(error) => {
                *responses = stream::iter([error]).boxed();
                break;
            }
            None => break,
        }
    }
    bytes.shrink_to_fit();
    // A large response has just released an allowance of this size, so it hardly ever waits.
    let memory = memory.resized(bytes.len()).await;
    call.outgoing(bytes, memory)
}

fn append(bytes: &mut Vec<u8>, response: WatchResponse) {
    let length = response.encoded_len();
    bytes.reserve(HEADER_BYTES + length);
    bytes.put_u8(0);
    bytes.put_u32(length.try_into().expect("a watcher is canceled long before"));
    response.encode_raw(bytes);
}
