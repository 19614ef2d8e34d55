//! The context that travels with a request from the wire to its replica.

use skerry_proto::types::{PeerId, RegionId, StoreId, Term};
use skerry_proto::{kvrpcpb, metapb};

/// A request's routing information: the fields of `kvrpcpb.Context` that a store uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestContext {
    /// The region that the client looked up.
    pub region_id: RegionId,
    /// The epoch at that lookup. All zeros, which matches no region, if the request has none.
    pub epoch: metapb::RegionEpoch,
    /// The replica that the client believes is the leader; zero for any.
    pub peer_id: PeerId,
    /// The store that the client meant to reach.
    pub store_id: StoreId,
    /// The term of the view that the request was computed from. `None` for most requests.
    pub term: Option<Term>,
    /// The API version as it came over the wire. It may be invalid.
    pub api_version: i32,
    /// Whether a follower may serve the read.
    pub replica_read: bool,
    /// Whether a follower may serve the read without contacting its leader, if the read's timestamp is resolved.
    pub stale_read: bool,
    /// Whether the request comes from the command that keeps a standby current.
    pub is_standby_writer: bool,
}

impl RequestContext {
    /// Builds the context for a command to whichever replica of `region` a store has.
    pub fn for_region(region: &metapb::Region) -> RequestContext {
        RequestContext {
            region_id: region.region_id(),
            epoch: region.epoch(),
            ..Default::default()
        }
    }

    /// Builds the context for an in-process request to the replica of `region` on `store_id`, assumed to be the leader.
    /// The request is rejected if the region has changed since.
    pub fn for_local_leader(
        region: &metapb::Region,
        store_id: StoreId,
        version: impl Into<i32>,
    ) -> RequestContext {
        let peer = region.peer_on_store(store_id).copied().unwrap_or_default();
        RequestContext {
            peer_id: peer.peer_id(),
            store_id,
            api_version: version.into(),
            ..RequestContext::for_region(region)
        }
    }
}

impl From<&kvrpcpb::Context> for RequestContext {
    fn from(wire: &kvrpcpb::Context) -> RequestContext {
        let peer = wire.peer.unwrap_or_default();
        RequestContext {
            region_id: RegionId::new(wire.region_id),
            epoch: wire.region_epoch.unwrap_or_default(),
            peer_id: peer.peer_id(),
            store_id: peer.store(),
            term: (wire.term != 0).then_some(Term::new(wire.term)),
            api_version: wire.api_version,
            // A stale read that is too new for its replica falls back to a replica read.
            replica_read: wire.replica_read || wire.stale_read,
            stale_read: wire.stale_read,
            is_standby_writer: wire.standby_writer != 0,
        }
    }
}
